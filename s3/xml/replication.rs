//! Parses and writes `ReplicationConfiguration` (AWS, "PutBucketReplication").
//!
//! `Role` identifies the target of all rules, unless a rule specifies another target in `Destination/Account`.
//!
//! `DeleteReplication` is MinIO's extension. The AWS SDKs cannot send it, so a rule can also enable it with an id that
//! ends with [`DELETES_SUFFIX`].

use raft::limits::CONSUMERS_PER_BUCKET_MAX;
use raft::state::record::{Replication, ReplicationRule, RuleWording, is_valid_target_name};

use super::parse::malformed;
use super::tree::Element;
use super::write::Xml;
use crate::error::{Code, S3Error, S3Result};
use crate::iam::ACCOUNT_ID;
use crate::iam::policy::S3_ARN;
use crate::name::BucketName;

const DOCUMENT_BYTES_MAX: usize = 64 << 10;
/// AWS's limits.
const ID_BYTES_MAX: usize = 255;
const PREFIX_BYTES_MAX: usize = 1024;
/// A rule whose id ends with this suffix also deletes versions at the replica.
pub const DELETES_SUFFIX: &str = "+delete-versions";

/// Returns the ARN by which a replication configuration refers to a target.
pub fn role_arn(name: &str) -> String {
    format!("arn:aws:iam::{ACCOUNT_ID}:role/{name}")
}

/// Returns the name of the target in a `Role`: the last part of the ARN, or the whole text if it is not an ARN.
fn target_of(role: &str) -> &str {
    role.rsplit_once(":role/").map_or(role, |(_, name)| name)
}

fn invalid(message: impl Into<String>) -> S3Error {
    Code::InvalidRequest.with(message)
}

fn not_implemented(what: &str) -> S3Error {
    Code::NotImplemented.with(format!("Hamster's replication does not implement {what}."))
}

/// Parses and validates `ReplicationConfiguration`. A rule without an id gets one from its position.
pub async fn parse(document: &[u8]) -> S3Result<Replication> {
    let root = Element::parse(document, "ReplicationConfiguration", DOCUMENT_BYTES_MAX).await?;
    root.allow_only(&["Role", "Rule"])?;
    let role: String = root.value_of("Role")?.unwrap_or_default();
    if !(1..=CONSUMERS_PER_BUCKET_MAX).contains(&root.all("Rule").count()) {
        return Err(invalid(format!(
            "A replication configuration must have 1 to {CONSUMERS_PER_BUCKET_MAX} rules."
        )));
    }

    let mut rules: Vec<ReplicationRule> = Vec::new();
    for (number, element) in (1..).zip(root.all("Rule")) {
        let mut rule = parse_rule(element, target_of(&role))?;
        if rule.id.is_empty() {
            rule.id = format!("rule-{number}");
        }
        for other in &rules {
            check_pair(other, &rule)?;
        }
        rules.push(rule);
    }
    Ok(Replication { role, rules })
}

fn check_pair(first: &ReplicationRule, second: &ReplicationRule) -> S3Result<()> {
    if first.id == second.id {
        return Err(invalid(format!("Two rules have the ID \"{}\".", first.id)));
    }

    let has_same_replica = first.target == second.target && first.bucket == second.bucket;
    let overlaps =
        first.prefix.starts_with(&second.prefix) || second.prefix.starts_with(&first.prefix);
    if first.is_enabled && second.is_enabled && has_same_replica && overlaps {
        return Err(invalid(format!(
            "The rules \"{}\" and \"{}\" copy some of the same keys to the same bucket. Give them separate prefixes.",
            first.id, second.id
        )));
    }
    Ok(())
}

/// Returns whether an element's `Status` is `Enabled`.
fn is_enabled(element: &Element) -> S3Result<bool> {
    match element.required("Status")?.text()?.trim() {
        "Enabled" => Ok(true),
        "Disabled" => Ok(false),
        _ => Err(malformed()),
    }
}

/// Parses a child that contains only a `Status`, and returns whether it is enabled. Returns `None` if the child is
/// absent.
fn parse_status_of(parent: &Element, name: &str) -> S3Result<Option<bool>> {
    match parent.child(name)? {
        Some(child) => is_enabled(child.allow_only(&["Status"])?).map(Some),
        None => Ok(None),
    }
}

