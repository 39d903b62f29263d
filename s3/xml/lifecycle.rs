//! Parses and writes `LifecycleConfiguration` (AWS, "PutBucketLifecycleConfiguration").

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use raft::state::record::{LifecycleRule, StorageClass, Tag, Tags, TransitionAction};

use super::parse::malformed;
use super::tree::Element;
use super::write::Xml;
use crate::error::{Code, S3Error, S3Result};
use crate::http::time::parse_iso8601_ms;
use crate::name::KEY_BYTES_MAX;
use crate::request::tags::{self, OBJECT_TAGS_MAX};

const DOCUMENT_BYTES_MAX: usize = 256 << 10;
/// AWS's limits.
const RULES_MAX: usize = 1000;
const ID_CHARS_MAX: usize = 255;
const NONCURRENT_KEPT_MAX: u32 = 100;
/// The maximum number of days. Later expiry dates could not be written as HTTP dates.
const DAYS_MAX: u32 = 1_000_000;
const DAY_MS: u64 = 86_400_000;
const PREDICATES: [&str; 4] = [
    "Prefix",
    "Tag",
    "ObjectSizeGreaterThan",
    "ObjectSizeLessThan",
];

fn invalid(why: impl Into<String>) -> S3Error {
    Code::InvalidArgument.with(why)
}

/// Parses and validates `LifecycleConfiguration`. A rule without an id gets an empty one.
pub async fn parse(document: &[u8]) -> S3Result<Vec<LifecycleRule>> {
    let root = Element::parse(document, "LifecycleConfiguration", DOCUMENT_BYTES_MAX).await?;
    if !(1..=RULES_MAX).contains(&root.allow_only(&["Rule"])?.len()) {
        return Err(Code::MalformedXML.with(format!(
            "A lifecycle configuration must have 1 to {RULES_MAX} rules."
        )));
    }

    let rules = root
        .all("Rule")
        .map(parse_rule)
        .collect::<S3Result<Vec<_>>>()?;

    let mut ids = BTreeSet::new();
    for rule in &rules {
        if !rule.id.is_empty() && !ids.insert(&rule.id) {
            return Err(
                invalid("Rule ID must be unique. Found same ID for more than one rule")
                    .field("ArgumentValue", &rule.id),
            );
        }
    }
    Ok(rules)
}

/// Parses a child that counts days or versions.
fn parse_count(element: &Element, name: &str, max: u32) -> S3Result<Option<u32>> {
    parse_in_range(element, name, 1..=max)
}

fn parse_in_range(
    element: &Element,
    name: &str,
    range: RangeInclusive<u32>,
) -> S3Result<Option<u32>> {
    let Some(number) = element.value_of::<i64>(name)? else {
        return Ok(None);
    };
    match u32::try_from(number) {
        Ok(number) if range.contains(&number) => Ok(Some(number)),
        _ => Err(invalid(format!(
            "'{name}' must be an integer from {} to {}",
            range.start(),
            range.end()
        ))),
    }
}

