//! Adapts another server's lifecycle rules, keeping the parts that Hamster supports.
//!
//! An unsupported action is dropped, and the rule's other actions are kept. A rule with any other unknown part is
//! dropped entirely, because without that part it could delete more than it does at the source.

use quick_xml::Reader;
use quick_xml::events::Event;
use raft::state::record::LifecycleRule;

use super::settings::Adapted;
use crate::copier::client::{Failure, Result};
use crate::copier::listing::ServerKind;

/// The actions that Hamster does not have, and the transitions, which refer to the other server's storage tiers.
/// Dropping them never makes a rule delete more.
const UNKNOWN_ACTIONS: [&str; 5] = [
    "AllVersionsExpiration",
    "DelMarkerExpiration",
    "ExpiredObjectAllVersions",
    "NoncurrentVersionTransition",
    "Transition",
];

/// A child of an XML element.
struct Child<'a> {
    name: String,
    /// The text between the child's start and end tags.
    content: &'a str,
}

impl Child<'_> {
    fn to_xml(&self) -> String {
        element(&self.name, self.content)
    }
}

fn element(name: &str, content: &str) -> String {
    format!("<{name}>{content}</{name}>")
}

fn children(xml: &str) -> Result<Vec<Child<'_>>> {
    let invalid = |error| Failure::Invalid(format!("cannot parse the lifecycle rules: {error}"));
    let mut reader = Reader::from_str(xml);
    reader.config_mut().expand_empty_elements = true;

    let mut children = Vec::new();
    loop {
        match reader.read_event().map_err(invalid)? {
            Event::Start(start) => {
                let span = reader.read_to_end(start.name()).map_err(invalid)?;
                children.push(Child {
                    name: start.local_name().as_ref().to_owned(),
                    content: xml
                        .get(span.start as usize..span.end as usize)
                        .unwrap_or_default(),
                });
            }
            Event::Eof => return Ok(children),
            _ => {}
        }
    }
}

/// Returns the rules of a `LifecycleConfiguration` that Hamster accepts.
pub(super) fn keep_known(configuration: &str, source: ServerKind) -> Result<Adapted> {
    let mut kept = String::new();
    let mut differences = Vec::new();
    let mut version_limits = VersionLimits::default();
    let roots = children(configuration)?;
    let mut rules = children(roots.first().map_or("", |root| root.content))?;
    rules.retain(|child| child.name == "Rule");

    for (number, rule) in (1..).zip(rules) {
        let mut parts = children(rule.content)?;
        let id = parts.iter().find(|part| part.name == "ID");
        let label = id.map_or(number.to_string(), |id| format!("\"{}\"", id.content));

        if source == ServerKind::Minio && !version_limits.applies_as_written(&parts)? {
            parts.retain(|part| part.name != "NoncurrentVersionExpiration");
            differences.push(format!(
                "its lifecycle rule {label} was carried over without its NoncurrentVersionExpiration, which could \
                 delete more than at MinIO: MinIO applies only the first rule with NewerNoncurrentVersions, and does \
                 not always apply a rule that filters by tag or size"
            ));
        }

        let mut left_out = Vec::new();
        let rule = without_unknown_actions(&parts, &mut left_out)?;
        match parse(&element("LifecycleConfiguration", &rule)).map(drop) {
            Ok(()) if left_out.is_empty() => kept += &rule,
            Ok(()) => {
                kept += &rule;
                differences.push(format!(
                    "its lifecycle rule {label} was carried over without {}, \
                     which Hamster does not have",
                    left_out.join(" and ")
                ));
            }
            Err(why) if left_out.is_empty() => differences.push(format!(
                "its lifecycle rule {label} was not carried over: {why}"
            )),
            Err(why) => differences.push(format!(
                "its lifecycle rule {label} was not carried over, \
                 because Hamster does not have {} ({why})",
                left_out.join(" or ")
            )),
        }
    }

    Ok(Adapted {
        document: (!kept.is_empty()).then(|| element("LifecycleConfiguration", &kept)),
        differences,
    })
}

