//! The handlers of `tune` and `profile`, whose settings live in the metadata.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine::placement::Profile;
use engine::placement::group::{BlobCount, Group};
use engine::placement::layout::{DriveClass, Layout, Policy};
use engine::placement::plan::reencode_reason;
use raft::state::audit::LIMIT_BYTES_MIN;
use raft::state::cluster::topology::{Consent, layout, settings_after};
use raft::state::command::{
    ChangeLabels, ChangeSettings, CommandKind, Outcome, SaveLifecycle, TopologyRefusal,
};
use raft::state::read;
use raft::state::record::{ClockRecord, Member, ProfileRecord, SettingsRecord};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::drive_class::space_warning;
use super::topology::{ToleranceChange, profile_change, refused};
use super::{Admin, default_cors, history, needs_consent, unexpected};
use crate::cluster::{ErrorCode, RpcResult};
use crate::health::report::Count;
use crate::identity::check_label;
use crate::jobs::lifecycle::clock;
use crate::jobs::repair::{PAUSED_BY_RECOVERY, awaits_readmission};
use crate::limits::CHANGE_LOG_LIMIT_MIN;
use crate::text::quoted;

/// The shortest out delay, scrub interval and backup interval.
const DURATION_MIN: Duration = Duration::from_secs(1);

/// The request of [`super::api::Tune`]. An absent field leaves its setting unchanged, and 0 restores the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TuneRequest {
    /// The bytes per second that each node writes for repair, drain and rebalancing.
    pub repair_rate: Option<u64>,
    /// The bytes per second that each node's scrub reads at most.
    pub scrub_rate: Option<u64>,
    /// The duration of a pass of the continuous scrub, milliseconds.
    pub scrub_interval_ms: Option<u64>,
    /// How long a node or drive is down before its shards are rebuilt elsewhere, milliseconds.
    pub out_delay_ms: Option<u64>,
    /// The name, number or id of the node whose labels change.
    pub node: Option<String>,
    /// The node's new zone.
    pub zone: Option<String>,
    /// The node's new host.
    pub host: Option<String>,
    /// The node's weight in placement, bytes; by default the size of its drives.
    pub capacity_bytes: Option<u64>,
    /// The time between two backups that each node writes to its drives, milliseconds.
    pub backup_interval_ms: Option<u64>,
    /// Whether new buckets have ACLs enabled.
    pub default_acls: Option<bool>,
    /// Resumes lifecycle processing, which pauses after a jump of the clock.
    pub trust_clock: bool,
    /// Whether the operator has agreed to labels with which fewer failures are tolerated, or to drive classes that take
    /// more space.
    pub confirmed: bool,
    /// The origins whose pages may use buckets that have no CORS rules of their own. The single value `off` removes the
    /// default.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub default_cors: Vec<String>,
    /// The maximum number of changes that a bucket's change log keeps for its targets and watchers.
    pub change_log_limit: Option<u64>,
    /// Whether S3 requests may be signed with Signature Version 2.
    pub signature_v2: Option<bool>,
    /// Whether S3 behaves as MinIO does where MinIO's clients depend on that.
    pub minio_compat: Option<bool>,
    /// Whether objects are placed on SSDs or hard drives by their size and storage class.
    pub drive_classes: Option<bool>,
    /// The window of the history of new buckets, seconds; 0 for none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_history_s: Option<u64>,
    /// The maximum size of the audit log, bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audit_limit_bytes: Option<u64>,
    /// The maximum number of buckets in the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bucket_limit: Option<u64>,
}

impl TuneRequest {
    /// Whether the request does more than ask for the settings, and for the labels of a node.
    pub(super) fn is_change(&self) -> bool {
        let query = TuneRequest {
            node: self.node.clone(),
            confirmed: self.confirmed,
            ..TuneRequest::default()
        };
        *self != query
    }

    /// Whether the request can lead to data loss:
    ///
    /// - Wrong labels let shards gather in one failure domain while `status` still reports a failure tolerance.
    /// - A short backup interval soon displaces all earlier backups.
    /// - Trusting a wrong clock expires objects early.
    /// - A low audit limit erases audit records.
    pub(super) fn endangers_data(&self) -> bool {
        self.zone.is_some()
            || self.host.is_some()
            || self.backup_interval_ms.is_some()
            || self.trust_clock
            || self.audit_limit_bytes.is_some()
    }
}