fn parse_rule(element: &Element) -> S3Result<LifecycleRule> {
    element.allow_only(&[
        "ID",
        "Status",
        "Prefix",
        "Filter",
        "Expiration",
        "NoncurrentVersionExpiration",
        "AbortIncompleteMultipartUpload",
        "Transition",
        "NoncurrentVersionTransition",
    ])?;

    let mut rule = LifecycleRule {
        id: element.text_of("ID")?.unwrap_or_default(),
        ..LifecycleRule::default()
    };
    rule.is_enabled = match element.value_of::<String>("Status")?.as_deref() {
        Some("Enabled") => true,
        Some("Disabled") => false,
        _ => return Err(malformed()),
    };

    match (element.text_of("Prefix")?, element.child("Filter")?) {
        (Some(_), Some(_)) => return Err(malformed()),
        (None, Some(filter)) => parse_filter(filter, &mut rule)?,
        (Some(prefix), None) => {
            rule.is_legacy = true;
            rule.prefix = Some(prefix);
        }
        // Require a filter, so that a rule whose filter was forgotten does not expire every object.
        (None, None) => {
            return Err(Code::MalformedXML.with(
                "A lifecycle rule needs a Filter. To apply it to the whole bucket, give an \
                 empty Filter.",
            ));
        }
    }

    if let Some(expiration) = element.child("Expiration")? {
        parse_expiration(expiration, &mut rule)?;
    }
    if let Some(noncurrent) = element.child("NoncurrentVersionExpiration")? {
        noncurrent.allow_only(&["NoncurrentDays", "NewerNoncurrentVersions"])?;
        rule.noncurrent_days = parse_count(noncurrent, "NoncurrentDays", DAYS_MAX)?;
        rule.noncurrent_kept =
            parse_count(noncurrent, "NewerNoncurrentVersions", NONCURRENT_KEPT_MAX)?;
        if !has_noncurrent_expiration(&rule) {
            return Err(malformed());
        }
    }
    if let Some(abort) = element.child("AbortIncompleteMultipartUpload")? {
        abort.allow_only(&["DaysAfterInitiation"])?;
        let days = parse_count(abort, "DaysAfterInitiation", DAYS_MAX)?;
        rule.abort_days = Some(days.ok_or_else(malformed)?);
    }

    for transition in element.all("Transition") {
        rule.transitions.push(parse_transition(transition)?);
    }
    for transition in element.all("NoncurrentVersionTransition") {
        rule.transitions
            .push(parse_noncurrent_transition(transition)?);
    }

    check(&rule)?;
    check_transitions(&rule)?;
    Ok(rule)
}

fn parse_expiration(expiration: &Element, rule: &mut LifecycleRule) -> S3Result<()> {
    expiration.allow_only(&["Days", "Date", "ExpiredObjectDeleteMarker"])?;
    if expiration.len() != 1 {
        return Err(Code::MalformedXML
            .with("Expiration needs exactly one of Days, Date and ExpiredObjectDeleteMarker."));
    }

    rule.days = parse_count(expiration, "Days", DAYS_MAX)?;
    rule.date_ms = parse_date(expiration)?;
    rule.removes_markers = expiration.value_of("ExpiredObjectDeleteMarker")?;
    Ok(())
}

fn parse_date(action: &Element) -> S3Result<Option<u64>> {
    let Some(text) = action.text_of("Date")? else {
        return Ok(None);
    };
    match parse_iso8601_ms(text.trim().as_bytes()) {
        Some(ms) if ms.is_multiple_of(DAY_MS) => Ok(Some(ms)),
        _ => Err(invalid("'Date' must be at midnight GMT")
            .field("ArgumentName", "Date")
            .field("ArgumentValue", text.trim())),
    }
}

fn parse_transition(transition: &Element) -> S3Result<TransitionAction> {
    transition.allow_only(&["Days", "Date", "StorageClass"])?;
    let action = TransitionAction {
        days: parse_in_range(transition, "Days", 0..=DAYS_MAX)?,
        date_ms: parse_date(transition)?,
        storage_class: parse_target(transition)?,
        ..TransitionAction::default()
    };
    if action.days.is_some() == action.date_ms.is_some() {
        return Err(Code::MalformedXML.with("Transition needs exactly one of Days and Date."));
    }
    Ok(action)
}

fn parse_noncurrent_transition(transition: &Element) -> S3Result<TransitionAction> {
    transition.allow_only(&["NoncurrentDays", "NewerNoncurrentVersions", "StorageClass"])?;
    let action = TransitionAction {
        is_for_noncurrent: true,
        days: parse_in_range(transition, "NoncurrentDays", 0..=DAYS_MAX)?,
        noncurrent_kept: parse_count(transition, "NewerNoncurrentVersions", NONCURRENT_KEPT_MAX)?,
        storage_class: parse_target(transition)?,
        date_ms: None,
    };
    if action.days.is_none() && action.noncurrent_kept.is_none() {
        return Err(malformed());
    }
    Ok(action)
}

