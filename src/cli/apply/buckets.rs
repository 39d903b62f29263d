//! Plans the steps for one bucket. A declared setting is parsed and written as a node would, so that equal texts mean
//! equal settings.

use std::collections::BTreeMap;

use futures_lite::future::block_on;
use hamster_node::admin::api::{
    BucketReport, BucketSetting, ENCRYPTION_AES256, HistoryRequest, NewBucket, QuotaRequest,
    SettingRequest, VERSIONING_ENABLED, VERSIONING_SUSPENDED,
};
use hamster_node::error::Result;
use hamster_node::text::quoted;
use raft::state::command::Setting;
use raft::state::record::Tag;
use s3::iam::policy::{Holder, Policy, S3_ARN};
use serde_json::json;
use toml::{Table, Value};

use super::elements::{from_xml, to_xml};
use super::file::{Bucket, Place};
use super::state::State;
use super::steps::{Action, Plan};
use crate::cli::values::{parse_bucket, parse_window};

/// The flag of a public access block that refuses public policies.
const BLOCK_POLICY: &str = "BlockPublicPolicy";

/// Returns the policy that `public = true` stands for: anyone may download the objects, but not list them.
pub fn public_policy(bucket: &str) -> String {
    let objects = format!("{S3_ARN}{bucket}/*");
    let statement =
        json!({"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": objects});
    json!({"Version": "2012-10-17", "Statement": [statement]}).to_string()
}

/// Adds the steps that create a bucket, and give it all declared settings except its policy and its public access block.
pub fn plan_settings(
    plan: &mut Plan,
    place: &Place<'_>,
    name: &str,
    bucket: &Bucket,
    state: &State,
) -> Result<()> {
    parse_bucket(name).map_err(|why| place.error(why))?;
    if !state.buckets.contains_key(name) {
        // A later step could not shorten the default window. Without a default, the cluster may be too old for this field.
        let declared_window_s = declared_window_s(place, bucket)?;
        let request = NewBucket {
            name: name.to_owned(),
            object_lock: false,
            history_window_s: declared_window_s.filter(|_| state.default_history_s > 0),
        };
        plan.add(
            place,
            format!("create the bucket {name}"),
            Action::CreateBucket(request),
        )?;
    }
    // The history comes first, because lifecycle rules begin to delete at once.
    plan_history(plan, place, name, bucket, state)?;
    let mut planner = Planner::new(plan, place, name, state);
    let keeps_versions = bucket
        .versioning
        .or(bucket.object_lock.filter(|has_lock| *has_lock));
    if keeps_versions == Some(true) {
        planner.set(BucketSetting::Versioning, "versioning", VERSIONING_ENABLED)?;
    }
    planner.object_lock(bucket)?;
    planner.encryption(bucket.encryption)?;
    if let Some(class) = &bucket.storage_class {
        planner.set(BucketSetting::StorageClass, "storage-class", class)?;
    }
    if let Some(tags) = &bucket.tags {
        planner.set(BucketSetting::Tags, "tags", &tags_document(tags))?;
    }
    for (setting, root, table) in [
        (BucketSetting::Cors, "CORSConfiguration", &bucket.cors),
        (
            BucketSetting::Lifecycle,
            "LifecycleConfiguration",
            &bucket.lifecycle,
        ),
        (
            BucketSetting::Website,
            "WebsiteConfiguration",
            &bucket.website,
        ),
        (
            BucketSetting::Notification,
            "NotificationConfiguration",
            &bucket.notification,
        ),
        (
            BucketSetting::Replication,
            "ReplicationConfiguration",
            &bucket.replication,
        ),
    ] {
        if let Some(table) = table {
            let document =
                to_xml(root, table).map_err(|why| place.at(setting.name()).error(why))?;
            planner.set(setting, setting.name(), &document)?;
        }
    }
    // Versioning can be suspended only after the replication rules have been removed.
    if keeps_versions == Some(false) && planner.has(BucketSetting::Versioning) {
        planner.set(
            BucketSetting::Versioning,
            "versioning",
            VERSIONING_SUSPENDED,
        )?;
    }
    planner.check_versioning()?;
    plan_quota(plan, place, name, bucket, state)
}

fn tags_document(tags: &BTreeMap<String, String>) -> String {
    let mut list = Vec::new();
    for (key, value) in tags.clone() {
        list.push(Tag { key, value });
    }
    let mut out = Vec::new();
    s3::xml::tags::write(&list, &mut out);
    String::from_utf8_lossy(&out).into_owned()
}

fn declared_window_s(place: &Place<'_>, bucket: &Bucket) -> Result<Option<u64>> {
    let window_s = bucket.history.as_deref().map(parse_window).transpose();
    window_s.map_err(|why| place.at("history").error(why))
}