/// The settings in effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Settings {
    /// The repair rate of the responding node, bytes per second.
    pub repair_rate: u64,
    /// Whether the cluster sets that rate. If not, each node has its own default.
    pub is_repair_rate_set: bool,
    /// The highest scrub rate of each node, bytes per second.
    pub scrub_rate: u64,
    /// The duration of a pass of the continuous scrub, milliseconds.
    pub scrub_interval_ms: u64,
    /// The out delay, milliseconds.
    pub out_delay_ms: u64,
    /// The labels of the requested node.
    pub node: Option<Labels>,
    /// The time between two backups, milliseconds.
    pub backup_interval_ms: u64,
    /// Whether new buckets have ACLs enabled.
    pub default_acls: bool,
    /// The origins whose pages may use buckets that have no CORS rules of their own.
    pub default_cors: Vec<String>,
    /// The maximum number of changes in a bucket's change log.
    pub change_log_limit: u64,
    /// Whether S3 requests may be signed with Signature Version 2; absent if the node does not have this setting.
    pub signature_v2: Option<bool>,
    /// Whether S3 behaves as MinIO does where MinIO's clients depend on that.
    pub minio_compat: bool,
    /// Whether objects are placed by class, once the cluster has both SSDs and hard drives.
    pub drive_classes: bool,
    /// The history window of new buckets, seconds; 0 for none, and absent if the node does not have this setting.
    pub default_history_s: Option<u64>,
    /// The maximum size of the audit log, bytes; absent if the node does not have this setting.
    pub audit_limit_bytes: Option<u64>,
    /// The maximum number of buckets in the cluster; absent if the node does not have this setting.
    pub bucket_limit: Option<u64>,
}

/// A node's labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[allow(missing_docs, reason = "the other fields need no explanation")]
pub struct Labels {
    pub name: String,
    pub zone: String,
    pub host: String,
    /// The node's weight in placement, bytes; absent if the weight is the size of its drives.
    pub capacity_bytes: Option<u64>,
}

/// The request of [`super::api::ChangeProfile`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ProfileRequest {
    /// The profile to pin as `K+M`, or `auto` to unpin it; absent to change nothing.
    pub profile: Option<String>,
    /// Whether the operator has agreed to less parity, or to fewer tolerated failures.
    pub confirmed: bool,
}

impl ProfileRequest {
    /// Whether the request does more than ask for the profile.
    pub(super) fn is_change(&self) -> bool {
        self.profile.is_some()
    }
}

/// The response of [`super::api::ChangeProfile`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ProfileReport {
    /// Whether the request was carried out. If not, it needs to be confirmed.
    pub applied: bool,
    /// The profile that applies after the request, as `K+M`.
    pub profile: String,
    /// The pinned profile after the request. It differs from `profile` if the drives cannot hold
    /// it.
    pub pinned: Option<String>,
    /// The consequences, one sentence each.
    pub facts: Vec<String>,
    /// The question that the operator must confirm; empty if no confirmation is needed.
    pub question: String,
    /// The profile of large objects for each drive class; empty unless objects are placed by class.
    pub classes: BTreeMap<String, String>,
}

impl Admin {
    /// Commits a change of the settings.
    pub(super) async fn change_settings(&self, change: ChangeSettings) -> RpcResult<()> {
        let profile = change.profile;
        match self
            .commit(CommandKind::ChangeSettings(Box::new(change)))
            .await?
        {
            Outcome::Done => Ok(()),
            Outcome::TopologyRefused(refusal) => {
                let ProfileRecord { k, m } = profile.unwrap_or_default();
                Err(refused(refusal, &format!("{k}+{m}")))
            }
            other => Err(unexpected(&other)),
        }
    }
}

