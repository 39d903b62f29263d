//! Parses and writes `NotificationConfiguration` (AWS, "PutBucketNotificationConfiguration").

use std::collections::BTreeSet;

use raft::state::record::{NotificationRule, RuleElement, is_valid_target_name};

use super::parse::malformed;
use super::tree::Element;
use super::write::Xml;
use crate::error::{Code, S3Error, S3Result};
use crate::events::{self, Affix};
use crate::iam::ACCOUNT_ID;

const DOCUMENT_BYTES_MAX: usize = 64 << 10;
/// AWS's limits.
const RULES_MAX: usize = 100;
const ID_BYTES_MAX: usize = 255;
const FILTER_BYTES_MAX: usize = 1024;

/// The element of each kind of rule, and its child that has the target's ARN.
const ELEMENTS: [(RuleElement, &str, &str); 3] = [
    (RuleElement::Topic, "TopicConfiguration", "Topic"),
    (RuleElement::Queue, "QueueConfiguration", "Queue"),
    (
        RuleElement::Function,
        "CloudFunctionConfiguration",
        "CloudFunction",
    ),
];

/// The families of events that are never sent. Hamster has no remote tiers and does not log reads, but `mc event add`
/// asks for reads by default. So a rule may list these events, provided that it also lists an event that is sent.
const SILENT_FAMILIES: [&str; 5] = [
    "s3:IntelligentTiering",
    "s3:ObjectAccessed",
    "s3:ObjectRestore",
    "s3:ObjectTransition",
    "s3:ReducedRedundancyLostObject",
];

/// Returns the ARN by which notification rules refer to a target.
pub fn target_arn(region: &str, name: &str) -> String {
    format!("arn:aws:sqs:{region}:{ACCOUNT_ID}:{name}")
}

/// Parses and validates `NotificationConfiguration`. The ids of the rules may be empty.
pub async fn parse(document: &[u8]) -> S3Result<Vec<NotificationRule>> {
    let root = Element::parse(document, "NotificationConfiguration", DOCUMENT_BYTES_MAX).await?;
    if root.child("EventBridgeConfiguration")?.is_some() {
        return Err(Code::NotImplemented
            .with("Hamster does not implement EventBridge. Use a webhook or Kafka."));
    }
    if root.allow_only(&ELEMENTS.map(|(_, name, _)| name))?.len() > RULES_MAX {
        return Err(invalid(format!(
            "A notification configuration may have at most {RULES_MAX} rules."
        )));
    }

    let mut rules = Vec::new();
    let mut ids = BTreeSet::new();
    for (element, name, arn_name) in ELEMENTS {
        for rule in root.all(name) {
            let rule = parse_rule(rule, element, arn_name)?;
            if !rule.id.is_empty() && !ids.insert(rule.id.clone()) {
                return Err(invalid(format!("Two rules have the Id \"{}\".", rule.id)));
            }
            rules.push(rule);
        }
    }
    Ok(rules)
}

fn invalid(message: String) -> S3Error {
    Code::InvalidArgument.with(message)
}

fn parse_rule(rule: &Element, element: RuleElement, arn_name: &str) -> S3Result<NotificationRule> {
    rule.allow_only(&["Id", arn_name, "Event", "Filter"])?;
    let id = rule.text_of("Id")?.unwrap_or_default();
    if id.len() > ID_BYTES_MAX {
        return Err(invalid(format!(
            "The Id of a rule may have at most {ID_BYTES_MAX} bytes."
        )));
    }
    let arn = rule.required(arn_name)?.text()?.trim().to_owned();

    let mut names = Vec::new();
    let mut kinds = 0;
    for event in rule.all("Event") {
        let name = event.text()?.trim().to_owned();
        kinds |= kinds_of(&name)?;
        names.push(name);
    }
    if kinds == 0 {
        return Err(invalid(
            "A rule must name an event that Hamster sends, such as s3:ObjectCreated:*. Reads cause \
             no events.".to_owned(),
        ));
    }

    let (prefix, suffix) = parse_filter(rule)?;
    Ok(NotificationRule {
        id,
        target: target_of(&arn)?.to_owned(),
        kinds,
        prefix_readings: Affix::Prefix.readings(&prefix)?,
        suffix_readings: Affix::Suffix.readings(&suffix)?,
        prefix,
        suffix,
        arn,
        events: names,
        element: element.into(),
        consumer: 0,
    })
}

