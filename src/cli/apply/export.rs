//! Exports the state of a cluster as a file for `apply`. Applying that file to the same cluster changes nothing. The
//! file contains no secrets, because nodes never reveal them.

use std::collections::BTreeMap;

use futures_lite::future::block_on;
use hamster_node::admin::api::{
    BucketReport, BucketSetting, KeyReport, TargetReport, UsageReport, VERSIONING_ENABLED,
};
use hamster_node::error::{Error, Result};
use s3::request::tags::BUCKET_TAGS_MAX;

use super::access::public_policy;
use super::elements::from_xml;
use super::file::{Bucket, Contents, Key, Size, Target, Text};
use super::state::State;

/// Returns the contents of the file for a whole cluster.
pub(super) fn contents(state: &State) -> Result<Contents> {
    if let Some(error) = state.unreadable_buckets.values().next() {
        return Err(error.clone());
    }

    let mut contents = Contents {
        encrypt: state.is_encrypted.then_some(true),
        ..Contents::default()
    };
    for (name, usage) in &state.usage {
        if let Some(report) = state.buckets.get(name) {
            contents
                .buckets
                .insert(name.clone(), bucket(report, usage)?);
        }
    }

    for (prefix, report) in &state.prefixes {
        let quota = super::quotas::export(report);
        contents.quotas.insert(prefix.clone(), quota);
    }

    for (name, report) in &state.keys {
        // A file cannot declare an IAM user, and `--prune` leaves such a user alone.
        if report.iam.is_none() {
            contents.keys.insert(name.clone(), key(report));
        }
    }

    for (name, report) in &state.targets {
        contents.targets.insert(name.clone(), target(report));
    }
    Ok(contents)
}

/// Returns a file as TOML.
pub(super) fn text(contents: &Contents) -> Result<String> {
    toml::to_string(contents)
        .map_err(|error| Error::failed(format!("cannot write the settings as TOML: {error}")))
}

/// Returns the TOML that declares one bucket.
pub fn bucket_text(report: &BucketReport, usage: &UsageReport) -> Result<String> {
    let declaration = text(&Contents {
        buckets: [(report.name.clone(), bucket(report, usage)?)].into(),
        ..Contents::default()
    })?;
    Ok(acl_comment(report) + &declaration)
}

/// Returns a TOML comment if the bucket uses ACLs, which a file cannot declare, and otherwise an empty string.
pub(super) fn acl_comment(report: &BucketReport) -> String {
    let name = &report.name;
    if report.has_public_acl {
        format!("# Not declared here: the bucket {name} is public through its ACL.\n")
    } else if report.honours_acls {
        format!("# Not declared here: the bucket {name} has ACLs on, so objects may be public.\n")
    } else {
        String::new()
    }
}

fn bucket(report: &BucketReport, usage: &UsageReport) -> Result<Bucket> {
    let document = |setting| Some(report.document(setting)).filter(|text| !text.is_empty());
    let table = |setting| from_xml(report.document(setting));

    let lock = table(BucketSetting::ObjectLock)?;
    let rule = lock.as_ref().and_then(|lock| lock.get("Rule"));
    let retention = rule.and_then(|rule| rule.get("DefaultRetention")?.as_table());

    let policy = document(BucketSetting::Policy);
    // Do not export `public` while ACLs are on, because applying it would also disable the public ACLs.
    let is_public = policy == Some(public_policy(&report.name).as_str()) && !report.honours_acls;

    Ok(Bucket {
        only_if_new: None,
        versioning: document(BucketSetting::Versioning).map(|state| state == VERSIONING_ENABLED),
        object_lock: lock.is_some().then_some(true),
        retention: retention.cloned(),
        encryption: document(BucketSetting::Encryption).map(|_| true),
        storage_class: document(BucketSetting::StorageClass).map(str::to_owned),
        quota_bytes: usage.quota_bytes.map(Size::of),
        quota_objects: usage.quota_objects,
        history: usage.history_window_s.map(exact_duration),
        history_limit: usage.history_limit_bytes.map(Size::of),
        public: is_public.then_some(true),
        policy: policy
            .filter(|_| !is_public)
            .map(|text| Text::Literal(text.to_owned())),
        public_access_block: table(BucketSetting::PublicAccessBlock)?,
        tags: document(BucketSetting::Tags).map(tags).transpose()?,
        cors: table(BucketSetting::Cors)?,
        lifecycle: table(BucketSetting::Lifecycle)?,
        website: table(BucketSetting::Website)?,
        notification: table(BucketSetting::Notification)?,
        replication: table(BucketSetting::Replication)?,
    })
}

/// Returns the shortest exact form of a number of seconds.
fn exact_duration(seconds: u64) -> String {
    for (unit, length) in [('d', 86_400), ('h', 3600), ('m', 60)] {
        if seconds.is_multiple_of(length) {
            return format!("{}{unit}", seconds / length);
        }
    }
    format!("{seconds}s")
}

fn tags(document: &str) -> Result<BTreeMap<String, String>> {
    let tags =
        block_on(s3::xml::tags::parse(document.as_bytes(), BUCKET_TAGS_MAX)).map_err(|error| {
            Error::failed(format!("cannot parse a bucket's tags: {}", error.message()))
        })?;
    Ok(tags
        .all
        .into_iter()
        .map(|tag| (tag.key, tag.value))
        .collect())
}

fn unless_empty(list: &[String]) -> Option<Vec<String>> {
    (!list.is_empty()).then(|| list.to_vec())
}

fn key(report: &KeyReport) -> Key {
    Key {
        access_key_id: report.access_key_id.clone().map(Text::Literal),
        secret: None,
        read: unless_empty(&report.read),
        write: unless_empty(&report.write),
        policy: report.policy.clone().map(Text::Literal),
        admin: report.admin.then_some(true),
        read_only_admin: report.read_only_admin.then_some(true),
        expires: report.expires.clone(),
        disabled: report.is_disabled().then_some(true),
    }
}

fn target(report: &TargetReport) -> Target {
    let kafka = report.kafka.clone().unwrap_or_default();
    let server = report.s3.clone().unwrap_or_default();
    Target {
        webhook: None,
        batch: report.batch,
        kafka: unless_empty(&kafka.brokers),
        topic: kafka.topic,
        tls: kafka.tls,
        sasl: kafka.sasl,
        user: kafka.user,
        s3: server.endpoint,
        access_key_id: server.access_key_id.map(Text::Literal),
        region: server.region,
        bandwidth: server.bandwidth.map(Size::of),
        allow_unencrypted: server.allow_unencrypted,
        secret: None,
        ca: None,
        open_to: unless_empty(&report.open_to),
    }
}