pub(super) async fn tune(admin: &Admin, request: TuneRequest) -> RpcResult<Settings> {
    validate_tune(&request)?;
    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;

    let TuneRequest {
        repair_rate,
        scrub_rate,
        scrub_interval_ms,
        out_delay_ms,
        node,
        zone,
        host,
        capacity_bytes,
        backup_interval_ms,
        default_acls,
        trust_clock,
        confirmed,
        default_cors: origins,
        change_log_limit,
        signature_v2,
        minio_compat,
        drive_classes,
        default_history_s,
        audit_limit_bytes,
        bucket_limit,
    } = request;
    let default_cors = if origins.is_empty() {
        None
    } else {
        Some(default_cors::rules(&origins).map_err(|why| ErrorCode::InvalidRequest.with(why))?)
    };

    // Ask for any consent first, so that a request that needs it changes nothing.
    let member = node.as_ref().map(|text| admin.member(text)).transpose()?;
    if let Some(member) = &member
        && !confirmed
    {
        check_labels(admin, member.number, zone.as_ref(), host.as_ref())?;
    }
    if drive_classes == Some(true) && !confirmed {
        check_drive_classes(admin)?;
    }

    // The clock, the labels and the settings are separate commands, so a failure may leave the earlier ones applied.
    if trust_clock {
        resume_lifecycle(admin).await?;
    }
    if let Some(member) = member
        && (zone.is_some() || host.is_some() || capacity_bytes.is_some())
    {
        let change = ChangeLabels {
            node: member.number.into(),
            zone,
            host,
            capacity_bytes,
        };
        match admin.commit(CommandKind::ChangeLabels(change)).await? {
            Outcome::Done => {}
            Outcome::TopologyRefused(refusal) => return Err(refused(refusal, &member.record.name)),
            other => return Err(unexpected(&other)),
        }
    }

    let change = ChangeSettings {
        repair_rate,
        scrub_rate,
        scrub_interval_ms,
        out_delay_ms,
        backup_interval_ms,
        acls_by_default: default_acls,
        default_cors,
        change_log_limit,
        refuses_signature_v2: signature_v2.map(|is_on| !is_on),
        is_minio_compatible: minio_compat,
        uses_drive_classes: drive_classes,
        default_history_window_s: default_history_s,
        audit_limit_bytes,
        bucket_limit,
        ..ChangeSettings::default()
    };
    if change != ChangeSettings::default() {
        admin.change_settings(change).await?;
    }
    if minio_compat.is_some() {
        // Wait until every core has the new value, because a request reads this setting before its read barrier.
        admin.metadata.wait_for_cores().await?;
    }

    let labels = match node {
        Some(text) => Some(labels_of(admin.member(&text)?)),
        None => None,
    };
    Ok(current_settings(admin, labels))
}

/// Reports the settings of the cluster, with the `labels` of one node.
fn current_settings(admin: &Admin, labels: Option<Labels>) -> Settings {
    let settings = admin.metadata.settings();
    Settings {
        repair_rate: admin.repair.limiter.rate(),
        is_repair_rate_set: settings.repair_rate > 0,
        scrub_rate: settings.scrub_rate(),
        scrub_interval_ms: settings.scrub_interval().as_millis() as u64,
        out_delay_ms: settings.out_delay().as_millis() as u64,
        backup_interval_ms: settings.backup_interval().as_millis() as u64,
        default_acls: settings.acls_by_default,
        default_cors: default_cors::origins(settings.default_cors.as_ref()),
        change_log_limit: settings.change_log_limit(),
        signature_v2: Some(!settings.refuses_signature_v2),
        minio_compat: settings.is_minio_compatible,
        drive_classes: settings.uses_drive_classes,
        default_history_s: Some(settings.default_history_window_s),
        audit_limit_bytes: Some(settings.audit_limit()),
        bucket_limit: Some(settings.bucket_limit()),
        node: labels,
    }
}

fn labels_of(Member { record, .. }: Member) -> Labels {
    Labels {
        name: record.name,
        zone: record.zone,
        host: record.host,
        capacity_bytes: (record.capacity_bytes > 0).then_some(record.capacity_bytes),
    }
}

/// Accepts this node's clock as correct, which resumes paused lifecycle processing.
async fn resume_lifecycle(admin: &Admin) -> RpcResult<()> {
    let saved = admin
        .metadata
        .read_applied(|rows| read::saved_clock(rows))
        .await?;
    let now_ms = engine::io::unix_ms();
    let clock = ClockRecord {
        seen_ms: now_ms,
        paused_until_ms: 0,
        ..clock::observe(saved, None, now_ms)
    };

    let save = SaveLifecycle {
        clock: Some(clock),
        ..SaveLifecycle::default()
    };
    admin
        .commit(CommandKind::SaveLifecycle(Box::new(save)))
        .await?;
    Ok(())
}