/// Returns the kinds of event that an `Event` selects, as a bit set. MinIO's exact names for changes of tags and locks
/// are accepted too.
fn kinds_of(name: &str) -> S3Result<u32> {
    let mut kinds = events::select(name, events::name);
    if kinds == 0 {
        kinds = events::select(name, events::watched_name);
    }

    let is_silent = SILENT_FAMILIES
        .iter()
        .any(|family| name.starts_with(family));
    if kinds == 0 && !is_silent {
        return Err(Code::InvalidArgument
            .with("The event is not supported for notifications.")
            .field("ArgumentName", "Event")
            .field("ArgumentValue", name));
    }
    Ok(kinds)
}

/// Returns the name of the target in an ARN. The name is the ARN's last part, or the second to last in MinIO's form.
fn target_of(arn: &str) -> S3Result<&str> {
    let parts: Vec<&str> = arn.splitn(8, ':').collect();
    let name = match parts[..] {
        ["arn", "minio", "sqs", _, name, _]
        | ["arn", _, "sqs" | "sns", _, _, name]
        | ["arn", _, "lambda", _, _, "function", name] => name,
        _ => "",
    };

    if !is_valid_target_name(name) {
        return Err(Code::InvalidArgument
            .with("The ARN does not name a target. `hamster target list --json` shows the ARNs.")
            .field("ArgumentValue", arn));
    }
    Ok(name)
}

/// Returns a rule's prefix and suffix.
fn parse_filter(rule: &Element) -> S3Result<(String, String)> {
    let mut prefix = None;
    let mut suffix = None;
    if let Some(filter) = rule.child("Filter")?
        && let Some(key) = filter.allow_only(&["S3Key"])?.child("S3Key")?
    {
        for part in key.allow_only(&["FilterRule"])?.all("FilterRule") {
            part.allow_only(&["Name", "Value"])?;
            let name = part.required("Name")?.text()?;
            let slot = match name.trim().to_ascii_lowercase().as_str() {
                "prefix" => &mut prefix,
                "suffix" => &mut suffix,
                _ => {
                    return Err(Code::InvalidArgument
                        .with("filter rule name must be either prefix or suffix")
                        .field("ArgumentName", "FilterRule.Name")
                        .field("ArgumentValue", name));
                }
            };

            let value = part.text_of("Value")?.unwrap_or_default();
            if value.len() > FILTER_BYTES_MAX {
                return Err(malformed());
            }
            if slot.replace(value).is_some() {
                return Err(invalid(format!(
                    "A filter may have only one rule for the {name}."
                )));
            }
        }
    }

    Ok((prefix.unwrap_or_default(), suffix.unwrap_or_default()))
}

/// Appends `NotificationConfiguration`.
pub fn write(rules: &[NotificationRule], out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("NotificationConfiguration");
    for (element, name, arn_name) in ELEMENTS {
        for rule in rules.iter().filter(|rule| rule.element() == element) {
            xml.open(name);
            xml.text("Id", &rule.id);
            xml.text(arn_name, &rule.arn);
            for event in &rule.events {
                xml.text("Event", event);
            }
            write_filter(rule, &mut xml);
            xml.close(name);
        }
    }
    xml.close("NotificationConfiguration");
}

fn write_filter(rule: &NotificationRule, xml: &mut Xml<'_>) {
    if rule.prefix.is_empty() && rule.suffix.is_empty() {
        return;
    }

    xml.open("Filter");
    xml.open("S3Key");
    for (name, value) in [("prefix", &rule.prefix), ("suffix", &rule.suffix)] {
        if !value.is_empty() {
            xml.open("FilterRule");
            xml.text("Name", name);
            xml.text("Value", value);
            xml.close("FilterRule");
        }
    }
    xml.close("S3Key");
    xml.close("Filter");
}
