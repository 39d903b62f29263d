//! Defines which values of each audited command appear in its audit record.
//!
//! Read-only administrators and anyone who reads a node's log see these values, so the values must not include a
//! secret, not even an encrypted one.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::RecordOperation;
use crate::state::command::{
    ChangeBucket, ChangeCa, ChangeDriveClasses, ChangeEncryption, ChangeHistory, ChangeKey,
    ChangeLabels, ChangeMinioPolicy, ChangePrefix, ChangeSettings, ChangeTarget, ChangeTopology,
    ChangeUsage, CreateBucket, DeleteBucket, DropHistory, Join, PurgeHistory, SaveRewind, Setting,
    SteerConsumer,
};
use crate::state::record::{
    BucketLock, KeyPair, Lifecycle, LockMode, Ownership, PlainSetting, StoredDriveClass,
    TargetServer, Versioning,
};

/// The number of lifecycle rules that a record lists.
const LIFECYCLE_RULES_MAX: usize = 50;

/// A command that is `audited` in the table of commands.
pub(crate) trait Details {
    /// Returns the new values as a JSON object, without any policy; null if the command's description already says
    /// everything.
    fn values(&self) -> Value;

    /// Returns the new policy, which was validated as JSON; empty if there is none. The policy is not parsed again,
    /// because a parsed tree of short values takes forty times the memory of its text.
    fn policy(&self) -> &str {
        ""
    }

    /// Returns the values and the policy as one JSON object; empty if there is nothing to show.
    fn details(&self) -> String {
        let values = compact_json(&self.values());
        let fields = values.strip_prefix('{').and_then(|it| it.strip_suffix('}'));
        let fields = fields.unwrap_or_default();

        match (fields, &*without_white_space(self.policy())) {
            ("", "") => String::new(),
            (_, "") => values,
            ("", policy) => format!("{{\"policy\":{policy}}}"),
            (_, policy) => format!("{{{fields},\"policy\":{policy}}}"),
        }
    }
}

/// Writes JSON without the fields that are null or empty lists. The shortest fields come first, so that a long field
/// cannot push the others past a limit.
pub fn compact_json(value: &Value) -> String {
    match value {
        Value::Object(object) => {
            let mut fields = Vec::new();
            for (name, value) in object {
                let is_absent = value.is_null() || value.as_array().is_some_and(Vec::is_empty);
                if !is_absent {
                    fields.push(format!("{}:{}", json!(name), compact_json(value)));
                }
            }
            fields.sort_by_key(String::len);
            format!("{{{}}}", fields.join(","))
        }
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(compact_json).collect();
            format!("[{}]", items.join(","))
        }
        _ => value.to_string(),
    }
}

/// Removes the white space between the tokens of a JSON text.
fn without_white_space(json: &str) -> String {
    let mut is_in_string = false;
    let mut is_escaped = false;
    let mut text = json.to_owned();
    text.retain(|character| {
        if character == '"' && !is_escaped {
            is_in_string = !is_in_string;
        }
        is_escaped = character == '\\' && !is_escaped;
        is_in_string || !character.is_ascii_whitespace()
    });
    text
}

/// Returns the name of an enumeration's variant, or its number if only a later version knows it.
fn variant<E: TryFrom<i32> + std::fmt::Debug>(number: i32) -> Value {
    match E::try_from(number) {
        Ok(variant) => format!("{variant:?}").into(),
        Err(_) => number.into(),
    }
}

/// Returns the names of the grants in a bucket's ACL. The S3 front end defines the layout of the bits, which is frozen.
fn grants(bits: u32) -> Vec<String> {
    let mut names = Vec::new();
    for (shift, group) in [(0, "AllUsers"), (4, "AuthenticatedUsers")] {
        for (bit, permission) in (shift..).zip(["READ", "WRITE", "READ_ACP", "WRITE_ACP"]) {
            if bits & (1 << bit) != 0 {
                names.push(format!("{group}:{permission}"));
            }
        }
    }
    names
}