fn parse_rule(rule: &Element, default_target: &str) -> S3Result<ReplicationRule> {
    if rule.child("SourceSelectionCriteria")?.is_some() {
        return Err(not_implemented(
            "SourceSelectionCriteria: it copies replicas and encrypted objects like all others",
        ));
    }
    rule.allow_only(&[
        "ID",
        "Priority",
        "Prefix",
        "Filter",
        "Status",
        "Destination",
        "DeleteMarkerReplication",
        "DeleteReplication",
        "ExistingObjectReplication",
    ])?;
    if parse_status_of(rule, "ExistingObjectReplication")? == Some(false) {
        return Err(not_implemented("rules that leave out existing objects"));
    }

    let id = rule.text_of("ID")?.unwrap_or_default();
    let filter = rule.child("Filter")?;
    let prefix = match (filter, rule.text_of("Prefix")?) {
        (Some(_), Some(_)) => return Err(malformed()),
        (Some(filter), None) => parse_filter(filter)?,
        (None, prefix) => prefix.unwrap_or_default(),
    };
    if id.len() > ID_BYTES_MAX || prefix.len() > PREFIX_BYTES_MAX {
        return Err(invalid(format!(
            "The ID of a rule may have at most {ID_BYTES_MAX} bytes, and its Prefix {PREFIX_BYTES_MAX}."
        )));
    }

    let deletes_versions = match (
        parse_status_of(rule, "DeleteReplication")?,
        id.ends_with(DELETES_SUFFIX),
    ) {
        (Some(false), true) => {
            return Err(invalid(format!(
                "DeleteReplication is disabled, but the rule's ID ends with {DELETES_SUFFIX}."
            )));
        }
        (element, has_suffix) => element.unwrap_or(has_suffix),
    };

    let (target, bucket) = parse_destination(rule.required("Destination")?, default_target)?;
    let is_first_schema = filter.is_none();
    Ok(ReplicationRule {
        id,
        is_enabled: is_enabled(rule)?,
        prefix,
        target,
        bucket,
        // At AWS, delete markers are replicated by default only under the first schema, which has no `Filter`.
        copies_markers: parse_status_of(rule, "DeleteMarkerReplication")?
            .unwrap_or(is_first_schema),
        deletes_versions,
        priority: rule.value_of("Priority")?,
        is_first_schema,
        consumer: 0,
        wording: Some(parse_wording(rule)?),
    })
}

/// Records which optional elements a valid rule has, so that the rule can be written back in the same form.
fn parse_wording(rule: &Element) -> S3Result<RuleWording> {
    let filter = rule.child("Filter")?.unwrap_or(rule);
    let and = filter.child("And")?;
    let destination = rule.required("Destination")?;

    let mut wording = RuleWording {
        has_prefix: and.unwrap_or(filter).child("Prefix")?.is_some(),
        has_and: and.is_some(),
        has_markers: rule.child("DeleteMarkerReplication")?.is_some(),
        has_existing_objects: rule.child("ExistingObjectReplication")?.is_some(),
        has_account: destination.child("Account")?.is_some(),
        has_storage_class: destination.child("StorageClass")?.is_some(),
        enables_metrics: None,
        threshold_minutes: None,
    };

    if let Some(metrics) = destination.child("Metrics")? {
        metrics.allow_only(&["Status", "EventThreshold"])?;
        wording.enables_metrics = Some(is_enabled(metrics)?);
        if let Some(threshold) = metrics.child("EventThreshold")? {
            wording.threshold_minutes = threshold.allow_only(&["Minutes"])?.value_of("Minutes")?;
        }
    }
    Ok(wording)
}

/// Returns a filter's prefix.
fn parse_filter(filter: &Element) -> S3Result<String> {
    let conditions = match filter.child("And")? {
        Some(and) => filter.allow_only(&["And"]).and(Ok(and))?,
        None => filter,
    };

    if conditions.all("Tag").next().is_some() {
        return Err(not_implemented("filters by tag"));
    }
    Ok(conditions
        .allow_only(&["Prefix"])?
        .text_of("Prefix")?
        .unwrap_or_default())
}