/// A file never shortens a window: an old one would destroy history.
fn plan_history(
    plan: &mut Plan,
    place: &Place<'_>,
    name: &str,
    bucket: &Bucket,
    state: &State,
) -> Result<()> {
    let usage = state.usage.get(name).cloned().unwrap_or_default();
    let gets_default = !state.buckets.contains_key(name) && bucket.history.is_none();
    let old_window_s = if gets_default {
        state.default_history_s
    } else {
        usage.history_window_s.unwrap_or(0)
    };

    let mut request = HistoryRequest {
        bucket: name.to_owned(),
        ..HistoryRequest::default()
    };
    let mut differences = Vec::new();
    if let (Some(text), Some(window_s)) = (&bucket.history, declared_window_s(place, bucket)?) {
        let place = place.at("history");
        if window_s < old_window_s {
            plan.warnings.push(format!(
                "{place}: the bucket keeps its longer window; to destroy history, run `hamster \
                 history {name} --window {text}` on a node"
            ));
        } else if window_s > old_window_s {
            request.window_s = Some(window_s);
            differences.push(format!("history {text}"));
        }
    }
    let limit = place.size("history-limit", bucket.history_limit.as_ref())?;
    request.limit_bytes = limit.filter(|limit| *limit != usage.history_limit_bytes.unwrap_or(0));
    if let Some(limit) = request.limit_bytes {
        if request.window_s.unwrap_or(old_window_s) == 0 {
            return Err(place
                .at("history-limit")
                .error("it needs a window: set history too"));
        }
        differences.push(format!("history-limit {limit}"));
    }
    if differences.is_empty() {
        return Ok(());
    }
    let summary = format!("change the bucket {name}: {}", differences.join(", "));
    plan.add(place, summary, Action::History(request))
}

fn plan_quota(
    plan: &mut Plan,
    place: &Place<'_>,
    name: &str,
    bucket: &Bucket,
    state: &State,
) -> Result<()> {
    let usage = state.usage.get(name).cloned().unwrap_or_default();
    let mut differences = Vec::new();
    let mut compare = |field: &str, old: Option<u64>, declared: Option<u64>| {
        let old = old.unwrap_or(0);
        let new = declared.filter(|new| *new != old)?;
        differences.push(format!("{field} {old} -> {new}"));
        Some(new)
    };
    let bytes = place.size("quota-bytes", bucket.quota_bytes.as_ref())?;
    let request = QuotaRequest {
        bucket: name.to_owned(),
        bytes: compare("quota-bytes", usage.quota_bytes, bytes),
        objects: compare("quota-objects", usage.quota_objects, bucket.quota_objects),
    };
    if differences.is_empty() {
        return Ok(());
    }
    let summary = format!("change the bucket {name}: {}", differences.join(", "));
    plan.add(place, summary, Action::Quota(request))
}

/// Checks the declaration of a bucket that `only-if-new` leaves as it is, and warns if the bucket differs from it.
pub fn check_kept(
    plan: &mut Plan,
    place: &Place<'_>,
    name: &str,
    bucket: &Bucket,
    state: &State,
) -> Result<()> {
    let count_steps = |state: &State| -> Result<usize> {
        let mut trial = Plan {
            is_encrypted: plan.is_encrypted,
            targets: plan.targets.clone(),
            keys: plan.keys.clone(),
            ..Plan::default()
        };
        plan_settings(&mut trial, place, name, bucket, state)?;
        plan_policy(&mut trial, place, name, bucket, state)?;
        Ok(trial.steps.len())
    };
    count_steps(&State::default())?;
    if !matches!(count_steps(state), Ok(0)) {
        plan.warnings.push(format!(
            "{place}: the bucket has other settings, and keeps them because of only-if-new"
        ));
    }
    Ok(())
}

/// Fails if `public = false` would leave the bucket public through its ACL, and warns if its objects may be.
fn check_private(plan: &mut Plan, place: &Place<'_>, bucket: &BucketReport) -> Result<()> {
    let place = place.at("public");
    if bucket.has_public_acl {
        return Err(place.error(
            "the bucket's ACL makes it public: run `aws s3api put-bucket-acl --acl private` first",
        ));
    }
    if bucket.honours_acls {
        plan.warnings.push(format!(
            "{place}: ACLs are on, so objects may still be public: add public-access-block.IgnorePublicAcls = true"
        ));
    }
    Ok(())
}