/// Asks for consent if new blobs would tolerate fewer failures after this change of a member's labels.
fn check_labels(
    admin: &Admin,
    number: u16,
    zone: Option<&String>,
    host: Option<&String>,
) -> RpcResult<()> {
    let mut members = admin.metadata.members().to_vec();
    for Member { record, .. } in members.iter_mut().filter(|member| member.number == number) {
        record.zone = zone.unwrap_or(&record.zone).clone();
        record.host = host.unwrap_or(&record.host).clone();
    }

    let before = admin.peers.cluster.layout();
    let settings = settings_after(
        &before,
        &members,
        &admin.metadata.settings(),
        Consent::NotAsked,
    );
    let after = Rc::new(layout(&members, &settings));

    if ToleranceChange::between(&before, &after).is_reduction() {
        return Err(needs_consent(&format!(
            "with these labels, {}",
            profile_change(&before, &after).join("; ")
        )));
    }
    Ok(())
}

/// Asks for consent if objects would take more space once they are placed by class.
fn check_drive_classes(admin: &Admin) -> RpcResult<()> {
    let before = admin.peers.cluster.layout();
    let policy = Policy {
        uses_classes: true,
        ..before.policy()
    };
    match space_warning(&before, &Layout::new(before.drives().to_vec(), policy)) {
        Some(warning) => Err(needs_consent(&format!("with drive classes, {warning}"))),
        None => Ok(()),
    }
}

fn validate_tune(request: &TuneRequest) -> RpcResult<()> {
    for (flag, time_ms) in [
        ("out-delay", request.out_delay_ms),
        ("scrub-interval", request.scrub_interval_ms),
        ("backup-interval", request.backup_interval_ms),
    ] {
        if time_ms.is_some_and(|ms| ms > 0 && Duration::from_millis(ms) < DURATION_MIN) {
            return Err(ErrorCode::InvalidRequest.with(format!(
                "--{flag} must be at least {}s",
                DURATION_MIN.as_secs()
            )));
        }
    }

    if request
        .change_log_limit
        .is_some_and(|limit| (1..CHANGE_LOG_LIMIT_MIN).contains(&limit))
    {
        return Err(ErrorCode::InvalidRequest.with(format!(
            "--change-log-limit must be at least {CHANGE_LOG_LIMIT_MIN}"
        )));
    }
    if let Some(1..LIMIT_BYTES_MIN) = request.audit_limit_bytes {
        return Err(ErrorCode::InvalidRequest.with("--audit-limit must be at least 1MiB"));
    }
    history::check_window(request.default_history_s.unwrap_or(0))?;

    for (flag, label) in [("zone", &request.zone), ("host", &request.host)] {
        if let Some(label) = label {
            check_label(flag, label)
                .map_err(|error| ErrorCode::InvalidRequest.with(error.to_string()))?;
        }
    }
    if request.host.as_deref() == Some("default") {
        return Err(ErrorCode::InvalidRequest
            .with("--host cannot be reset to a default: give the name of the node's machine"));
    }

    let has_label =
        request.zone.is_some() || request.host.is_some() || request.capacity_bytes.is_some();
    if has_label && request.node.is_none() {
        return Err(ErrorCode::InvalidRequest.with("--zone, --host and --capacity need --node"));
    }
    Ok(())
}

