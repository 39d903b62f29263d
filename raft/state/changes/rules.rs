//! A bucket's rules for notifications and for replication, which are stored in the bucket's record. Field numbers are
//! frozen.

use crate::state::generation::{
    FILTER_READINGS_GENERATION, OLDEST_GENERATION, READ_BACK_GENERATION,
};
use crate::state::record::{BucketRecord, EventKind, Recipient, VersionRecord};

/// The notification configuration (AWS, "PutBucketNotificationConfiguration").
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Notifications {
    /// The rules. A target gets an event once, under the first of its rules that matches.
    #[prost(message, repeated, tag = "1")]
    pub rules: Vec<NotificationRule>,
}

/// The XML element in which a client sent a rule. All elements have the same effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum RuleElement {
    /// `QueueConfiguration`.
    Queue = 0,
    /// `TopicConfiguration`.
    Topic = 1,
    /// `CloudFunctionConfiguration`.
    Function = 2,
}

/// Sends some events to a target.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct NotificationRule {
    /// The rule's id, which events carry as `configurationId`.
    #[prost(string, tag = "1")]
    pub id: String,
    /// The target's name.
    #[prost(string, tag = "2")]
    pub target: String,
    /// The kinds of events that the rule sends, as a set of [`EventKind::bit`]s.
    #[prost(uint32, tag = "3")]
    pub kinds: u32,
    /// The prefix, as the client has written it. Read it with `prefixes()`.
    #[prost(string, tag = "4")]
    pub prefix: String,
    /// The suffix, as the client has written it. Read it with `suffixes()`.
    #[prost(string, tag = "5")]
    pub suffix: String,
    /// The target's ARN, as the client has written it.
    #[prost(string, tag = "6")]
    pub arn: String,
    /// The names of the events, as the client has written them.
    #[prost(string, repeated, tag = "7")]
    pub events: Vec<String>,
    /// The stored [`RuleElement`]; read it with `element()`.
    #[prost(enumeration = "RuleElement", tag = "8")]
    pub element: i32,
    /// The consumer that delivers the bucket's events to the target. Set by apply.
    #[prost(uint64, tag = "9")]
    pub consumer: u64,
    /// The possible meanings of `prefix`, which AWS treats as URL-encoded and MinIO does not. The list is empty if the
    /// prefix can only mean itself.
    #[prost(string, repeated, tag = "10")]
    pub prefix_readings: Vec<String>,
    /// Like `prefix_readings`, but for the suffix.
    #[prost(string, repeated, tag = "11")]
    pub suffix_readings: Vec<String>,
}

fn readings_or<'a>(readings: &'a [String], written: &'a String) -> &'a [String] {
    if readings.is_empty() {
        return std::slice::from_ref(written);
    }
    readings
}

impl Notifications {
    /// The generation that a cluster needs for these rules.
    pub(crate) fn generation(&self) -> u32 {
        let is_literal = |rule: &NotificationRule| {
            rule.prefix_readings.is_empty() && rule.suffix_readings.is_empty()
        };
        if self.rules.iter().all(is_literal) {
            return OLDEST_GENERATION;
        }
        FILTER_READINGS_GENERATION
    }
}

impl NotificationRule {
    /// Returns the prefixes, one of which a key must have to match the rule.
    pub fn prefixes(&self) -> &[String] {
        readings_or(&self.prefix_readings, &self.prefix)
    }

    /// Returns the suffixes, one of which a key must have to match the rule.
    pub fn suffixes(&self) -> &[String] {
        readings_or(&self.suffix_readings, &self.suffix)
    }

    fn matches(&self, kind: EventKind, key: &str) -> bool {
        self.kinds & kind.bit() != 0
            && self.prefixes().iter().any(|prefix| key.starts_with(prefix))
            && self.suffixes().iter().any(|suffix| key.ends_with(suffix))
    }
}

/// The replication configuration (AWS, "PutBucketReplication").
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Replication {
    /// The `Role`, as the client has written it.
    #[prost(string, tag = "1")]
    pub role: String,
    /// The rules; none to delete the configuration.
    #[prost(message, repeated, tag = "2")]
    pub rules: Vec<ReplicationRule>,
}

impl Replication {
    /// Returns the same rules without their [`RuleWording`].
    #[must_use]
    pub fn without_wording(mut self) -> Replication {
        for rule in &mut self.rules {
            rule.wording = None;
        }
        self
    }

    pub(crate) fn generation(&self) -> u32 {
        if self.rules.iter().any(|rule| rule.wording.is_some()) {
            READ_BACK_GENERATION
        } else {
            OLDEST_GENERATION
        }
    }
}

/// Copies the versions under a prefix to a bucket of a target.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ReplicationRule {
    /// The rule's id, unique in its bucket.
    #[prost(string, tag = "1")]
    pub id: String,
    /// Whether the rule is in effect.
    #[prost(bool, tag = "2")]
    pub is_enabled: bool,
    /// The prefix of the keys that the rule covers.
    #[prost(string, tag = "3")]
    pub prefix: String,
    /// The target's name.
    #[prost(string, tag = "4")]
    pub target: String,
    /// The name of the bucket at the target.
    #[prost(string, tag = "5")]
    pub bucket: String,
    /// Whether delete markers are copied.
    #[prost(bool, tag = "6")]
    pub copies_markers: bool,
    /// Whether a version that a client deletes is deleted at the replica too.
    #[prost(bool, tag = "7")]
    pub deletes_versions: bool,
    /// The `Priority`. It has no effect, because rules for the same replica must not overlap.
    #[prost(uint32, optional, tag = "8")]
    pub priority: Option<u32>,
    /// Whether the client has used the first form of the schema, with `Prefix` instead of `Filter`.
    #[prost(bool, tag = "9")]
    pub is_first_schema: bool,
    /// The rule's consumer; 0 if the rule is disabled. Set by apply.
    #[prost(uint64, tag = "10")]
    pub consumer: u64,
    /// How the client has written the rule. Since generation 10.
    #[prost(message, optional, tag = "11")]
    pub wording: Option<RuleWording>,
}