/// Adds the steps that give a bucket its declared policy and public access block.
pub fn plan_policy(
    plan: &mut Plan,
    place: &Place<'_>,
    name: &str,
    bucket: &Bucket,
    state: &State,
) -> Result<()> {
    if bucket.public == Some(false)
        && let Some(stored) = state.buckets.get(name)
    {
        check_private(plan, place, stored)?;
    }
    let mut planner = Planner::new(plan, place, name, state);
    let Some(block) = &bucket.public_access_block else {
        return set_policy(&mut planner, bucket);
    };
    let present = from_xml(planner.bucket.document(BucketSetting::PublicAccessBlock))?;
    let present = present.unwrap_or_default();
    // A flag that the file does not mention stays, unless the file removes the block.
    let mut wanted = toml::Table::new();
    if !block.is_empty() {
        wanted.clone_from(&present);
        wanted.extend(block.clone());
    }
    if bucket.public.is_some() || bucket.policy.is_some() {
        planner.set_block(&block_during_change(&present, &wanted))?;
    }
    set_policy(&mut planner, bucket)?;
    planner.set_block(&wanted)
}

/// Returns the public access block that a bucket has while its policy changes. It has the flags of both, so that neither
/// policy opens the bucket, but does not begin to refuse the new policy.
fn block_during_change(present: &toml::Table, wanted: &toml::Table) -> toml::Table {
    let mut both = wanted.clone();
    for (flag, value) in present {
        if value.as_bool() == Some(true) {
            both.insert(flag.clone(), value.clone());
        }
    }
    if present.get(BLOCK_POLICY) != Some(&true.into()) {
        both.remove(BLOCK_POLICY);
    }
    both
}

/// Whether a bucket's declared policy names a key that does not exist yet.
pub fn names_new_key(
    place: &Place<'_>,
    name: &str,
    bucket: &Bucket,
    state: &State,
) -> Result<bool> {
    let Some(text) = place.text("policy", bucket.policy.as_ref())? else {
        return Ok(false);
    };
    // A mistake in the policy is reported when its step is planned.
    let policy = Policy::parse(&text, Holder::Bucket(name));
    Ok(policy.is_ok_and(|policy| {
        let mut keys = policy.key_names();
        keys.any(|key| !state.keys.contains_key(key))
    }))
}

fn set_policy(planner: &mut Planner<'_, '_>, bucket: &Bucket) -> Result<()> {
    let place = planner.place;
    let name = &planner.bucket.name.clone();
    let policy = place.text("policy", bucket.policy.as_ref())?;
    let present = planner.bucket.document(BucketSetting::Policy);
    let has_other_policy = !present.is_empty() && present != public_policy(name);
    let refusal = match (policy, bucket.public) {
        (None, None) => return Ok(()),
        (Some(policy), None) => return planner.set(BucketSetting::Policy, "policy", &policy),
        (Some(_), Some(_)) => "a bucket has only one policy: give either public or policy",
        (None, Some(true)) if !has_other_policy => {
            return planner.set(BucketSetting::Policy, "public", &public_policy(name));
        }
        (None, Some(false)) if !has_other_policy => {
            return planner.set(BucketSetting::Policy, "public", "");
        }
        (None, Some(false)) if !Policy::stored(present, Holder::Bucket(name)).allows_everyone() => {
            return Ok(());
        }
        (None, Some(_)) => {
            "it would replace the bucket's own policy: declare the whole policy, or remove it with policy = \"\""
        }
    };
    Err(place.at("public").error(refusal))
}

/// Adds the steps for the settings of one bucket.
struct Planner<'a, 'b> {
    plan: &'a mut Plan,
    place: &'a Place<'b>,
    /// The bucket as it will be after the steps so far.
    bucket: BucketReport,
}

impl<'a, 'b> Planner<'a, 'b> {
    fn new(plan: &'a mut Plan, place: &'a Place<'b>, name: &str, state: &State) -> Self {
        let bucket = BucketReport {
            name: name.to_owned(),
            ..state.buckets.get(name).cloned().unwrap_or_default()
        };
        Planner {
            plan,
            place,
            bucket,
        }
    }

    fn has(&self, setting: BucketSetting) -> bool {
        !self.bucket.document(setting).is_empty()
    }

    /// Checks the document that a field gives a setting, and adds a step if the bucket has another.
    fn set(&mut self, setting: BucketSetting, field: &str, document: &str) -> Result<()> {
        let place = self.place.at(field);
        let name = &self.bucket.name;
        let old = self.bucket.document(setting);
        // A stored policy may be one that this version no longer accepts.
        if document == old {
            return Ok(());
        }
        let value = block_on(setting.parse(name, document)).map_err(|why| place.error(why))?;
        let new = BucketSetting::document(&value);
        if new == old {
            return Ok(());
        }
        check_references(self.plan, &place, name, &value)?;
        let summary = format!(
            "change the bucket {name}: {} {} -> {}",
            setting.name(),
            show(old)?,
            show(&new)?
        );
        let request = SettingRequest {
            bucket: name.clone(),
            setting: setting.name().to_owned(),
            document: new.clone(),
            dry_run: false,
        };
        self.bucket.settings.insert(setting.name().to_owned(), new);
        self.plan.add(&place, summary, Action::Setting(request))
    }