/// Parses the storage class of a transition, and returns its name.
fn parse_target(transition: &Element) -> S3Result<String> {
    let name = transition.required("StorageClass")?.text()?;
    match StorageClass::named(name.trim().as_bytes()) {
        Some(class) if class.is_transition_target() => Ok(class.name().to_owned()),
        _ => {
            let targets = StorageClass::ALL
                .into_iter()
                .filter(|class| class.is_transition_target());
            let names: Vec<_> = targets.map(StorageClass::name).collect();
            let why = format!(
                "The StorageClass of a transition must be one of {}. Hamster has no remote tiers.",
                names.join(", ")
            );
            Err(Code::InvalidStorageClass
                .with(why)
                .field("StorageClassRequested", name))
        }
    }
}

/// Rejects a rule with duplicate transitions, or with a transition that could never take effect, as AWS does.
fn check_transitions(rule: &LifecycleRule) -> S3Result<()> {
    let mut seen = BTreeSet::new();
    for action in &rule.transitions {
        let class = &action.storage_class;
        if !seen.insert((action.is_for_noncurrent, class)) {
            return Err(Code::InvalidRequest.with(format!(
                "A rule has two transitions to {class}: each must have a different StorageClass."
            )));
        }

        // If the transition keeps fewer noncurrent versions than the expiration does, it can still move the versions in
        // between, whatever the days are.
        let expires_first = if action.is_for_noncurrent {
            action.noncurrent_kept >= rule.noncurrent_kept
                && is_no_later(rule.noncurrent_days, action.days)
        } else {
            is_no_later(rule.days, action.days) || is_no_later(rule.date_ms, action.date_ms)
        };
        if expires_first {
            return Err(invalid(format!(
                "A rule's expiration must be later than its transition to {class}."
            )));
        }
    }
    Ok(())
}

/// Whether both times are given, and the first is not after the second.
fn is_no_later<T: Ord>(first: Option<T>, second: Option<T>) -> bool {
    first
        .zip(second)
        .is_some_and(|(first, second)| first <= second)
}

fn parse_tag(tag: &Element) -> S3Result<Tag> {
    tag.allow_only(&["Key", "Value"])?;
    Ok(Tag {
        key: tag.text_of("Key")?.ok_or_else(malformed)?,
        value: tag.text_of("Value")?.unwrap_or_default(),
    })
}

fn parse_filter(filter: &Element, rule: &mut LifecycleRule) -> S3Result<()> {
    // Some clients write an empty Prefix beside the predicate.
    let has_empty_prefix = filter
        .text_of("Prefix")?
        .is_some_and(|prefix| prefix.is_empty());
    if filter.len() > 1 + usize::from(has_empty_prefix) {
        return Err(Code::MalformedXML
            .with("A Filter with several predicates must wrap them in an And element."));
    }

    if filter.child("And")?.is_some_and(|and| and.len() == 0) {
        return Err(Code::MalformedXML.with(
            "The And element must not be empty. To apply a rule to the whole bucket, give an \
             empty Filter.",
        ));
    }
    let predicates = filter
        .child("And")?
        .unwrap_or(filter)
        .allow_only(&PREDICATES)?;

    // The tags keep their order, because Terraform waits until it reads back exactly what it has sent.
    rule.tags = predicates
        .all("Tag")
        .map(parse_tag)
        .collect::<S3Result<_>>()?;
    let all = rule.tags.clone();
    tags::check(Tags { all }, OBJECT_TAGS_MAX)?;

    rule.prefix = predicates.text_of("Prefix")?;
    rule.larger_than = predicates.value_of("ObjectSizeGreaterThan")?;
    rule.smaller_than = predicates.value_of("ObjectSizeLessThan")?;
    Ok(())
}

fn has_expiration(rule: &LifecycleRule) -> bool {
    rule.days.is_some() || rule.date_ms.is_some() || rule.removes_markers.is_some()
}

fn has_noncurrent_expiration(rule: &LifecycleRule) -> bool {
    rule.noncurrent_days.is_some() || rule.noncurrent_kept.is_some()
}