impl Details for CreateBucket {
    fn values(&self) -> Value {
        json!({
            "object_lock": self.object_lock.then_some(true),
            "ownership": self.ownership.map(variant::<Ownership>),
            "grants": grants(self.grants),
            "history_window_s": self.history_window_s,
            "tags": self.tags.as_ref().map(|tags| &tags.all),
        })
    }
}

impl Details for ChangeBucket {
    fn values(&self) -> Value {
        let Some(setting) = &self.setting else {
            return Value::Null;
        };

        match setting {
            Setting::Versioning(state) | Setting::VersioningWithoutMfa(state) => {
                json!({ "versioning": variant::<Versioning>(*state) })
            }
            Setting::ObjectLock(lock) => object_lock(*lock),
            Setting::Policy(text) if text.is_empty() => removed(),
            Setting::Lifecycle(lifecycle) => lifecycle_rules(lifecycle),
            Setting::PublicAccessBlock(block) => json!(block),
            Setting::NoPublicAccessBlock(_) => removed(),
            Setting::Ownership(ownership) => {
                json!({ "ownership": variant::<Ownership>(*ownership) })
            }
            Setting::Grants(bits) => json!({ "is_private": *bits == 0, "grants": grants(*bits) }),
            Setting::Notifications(notifications) => {
                let rules = notifications.rules.iter().map(|rule| {
                    json!({
                        "id": rule.id,
                        "target": rule.target,
                        "events": rule.events,
                        "prefix": rule.prefix,
                        "suffix": rule.suffix,
                    })
                });
                let targets = notifications.rules.iter().map(|rule| rule.target.clone());
                rules_with_destinations(&rules.collect::<Vec<_>>(), targets.collect())
            }
            Setting::Replication(replication) => {
                let rules = replication.rules.iter().map(|rule| {
                    json!({
                        "id": rule.id,
                        "is_enabled": rule.is_enabled,
                        "prefix": rule.prefix,
                        "target": rule.target,
                        "bucket": rule.bucket,
                        "copies_markers": rule.copies_markers,
                        "deletes_versions": rule.deletes_versions,
                    })
                });
                let buckets = replication.rules.iter();
                let buckets = buckets.map(|rule| format!("{}/{}", rule.target, rule.bucket));
                rules_with_destinations(&rules.collect::<Vec<_>>(), buckets.collect())
            }
            Setting::TagEdit(edit) => json!(edit),
            Setting::LegacyTags(tags) => list("tags", &tags.all),
            Setting::LegacyCors(cors) => list("rules", &cors.rules),
            Setting::LegacyEncryption(is_configured) => json!({ "is_configured": is_configured }),
            Setting::Plain(stored) => stored.setting.as_ref().map_or(Value::Null, plain_setting),
            Setting::Policy(_) | Setting::DeleteFence(_) => Value::Null,
        }
    }

    fn policy(&self) -> &str {
        match &self.setting {
            Some(Setting::Policy(text)) => text,
            _ => "",
        }
    }
}

fn removed() -> Value {
    json!({ "is_removed": true })
}

/// Describes a setting that is a list. An empty list means that the setting was removed.
fn list(name: &str, items: &[impl serde::Serialize]) -> Value {
    if items.is_empty() {
        return removed();
    }
    json!({ "count": items.len(), name: items })
}

/// Describes rules that send data elsewhere. Long rules may not fit into a record, so their destinations are stated
/// separately.
fn rules_with_destinations(rules: &[Value], destinations: BTreeSet<String>) -> Value {
    let mut details = list("rules", rules);
    details["destinations"] = json!(destinations);
    details
}

fn object_lock(lock: BucketLock) -> Value {
    match lock.default {
        Some(retention) => json!({
            "mode": variant::<LockMode>(retention.mode),
            "days": retention.days,
            "years": retention.years,
        }),
        None => json!({ "has_default_retention": false }),
    }
}