/// The prefixes of the enabled rules seen so far that limit the number of noncurrent versions.
#[derive(Default)]
struct VersionLimits<'a>(Vec<&'a str>);

impl<'a> VersionLimits<'a> {
    /// Whether MinIO applies a rule's limit on noncurrent versions to all the objects that the rule's filter selects.
    /// True if the rule has no such limit. Call this for each rule, in order.
    fn applies_as_written(&mut self, rule: &[Child<'a>]) -> Result<bool> {
        let content_of = |name: &str| {
            rule.iter()
                .find(|part| part.name == name)
                .map_or("", |part| part.content)
        };
        let has_limit = content_of("NoncurrentVersionExpiration").contains("NoncurrentVersions>");
        if !has_limit || content_of("Status") != "Enabled" {
            return Ok(true);
        }

        let mut predicates = children(content_of("Filter"))?;
        if let Some(and) = predicates.iter().find(|predicate| predicate.name == "And") {
            predicates = children(and.content)?;
        }
        predicates.retain(|predicate| !predicate.content.is_empty());
        let filter_prefix = predicates
            .iter()
            .find(|predicate| predicate.name == "Prefix");
        let prefix = filter_prefix.map_or(content_of("Prefix"), |prefix| prefix.content);

        let overlaps = self
            .0
            .iter()
            .any(|earlier| earlier.starts_with(prefix) || prefix.starts_with(earlier));
        self.0.push(prefix);
        Ok(!overlaps
            && predicates
                .iter()
                .all(|predicate| predicate.name == "Prefix"))
    }
}

/// Whether two configurations have the same rules.
pub fn is_same(first: &str, second: &str) -> bool {
    let first = parse(first);
    first.is_ok() && first == parse(second)
}

/// Whether the configuration `current` has an enabled rule that deletes versions and is not in `original`. True if
/// `current` cannot be parsed.
pub(super) fn expires_more(current: &str, original: Option<&str>) -> bool {
    let Ok(rules) = parse(current) else {
        return true;
    };
    let original_rules = original.and_then(|xml| parse(xml).ok()).unwrap_or_default();

    rules.iter().any(|rule| {
        let deletes_versions = rule.days.is_some()
            || rule.date_ms.is_some()
            || rule.noncurrent_days.is_some()
            || rule.noncurrent_kept.is_some();
        rule.is_enabled
            && deletes_versions
            && !original_rules
                .iter()
                .any(|original| has_same_effect(rule, original))
    })
}

/// Whether two rules differ at most in their ids and the order of their tags. Hamster gives a random id to a rule
/// that has none.
fn has_same_effect(first: &LifecycleRule, second: &LifecycleRule) -> bool {
    let normalised = |rule: &LifecycleRule| {
        let mut rule = rule.clone();
        rule.id.clear();
        rule.tags.sort_by(|a, b| a.key.cmp(&b.key));
        rule
    };
    normalised(first) == normalised(second)
}

/// Returns the XML of a rule, and adds the names of the actions that it leaves out to `left_out`.
fn without_unknown_actions(parts: &[Child<'_>], left_out: &mut Vec<String>) -> Result<String> {
    let mut rule = String::new();
    for part in parts {
        if UNKNOWN_ACTIONS.contains(&part.name.as_str()) {
            left_out.push(part.name.clone());
        } else if part.name == "Expiration" {
            rule += &expiration(part.content, left_out)?;
        } else {
            rule += &part.to_xml();
        }
    }

    // In MinIO, a rule with neither a filter nor a prefix applies to the whole bucket.
    if !parts
        .iter()
        .any(|part| part.name == "Filter" || part.name == "Prefix")
    {
        rule += "<Filter/>";
    }
    Ok(element("Rule", &rule))
}

fn expiration(content: &str, left_out: &mut Vec<String>) -> Result<String> {
    let fields = children(content)?;
    let has_time = fields
        .iter()
        .any(|field| field.name == "Days" || field.name == "Date");

    let mut kept = String::new();
    for field in fields {
        if UNKNOWN_ACTIONS.contains(&field.name.as_str()) {
            if field.content != "false" {
                left_out.push(field.name);
            }
        // MinIO accepts `ExpiredObjectDeleteMarker` together with `Days` or `Date`, which already imply it.
        } else if !(has_time && field.name == "ExpiredObjectDeleteMarker") {
            kept += &field.to_xml();
        }
    }

    if kept.is_empty() {
        return Ok(kept);
    }
    Ok(element("Expiration", &kept))
}

/// Parses a configuration as Hamster's S3 server does.
fn parse(document: &str) -> Result<Vec<LifecycleRule>, String> {
    let parsed = engine::io::block_on(s3::xml::lifecycle::parse(document.as_bytes()));
    let parsed = parsed.map_err(|error| format!("cannot check it: {error}"))?;
    parsed.map_err(|error| error.message().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_action_is_left_out_and_an_unknown_filter_drops_its_rule() {
        let rule = |id: &str, rest: &str| {
            format!("<Rule><ID>{id}</ID><Status>Enabled</Status>{rest}</Rule>")
        };
        let expiry = "<Expiration><Days>9</Days></Expiration>";
        let transition = "<Transition><Days>1</Days></Transition>";
        let rules = [
            rule(
                "mixed",
                &format!("<Filter><Prefix>a&amp;b</Prefix></Filter>{transition}{expiry}"),
            ),
            rule("moves", &format!("<Filter/>{transition}")),
            rule(
                "filtered",
                &format!("<Filter><Unknown>1</Unknown></Filter>{expiry}"),
            ),
            rule(
                "all",
                "<Expiration><Days>9</Days><ExpiredObjectAllVersions>true</ExpiredObjectAllVersions></Expiration>",
            ),
            "<ExpiryUpdatedAt>2025-01-01T00:00:00Z</ExpiryUpdatedAt>".to_owned(),
        ];
        let known = keep_known(
            &element("LifecycleConfiguration", &rules.concat()),
            ServerKind::Minio,
        )
        .unwrap();
        let kept = [
            rule(
                "mixed",
                &format!("<Filter><Prefix>a&amp;b</Prefix></Filter>{expiry}"),
            ),
            rule("all", &format!("{expiry}<Filter/>")),
        ];
        assert_eq!(
            known.document,
            Some(element("LifecycleConfiguration", &kept.concat()))
        );
        assert_eq!(known.differences.len(), 4);
    }

    /// Regression: Hamster applied all these rules, and deleted versions that MinIO keeps.
    #[test]
    fn a_limit_of_versions_is_kept_only_where_minio_applies_it() {
        let mut rules = String::new();
        for (id, filter) in [
            ("first", "<Prefix>important/</Prefix>"),
            (
                "tagged",
                "<And><Prefix>t/</Prefix><Tag><Key>t</Key></Tag></And>",
            ),
            ("apart", "<Prefix>other/</Prefix>"),
            ("overlapping", ""),
        ] {
            rules += &format!(
                "<Rule><ID>{id}</ID><Status>Enabled</Status><Filter>{filter}</Filter><NoncurrentVersionExpiration>\
                 <NewerNoncurrentVersions>1</NewerNoncurrentVersions></NoncurrentVersionExpiration></Rule>"
            );
        }
        let kept_ids = |source| {
            let known = keep_known(&element("LifecycleConfiguration", &rules), source).unwrap();
            Vec::from_iter(
                parse(&known.document.unwrap())
                    .unwrap()
                    .into_iter()
                    .map(|rule| rule.id),
            )
        };
        assert_eq!(kept_ids(ServerKind::Minio), ["first", "apart"]);
        assert_eq!(kept_ids(ServerKind::Hamster).len(), 4);
    }
}