    fn set_block(&mut self, block: &toml::Table) -> Result<()> {
        let setting = BucketSetting::PublicAccessBlock;
        let document = to_xml("PublicAccessBlockConfiguration", block)
            .map_err(|why| self.place.at(setting.name()).error(why))?;
        self.set(setting, setting.name(), &document)
    }

    fn object_lock(&mut self, bucket: &Bucket) -> Result<()> {
        let has_lock = self.has(BucketSetting::ObjectLock);
        if bucket.object_lock == Some(false) && has_lock {
            return Err(self
                .place
                .at("object-lock")
                .error("Object Lock cannot be turned off: remove the line"));
        }
        if bucket.object_lock != Some(true) {
            if bucket.retention.is_some() {
                return Err(self
                    .place
                    .at("retention")
                    .error("it needs Object Lock: add object-lock = true"));
            }
            return Ok(());
        }
        if has_lock && bucket.retention.is_none() {
            return Ok(());
        }
        let mut lock = table_of("ObjectLockEnabled", "Enabled");
        if let Some(retention) = bucket
            .retention
            .as_ref()
            .filter(|retention| !retention.is_empty())
        {
            lock.extend(table_of(
                "Rule",
                table_of("DefaultRetention", Value::Table(retention.clone())),
            ));
        }
        let field = if bucket.retention.is_some() {
            "retention"
        } else {
            "object-lock"
        };
        let document = to_xml("ObjectLockConfiguration", &lock)
            .map_err(|why| self.place.at(field).error(why))?;
        self.set(BucketSetting::ObjectLock, field, &document)
    }

    fn encryption(&mut self, declared: Option<bool>) -> Result<()> {
        let refusal = match (declared, self.plan.is_encrypted) {
            (None, _) | (Some(false), false) => return Ok(()),
            (Some(true), true) => {
                return self.set(BucketSetting::Encryption, "encryption", ENCRYPTION_AES256);
            }
            (Some(true), false) => {
                "the cluster does not encrypt: add encrypt = true at the top of the file"
            }
            (Some(false), true) => "the cluster encrypts all buckets: remove the line",
        };
        Err(self.place.at("encryption").error(refusal))
    }

    fn check_versioning(&self) -> Result<()> {
        if self.bucket.document(BucketSetting::Versioning) == VERSIONING_ENABLED {
            return Ok(());
        }
        for setting in [BucketSetting::ObjectLock, BucketSetting::Replication] {
            if self.has(setting) {
                let why = format!("{} needs versioning: set versioning = true", setting.name());
                return Err(self.place.at("versioning").error(why));
            }
        }
        Ok(())
    }
}

fn table_of(name: &str, value: impl Into<Value>) -> Table {
    Table::from_iter([(name.to_owned(), value.into())])
}

/// Checks that the targets and keys that a setting names will exist.
fn check_references(
    plan: &mut Plan,
    place: &Place<'_>,
    bucket: &str,
    value: &Setting,
) -> Result<()> {
    let check_target = |name: &str, is_s3: bool| {
        if plan.targets.get(name) == Some(&is_s3) {
            return Ok(());
        }
        let kind = if is_s3 { "S3" } else { "webhook or Kafka" };
        Err(place.error(format!(
            "no {kind} target has the name {name}: declare it in [targets.{name}]"
        )))
    };
    match value {
        Setting::Notifications(notifications) => notifications
            .rules
            .iter()
            .try_for_each(|rule| check_target(&rule.target, false)),
        Setting::Replication(replication) => replication
            .rules
            .iter()
            .try_for_each(|rule| check_target(&rule.target, true)),
        Setting::Policy(text) if !text.is_empty() => {
            let policy = Policy::stored(text, Holder::Bucket(bucket));
            if let Some(name) = policy
                .key_names()
                .find(|name| !plan.keys.contains_key(*name))
            {
                return Err(
                    place.error(format!("no key has the name {}: declare it", quoted(name)))
                );
            }
            plan.warnings.extend(
                policy
                    .warnings()
                    .iter()
                    .map(|warning| format!("{place}: {warning}")),
            );
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Returns a document on one line.
fn show(document: &str) -> Result<String> {
    if document.starts_with('<') {
        return Ok(json!(from_xml(document)?).to_string());
    }
    Ok(match serde_json::from_str::<serde_json::Value>(document) {
        Ok(policy) => policy.to_string(),
        Err(_) if document.is_empty() => "none".to_owned(),
        Err(_) => document.to_owned(),
    })
}