/// Returns the names of the target and of its bucket.
fn parse_destination(destination: &Element, default_target: &str) -> S3Result<(String, String)> {
    for name in [
        "AccessControlTranslation",
        "EncryptionConfiguration",
        "ReplicationTime",
    ] {
        if destination.child(name)?.is_some() {
            return Err(not_implemented(name));
        }
    }

    // `Metrics` is accepted but changes nothing, because every rule has metrics.
    destination.allow_only(&["Bucket", "Account", "StorageClass", "Metrics"])?;
    let class: Option<String> = destination.value_of("StorageClass")?;
    if class.is_some_and(|class| class != "STANDARD") {
        return Err(not_implemented("a change of the storage class"));
    }

    let arn = destination.required("Bucket")?.text()?;
    let bucket = arn.trim().strip_prefix(S3_ARN).unwrap_or_default();
    if BucketName::parse(bucket).is_err() {
        return Err(invalid(format!(
            "The Bucket of a Destination must have the form {S3_ARN}NAME."
        )));
    }

    let target = destination
        .value_of("Account")?
        .unwrap_or_else(|| default_target.to_owned());
    if !is_valid_target_name(&target) {
        return Err(invalid(
            "The Role, or the Account of a Destination, must name a target. `hamster target list` shows their ARNs.",
        ));
    }
    Ok((target, bucket.to_owned()))
}

/// Appends `ReplicationConfiguration`.
pub fn write(replication: &Replication, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("ReplicationConfiguration");
    xml.text("Role", &replication.role);

    for rule in &replication.rules {
        // A rule that was stored without its wording gets only the elements that are needed to express it.
        let wording = rule.wording.unwrap_or_else(|| RuleWording {
            has_prefix: true,
            has_markers: !(rule.is_first_schema && rule.copies_markers),
            has_account: rule.target != target_of(&replication.role),
            ..RuleWording::default()
        });
        write_rule(rule, wording, &mut xml);
    }
    xml.close("ReplicationConfiguration");
}

fn write_rule(rule: &ReplicationRule, wording: RuleWording, xml: &mut Xml<'_>) {
    xml.open("Rule");
    xml.text("ID", &rule.id);
    xml.optional_number("Priority", rule.priority);
    write_filter(rule, wording, xml);
    xml.text("Status", status(rule.is_enabled));
    write_destination(rule, wording, xml);

    for (name, is_written, is_on) in [
        (
            "DeleteMarkerReplication",
            wording.has_markers,
            rule.copies_markers,
        ),
        ("DeleteReplication", rule.deletes_versions, true),
        (
            "ExistingObjectReplication",
            wording.has_existing_objects,
            true,
        ),
    ] {
        if is_written {
            xml.open(name);
            xml.text("Status", status(is_on));
            xml.close(name);
        }
    }
    xml.close("Rule");
}

fn write_filter(rule: &ReplicationRule, wording: RuleWording, xml: &mut Xml<'_>) {
    let parents: &[&str] = match (rule.is_first_schema, wording.has_and) {
        (true, _) => &[],
        (false, false) => &["Filter"],
        (false, true) => &["Filter", "And"],
    };

    for parent in parents {
        xml.open(parent);
    }
    if wording.has_prefix {
        xml.text("Prefix", &rule.prefix);
    }
    for parent in parents.iter().rev() {
        xml.close(parent);
    }
}

fn write_destination(rule: &ReplicationRule, wording: RuleWording, xml: &mut Xml<'_>) {
    xml.open("Destination");
    xml.text("Bucket", &format!("{S3_ARN}{}", rule.bucket));
    if wording.has_account {
        xml.text("Account", &rule.target);
    }
    if wording.has_storage_class {
        xml.text("StorageClass", "STANDARD");
    }

    if let Some(is_on) = wording.enables_metrics {
        xml.open("Metrics");
        xml.text("Status", status(is_on));
        if let Some(minutes) = wording.threshold_minutes {
            xml.open("EventThreshold");
            xml.number("Minutes", minutes.into());
            xml.close("EventThreshold");
        }
        xml.close("Metrics");
    }
    xml.close("Destination");
}

fn status(is_on: bool) -> &'static str {
    if is_on { "Enabled" } else { "Disabled" }
}