pub(super) async fn profile(admin: &Admin, request: ProfileRequest) -> RpcResult<ProfileReport> {
    // `None` changes nothing, and `Some(None)` unpins the profile.
    let requested_pin = request.profile.as_deref().map(parse_profile).transpose()?;

    admin.wait_for_start().await?;
    let before = admin.current_topology().await?.layout;
    let settings = admin.metadata.settings();

    if let Some(Some(profile)) = requested_pin
        && !before.allows(profile)
    {
        return Err(refused(
            TopologyRefusal::ProfileDoesNotFit,
            &profile.to_string(),
        ));
    }

    // Compute the layout that the request would produce.
    let pinned = requested_pin.unwrap_or(settings.profile.and_then(ProfileRecord::profile));
    let kept_profile = if requested_pin.is_some() {
        None
    } else {
        settings.kept_profile
    };
    let settings = SettingsRecord {
        profile: pinned.map(Into::into),
        kept_profile,
        ..SettingsRecord::clone(&settings)
    };
    let after = Rc::new(layout(&admin.metadata.members(), &settings));

    // Count the blobs that this layout would re-encode, either immediately or only with `optimize`.
    let mut reencoded_now = BlobCount::default();
    let mut reencoded_by_optimize = BlobCount::default();
    let profile = after.profile();
    let visit = |group: Group, count| match reencode_reason(&after, &group) {
        Some(_) => reencoded_now += count,
        None if group.profile != after.wanted_profile(&group) => reencoded_by_optimize += count,
        None => {}
    };
    admin.metadata.census().for_each(|_| true, visit).await;

    let mut facts = profile_change(&before, &after);
    if reencoded_now.blobs > 0 {
        let count = Count::from(reencoded_now);
        if awaits_readmission(&admin.metadata) {
            facts.push(format!("to re-encode with the present nodes: {count}"));
            facts.push(PAUSED_BY_RECOVERY.to_owned());
        } else {
            facts.push(format!("re-encoded now: {count}"));
        }
    }
    if reencoded_by_optimize.blobs > 0 {
        facts.push(format!(
            "re-encoded only by `hamster optimize`: {}",
            Count::from(reencoded_by_optimize)
        ));
    }

    let question = if profile.m < before.profile().m {
        format!("Lower the profile to {profile}?")
    } else if ToleranceChange::between(&before, &after).is_reduction() {
        format!("Change the profile to {profile}, which tolerates fewer failures?")
    } else {
        String::new()
    };

    let applied = request.confirmed || question.is_empty();
    if applied && requested_pin.is_some() {
        let profile = Some(settings.profile.unwrap_or_default());
        admin
            .change_settings(ChangeSettings {
                profile,
                ..ChangeSettings::default()
            })
            .await?;
    }

    Ok(ProfileReport {
        applied,
        profile: profile.to_string(),
        pinned: pinned.map(|pinned| pinned.to_string()),
        facts,
        question,
        classes: class_profiles(&after),
    })
}

fn class_profiles(layout: &Layout) -> BTreeMap<String, String> {
    let mut profiles = BTreeMap::new();
    if layout.uses_classes() {
        for class in DriveClass::ALL {
            let profile = layout.for_class(class, false).profile();
            profiles.insert(class.name().to_owned(), profile.to_string());
        }
    }
    profiles
}

/// Parses `K+M`, or `auto` as `None`.
fn parse_profile(text: &str) -> RpcResult<Option<Profile>> {
    if text == "auto" {
        return Ok(None);
    }
    let parsed = text.split_once('+').and_then(|(k, m)| {
        Some(Profile {
            k: k.parse().ok()?,
            m: m.parse().ok()?,
        })
    });
    match parsed {
        Some(profile) if profile.is_supported() => Ok(Some(profile)),
        _ => Err(ErrorCode::InvalidRequest.with(format!(
            "{text} is not a profile: give auto, 1+0, or K+M from 1+1 to {}, such as 4+2",
            Profile::MAX,
            text = quoted(text)
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_is_auto_or_a_supported_pair() {
        assert_eq!(
            ["auto", "4+2"].map(parse_profile),
            [Ok(None), Ok(Some(Profile { k: 4, m: 2 }))]
        );
        for text in ["", "4", "0+1", "2+0", "17+1", "4+9", "4+2+1", "300+1"] {
            assert!(parse_profile(text).is_err(), "{text}");
        }
    }

    #[test]
    fn values_out_of_range_are_refused() {
        let allows = |change: fn(&mut TuneRequest)| {
            let mut request = TuneRequest {
                node: Some("n1".into()),
                ..TuneRequest::default()
            };
            change(&mut request);
            validate_tune(&request).is_ok()
        };
        assert!(
            allows(|it| it.out_delay_ms = Some(0)) && allows(|it| it.out_delay_ms = Some(1000))
        );
        assert!(
            !allows(|it| it.out_delay_ms = Some(999))
                && !allows(|it| it.scrub_interval_ms = Some(1))
        );
        assert!(
            allows(|it| it.zone = Some("a".into())) && !allows(|it| it.zone = Some("a b".into()))
        );
        assert!(!allows(|it| (it.node, it.capacity_bytes) = (None, Some(1))));
    }
}