/// The optional elements that a client has written in a replication rule. They are stored only so that the client can
/// read them back.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct RuleWording {
    /// Whether the rule or its filter has a `Prefix`.
    #[prost(bool, tag = "1")]
    pub has_prefix: bool,
    /// Whether the filter has an `And`.
    #[prost(bool, tag = "2")]
    pub has_and: bool,
    /// Whether the rule has a `DeleteMarkerReplication`.
    #[prost(bool, tag = "3")]
    pub has_markers: bool,
    /// Whether the rule has an `ExistingObjectReplication`, which is always enabled.
    #[prost(bool, tag = "4")]
    pub has_existing_objects: bool,
    /// Whether the destination has an `Account`.
    #[prost(bool, tag = "5")]
    pub has_account: bool,
    /// Whether the destination has a `StorageClass`, which is always STANDARD.
    #[prost(bool, tag = "6")]
    pub has_storage_class: bool,
    /// Whether the `Status` of the destination's `Metrics` is `Enabled`. Every rule has metrics, whatever this says.
    #[prost(bool, optional, tag = "7")]
    pub enables_metrics: Option<bool>,
    /// The `EventThreshold` of those metrics, minutes.
    #[prost(uint32, optional, tag = "8")]
    pub threshold_minutes: Option<u32>,
}

impl ReplicationRule {
    /// Whether the replica should have this version. As at AWS, the delete markers of lifecycle rules are not
    /// replicated, because a site that has been cut off would expire objects according to outdated tags and rules.
    pub fn covers(&self, key: &str, version: &VersionRecord) -> bool {
        self.is_enabled
            && key.starts_with(&self.prefix)
            && !version.is_expiry
            && (self.copies_markers || !version.is_delete_marker())
    }

    /// Whether the rule replicates the removal of versions or of delete markers. If such an event is missed, a later
    /// listing of the bucket cannot make up for it.
    pub fn follows_removals(&self) -> bool {
        self.deletes_versions || self.copies_markers
    }

    /// Whether an event must be replicated. As at AWS, deletes by lifecycle rules never are.
    fn follows(&self, kind: EventKind, key: &str, version: &VersionRecord) -> bool {
        let is_followed = match kind {
            EventKind::Blank | EventKind::Expire | EventKind::PutAcl | EventKind::Transition => {
                false
            }
            // Removing a lifecycle rule's marker restores the object. The replica must restore it too, because the
            // replica's own rules may have expired it.
            EventKind::Delete if version.is_expiry => {
                return self.is_enabled && key.starts_with(&self.prefix);
            }
            // Removing a delete marker destroys nothing, and is how an object is restored.
            EventKind::Delete => self.deletes_versions || version.is_delete_marker(),
            EventKind::Put
            | EventKind::Post
            | EventKind::Copy
            | EventKind::CompleteUpload
            | EventKind::DeleteMarker
            | EventKind::ExpireMarker
            | EventKind::PutTags
            | EventKind::DeleteTags
            | EventKind::PutRetention
            | EventKind::PutLegalHold => true,
        };
        is_followed && self.covers(key, version)
    }

    /// Whether both rules copy the same versions to the same bucket, so that one rule can continue the work of the
    /// other.
    pub(super) fn has_same_replica(&self, other: &ReplicationRule) -> bool {
        self.target == other.target
            && self.bucket == other.bucket
            && self.prefix == other.prefix
            && self.copies_markers == other.copies_markers
    }
}

impl BucketRecord {
    /// Returns the bucket's notification rules.
    pub fn notification_rules(&self) -> &[NotificationRule] {
        self.notifications
            .as_ref()
            .map_or(&[], |notifications| &notifications.rules)
    }

    /// Returns the bucket's replication rules, including the disabled ones.
    pub fn replication_rules(&self) -> &[ReplicationRule] {
        self.replication
            .as_ref()
            .map_or(&[], |replication| &replication.rules)
    }

    /// Whether a change in the bucket may append an event.
    pub fn logs_changes(&self) -> bool {
        self.is_watched || self.notifications.is_some() || self.replication.is_some()
    }

    /// Returns the consumers that must deliver an event as a notification.
    pub(super) fn notified(&self, kind: EventKind, key: &str) -> Vec<Recipient> {
        let mut recipients: Vec<Recipient> = Vec::new();
        for rule in self.notification_rules() {
            let is_listed = recipients
                .iter()
                .any(|recipient| recipient.consumer == rule.consumer);
            if !is_listed && rule.matches(kind, key) {
                recipients.push(Recipient {
                    consumer: rule.consumer,
                    rule_id: rule.id.clone(),
                });
            }
        }
        recipients
    }

    /// Returns the consumers that must replicate an event.
    pub(super) fn followers(
        &self,
        kind: EventKind,
        key: &str,
        version: &VersionRecord,
    ) -> Vec<Recipient> {
        self.replication_rules()
            .iter()
            .filter(|rule| rule.follows(kind, key, version))
            .map(|rule| Recipient {
                consumer: rule.consumer,
                rule_id: String::new(),
            })
            .collect()
    }
}