/// Checks the limits of a rule, and that its parts fit together.
fn check(rule: &LifecycleRule) -> S3Result<()> {
    if rule.id.chars().count() > ID_CHARS_MAX || rule.key_prefix().len() > KEY_BYTES_MAX {
        return Err(invalid(format!(
            "A rule's ID must not exceed {ID_CHARS_MAX} characters, and its prefix must not \
             exceed {KEY_BYTES_MAX} bytes."
        )));
    }

    if let Some(larger) = rule.larger_than
        && let Some(smaller) = rule.smaller_than
        && larger >= smaller
    {
        return Err(invalid(
            "ObjectSizeGreaterThan must be less than ObjectSizeLessThan.",
        ));
    }

    let has_action = has_expiration(rule)
        || has_noncurrent_expiration(rule)
        || rule.abort_days.is_some()
        || !rule.transitions.is_empty();
    if !has_action {
        return Err(
            Code::InvalidRequest.with("At least one action needs to be specified in a rule")
        );
    }

    let filters_objects = !rule.tags.is_empty() || rule.larger_than.or(rule.smaller_than).is_some();
    if filters_objects && (rule.abort_days.is_some() || rule.removes_markers == Some(true)) {
        return Err(Code::InvalidRequest.with(
            "AbortIncompleteMultipartUpload and ExpiredObjectDeleteMarker cannot be \
             specified with tags or sizes.",
        ));
    }
    Ok(())
}

/// Appends `LifecycleConfiguration`.
pub fn write(rules: &[LifecycleRule], out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("LifecycleConfiguration");
    for rule in rules {
        xml.open("Rule");
        xml.text("ID", &rule.id);
        if rule.is_legacy {
            xml.text("Prefix", rule.key_prefix());
        } else {
            write_filter(rule, &mut xml);
        }
        let status = if rule.is_enabled {
            "Enabled"
        } else {
            "Disabled"
        };
        xml.text("Status", status);

        if has_expiration(rule) {
            xml.open("Expiration");
            xml.optional_number("Days", rule.days);
            if let Some(ms) = rule.date_ms {
                xml.time("Date", ms);
            }
            if let Some(removes_markers) = rule.removes_markers {
                xml.boolean("ExpiredObjectDeleteMarker", removes_markers);
            }
            xml.close("Expiration");
        }

        if has_noncurrent_expiration(rule) {
            xml.open("NoncurrentVersionExpiration");
            xml.optional_number("NoncurrentDays", rule.noncurrent_days);
            xml.optional_number("NewerNoncurrentVersions", rule.noncurrent_kept);
            xml.close("NoncurrentVersionExpiration");
        }

        if let Some(days) = rule.abort_days {
            xml.open("AbortIncompleteMultipartUpload");
            xml.number("DaysAfterInitiation", days.into());
            xml.close("AbortIncompleteMultipartUpload");
        }

        for action in &rule.transitions {
            write_transition(action, &mut xml);
        }
        xml.close("Rule");
    }
    xml.close("LifecycleConfiguration");
}

fn write_transition(action: &TransitionAction, xml: &mut Xml<'_>) {
    let (element, days) = if action.is_for_noncurrent {
        ("NoncurrentVersionTransition", "NoncurrentDays")
    } else {
        ("Transition", "Days")
    };

    xml.open(element);
    xml.optional_number(days, action.days);
    if let Some(ms) = action.date_ms {
        xml.time("Date", ms);
    }
    xml.optional_number("NewerNoncurrentVersions", action.noncurrent_kept);
    xml.text("StorageClass", &action.storage_class);
    xml.close(element);
}

fn write_filter(rule: &LifecycleRule, xml: &mut Xml<'_>) {
    let predicates = usize::from(rule.prefix.is_some())
        + rule.tags.len()
        + usize::from(rule.larger_than.is_some())
        + usize::from(rule.smaller_than.is_some());

    xml.open("Filter");
    if predicates > 1 {
        xml.open("And");
    }
    xml.optional("Prefix", rule.prefix.as_deref());
    for tag in &rule.tags {
        super::tags::write_tag(tag, xml);
    }
    xml.optional_number("ObjectSizeGreaterThan", rule.larger_than);
    xml.optional_number("ObjectSizeLessThan", rule.smaller_than);
    if predicates > 1 {
        xml.close("And");
    }
    xml.close("Filter");
}