/// Describes lifecycle rules. A thousand rules do not fit into a record, so the earliest expiry of any enabled rule is
/// stated separately.
fn lifecycle_rules(lifecycle: &Lifecycle) -> Value {
    let enabled = || lifecycle.rules.iter().filter(|rule| rule.is_enabled);
    let days = enabled().filter_map(|rule| rule.days);
    let noncurrent_days = enabled().filter_map(|rule| rule.noncurrent_days);
    let dates_ms = enabled().filter_map(|rule| rule.date_ms);

    let count = lifecycle.rules.len();
    if count == 0 {
        return removed();
    }

    let mut details = list("rules", &lifecycle.rules[..count.min(LIFECYCLE_RULES_MAX)]);
    details["count"] = json!(count);
    details["expiry_days_min"] = json!(days.min());
    details["noncurrent_days_min"] = json!(noncurrent_days.min());
    details["expiry_date_ms_min"] = json!(dates_ms.min());
    details
}

fn plain_setting(setting: &PlainSetting) -> Value {
    match setting {
        PlainSetting::Tags(tags) => list("tags", &tags.all),
        PlainSetting::Cors(cors) => list("rules", &cors.rules),
        PlainSetting::EncryptionConfigured(is_on) => json!({ "is_configured": is_on }),
        PlainSetting::EncryptionRule(rule) => json!({ "is_configured": true, "rule": rule }),
        PlainSetting::AccelerationSuspended(is_suspended) => {
            json!({ "is_suspended": is_suspended })
        }
        PlainSetting::Website(website) if **website == Default::default() => removed(),
        PlainSetting::Website(website) => json!(website),
        PlainSetting::DefaultStorageClass(name) if name.is_empty() => removed(),
        PlainSetting::DefaultStorageClass(name) => json!({ "storage_class": name }),
    }
}

impl Details for ChangeKey {
    fn values(&self) -> Value {
        let Some(new) = &self.new else {
            return Value::Null;
        };
        let old = self.old.as_ref();

        let is_known = |pair: &KeyPair| {
            let mut old_pairs = old.iter().flat_map(|old| &old.pairs);
            old_pairs.any(|it| it.encrypted_secret == pair.encrypted_secret)
        };
        let ids: Vec<&str> = new.pairs.iter().map(|it| &*it.access_key_id).collect();
        let inactive = new.pairs.iter().filter(|it| it.is_inactive);
        let inactive_ids: Vec<&str> = inactive.map(|it| &*it.access_key_id).collect();

        let old_trust = old.and_then(|old| old.web_identity.as_ref());
        let trust = new.web_identity.as_ref().map(|trust| {
            json!({
                "issuer": trust.issuer,
                "audience": trust.audience,
                "subjects": trust.subjects,
                "claims": trust.claims,
                "sets_signing_keys": old_trust.is_none_or(|old| old.jwks != trust.jwks),
                "sets_ca": old_trust.map_or("", |old| &old.ca) != trust.ca,
            })
        });

        json!({
            "is_admin": new.is_admin,
            "is_read_only_admin": new.is_read_only_admin.then_some(true),
            "is_disabled": new.is_disabled,
            "expires_ms": new.expires_ms,
            "access_key_ids": ids,
            "inactive_access_key_ids": (!inactive_ids.is_empty()).then_some(inactive_ids),
            "sets_secret": !new.pairs.iter().all(is_known),
            "read": new.read,
            "write": new.write,
            "trust": trust,
            "inline_policies": new.iam.as_ref().map(|user| Vec::from_iter(user.policies.keys())),
            "named_policies": new.minio.as_ref().map(|account| &account.policies),
        })
    }

    fn policy(&self) -> &str {
        self.new.as_ref().map_or("", |new| &new.policy)
    }
}

impl Details for ChangeMinioPolicy {
    fn values(&self) -> Value {
        match &self.document {
            Some(_) => Value::Null,
            None => removed(),
        }
    }

    fn policy(&self) -> &str {
        self.document.as_deref().unwrap_or_default()
    }
}

impl Details for ChangeTarget {
    fn values(&self) -> Value {
        let Some(new) = &self.new else {
            return Value::Null;
        };

        let mut details = match &new.server {
            Some(TargetServer::Webhook(server)) => json!({ "webhook": server.origin }),
            Some(TargetServer::Kafka(server)) => json!({
                "brokers": server.brokers,
                "topic": server.topic,
                "has_tls": server.has_tls,
            }),
            Some(TargetServer::S3(server)) => json!({
                "endpoint": server.endpoint,
                "access_key_id": server.access_key_id,
                "bandwidth": server.bandwidth,
                "allows_unencrypted": server.allows_unencrypted,
            }),
            None => json!({}),
        };

        details["open_to"] = json!(new.open_to);
        details
    }
}

impl Details for SteerConsumer {
    fn values(&self) -> Value {
        json!({ "consumer": self.id })
    }
}

impl Details for ChangeUsage {
    fn values(&self) -> Value {
        json!({ "bytes": self.quota_bytes, "objects": self.quota_objects })
    }
}

impl Details for ChangePrefix {
    fn values(&self) -> Value {
        json!({
            "bytes": self.bytes,
            "objects": self.objects,
            "buckets": self.buckets,
            "history_bytes": self.history_bytes,
        })
    }
}

impl Details for ChangeHistory {
    fn values(&self) -> Value {
        json!({ "window_s": self.window_s, "limit_bytes": self.limit_bytes })
    }
}

/// The object's key is left out, because a purge must erase it.
impl Details for PurgeHistory {
    fn values(&self) -> Value {
        json!({ "rows": self.rows.len() })
    }
}

impl Details for DropHistory {
    fn values(&self) -> Value {
        json!({ "after_s": self.span.after_s, "until_s": self.span.until_s })
    }
}

impl Details for SaveRewind {
    fn values(&self) -> Value {
        json!({
            "to_s": self.rewind.to_s,
            "prefix": self.rewind.prefix,
            "keeps_new": self.rewind.keeps_new,
        })
    }
}

impl Details for ChangeSettings {
    fn values(&self) -> Value {
        json!(self)
    }
}

impl Details for ChangeEncryption {
    fn values(&self) -> Value {
        let fingerprint = |key: u64| format!("{key:016x}");
        json!({
            "is_on": true,
            "master_key": fingerprint(self.to.master),
            "retiring_key": self.to.retiring.map(fingerprint),
        })
    }
}

impl Details for Join {
    fn values(&self) -> Value {
        json!({
            "address": self.member.as_ref().map(|member| &member.address),
            "replaces": self.replaces.map(|id| id.to_hex()),
            "force": self.force,
            "readmit": self.readmit,
        })
    }
}

impl Details for ChangeTopology {
    fn values(&self) -> Value {
        json!({
            "force": self.force,
            "may_lower_profile": self.may_lower_profile,
            "accepted_loss": self.accepted_loss,
        })
    }
}

impl Details for ChangeLabels {
    fn values(&self) -> Value {
        json!({ "zone": self.zone, "host": self.host, "capacity_bytes": self.capacity_bytes })
    }
}

impl Details for ChangeDriveClasses {
    fn values(&self) -> Value {
        let classes = self.classes.iter().map(|(drive, class)| {
            json!({ "drive": drive, "class": variant::<StoredDriveClass>(*class) })
        });
        json!({ "drives": classes.collect::<Vec<_>>() })
    }
}

impl Details for RecordOperation {
    fn values(&self) -> Value {
        serde_json::from_str(&self.arguments).unwrap_or_default()
    }
}

impl Details for DeleteBucket {
    fn values(&self) -> Value {
        Value::Null
    }
}

impl Details for ChangeCa {
    fn values(&self) -> Value {
        Value::Null
    }
}
