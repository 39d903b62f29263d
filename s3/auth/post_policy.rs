//! The policy of an upload form, which limits what its holder may upload (AWS, "POST Policy").

use std::ops::RangeInclusive;

use crate::error::{Code, S3Error, S3Result};
use crate::http::form::Fields;
use crate::http::time::parse_iso8601_ms;
use crate::iam::PolicyError;
use crate::iam::json::Json;
use crate::request::checksum::base64_decode;

/// The form fields that are allowed without a condition in the policy.
const EXEMPT: [&str; 5] = [
    "awsaccesskeyid",
    "file",
    "policy",
    "signature",
    "x-amz-signature",
];

/// A parsed policy.
#[derive(Debug, PartialEq, Eq)]
pub struct PostPolicy {
    expires_ms: u64,
    conditions: Vec<Condition>,
    /// The allowed sizes of the file, in bytes.
    pub sizes: RangeInclusive<u64>,
}

#[derive(Debug, PartialEq, Eq)]
struct Condition {
    /// The name of the field, in lower case.
    field: String,
    value: String,
    is_prefix: bool,
}

fn denied(why: String) -> S3Error {
    Code::AccessDenied.with(format!("Invalid according to Policy: {why}"))
}

fn parse_size(text: &str) -> Result<u64, PolicyError> {
    text.parse()
        .map_err(|_| PolicyError::new(format!("\"{text}\" is not a size")))
}

/// Returns the longest prefix that all items of a comma-separated list have in common.
fn common_prefix(list: &str) -> &[u8] {
    let mut items = list.split(',').map(|item| item.trim_start().as_bytes());
    let mut prefix = items.next().unwrap_or_default();
    for item in items {
        let length = prefix.iter().zip(item).take_while(|(a, b)| a == b).count();
        prefix = &prefix[..length];
    }
    prefix
}

impl PostPolicy {
    /// Parses the `policy` field, which is base64.
    pub fn parse(field: &str) -> S3Result<PostPolicy> {
        PostPolicy::decode(field)
            .map_err(|why| Code::InvalidPolicyDocument.with(format!("Invalid Policy: {why}")))
    }

    fn decode(field: &str) -> Result<PostPolicy, PolicyError> {
        let encoded: Vec<u8> = field
            .bytes()
            .filter(|byte| !byte.is_ascii_whitespace())
            .collect();
        let text = base64_decode(&encoded)
            .and_then(|bytes| String::from_utf8(bytes).ok())
            .ok_or_else(|| PolicyError::new("it is not base64"))?;

        // AWS extends JSON with the escape `\$`.
        let text = text
            .split("\\\\")
            .map(|piece| piece.replace("\\$", "$"))
            .collect::<Vec<_>>()
            .join("\\\\");

        let json = Json::parse(text.as_bytes())?;
        let mut members = json.object("the policy")?;
        let expiration = members
            .remove("expiration")
            .ok_or_else(|| PolicyError::new("it has no expiration"))?
            .text("expiration")?;
        let expires_ms = parse_iso8601_ms(expiration.as_bytes())
            .ok_or_else(|| PolicyError::new("its expiration is not ISO 8601"))?;
        let Some(Json::List(conditions)) = members.remove("conditions") else {
            return Err(PolicyError::new("it has no list of conditions"));
        };

        let mut policy = PostPolicy {
            expires_ms,
            conditions: Vec::new(),
            sizes: 0..=u64::MAX,
        };
        for condition in conditions {
            policy.add(condition)?;
        }

        if let Some(name) = members.keys().next() {
            return Err(PolicyError::new(format!(
                "the element \"{name}\" is unknown"
            )));
        }
        Ok(policy)
    }

    /// Adds a condition: `{"field": "value"}`, or a list of an operator and two operands.
    fn add(&mut self, condition: &Json) -> Result<(), PolicyError> {
        let (field, value, is_prefix) = match condition {
            Json::Object(members) => {
                let [(field, value)] = &members[..] else {
                    return Err(PolicyError::new(
                        "a condition must have exactly one property",
                    ));
                };
                (field.as_str(), value.text("a condition's value")?, false)
            }
            list => {
                let parts = <[&str; 3]>::try_from(list.texts("a condition")?);
                let [operator, first, second] =
                    parts.map_err(|_| PolicyError::new("a condition must have three parts"))?;
                match (&operator.to_ascii_lowercase()[..], first.strip_prefix('$')) {
                    ("eq", Some(field)) => (field, second, false),
                    ("starts-with", Some(field)) => (field, second, true),
                    ("content-length-range", _) => {
                        let min = parse_size(first)?.max(*self.sizes.start());
                        let max = parse_size(second)?.min(*self.sizes.end());
                        self.sizes = min..=max;
                        return Ok(());
                    }
                    _ => {
                        return Err(PolicyError::new(format!(
                            "the condition [\"{operator}\", \"{first}\"] is not supported"
                        )));
                    }
                }
            }
        };

        self.conditions.push(Condition {
            field: field.to_ascii_lowercase(),
            value: value.to_owned(),
            is_prefix,
        });
        Ok(())
    }

    /// Checks that the policy has not expired, that the fields meet all conditions, and that each
    /// field has a condition. `fields` includes `bucket`.
    pub fn check(&self, fields: &Fields, now_ms: u64) -> S3Result<()> {
        if now_ms > self.expires_ms {
            return Err(denied("Policy expired.".to_owned()));
        }

        // A browser uses the last type of a list, so every item of the list must have the prefix.
        let type_prefix = common_prefix(fields.get("content-type").map_or("", String::as_str));
        for Condition {
            field,
            value,
            is_prefix,
        } in &self.conditions
        {
            let form_value = fields.get(field).map_or("", String::as_str);
            let holds = if !is_prefix {
                form_value == value
            } else if field == "content-type" {
                type_prefix.starts_with(value.as_bytes())
            } else {
                form_value.starts_with(value)
            };
            if !holds {
                let operator = if *is_prefix { "starts-with" } else { "eq" };
                return Err(denied(format!(
                    "Policy Condition failed: [\"{operator}\", \"${field}\", \"{value}\"]"
                )));
            }
        }

        for name in fields.keys() {
            let is_exempt = EXEMPT.contains(&name.as_str()) || name.starts_with("x-ignore-");
            let mut conditions = self.conditions.iter();
            if !is_exempt && !conditions.any(|condition| condition.field == *name) {
                return Err(denied(format!("Extra input fields: {name}")));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::checksum::base64_encode;

    fn policy(conditions: &str) -> S3Result<PostPolicy> {
        let text =
            format!(r#"{{"expiration": "1970-01-01T00:00:10Z", "conditions": [{conditions}]}}"#);
        PostPolicy::parse(&base64_encode(text.as_bytes()))
    }

    #[test]
    fn every_condition_must_hold_and_every_field_needs_one() {
        let policy = policy(
            r#"{"Bucket": "b"}, ["starts-with", "$key", "\$a/"], ["Starts-With", "$Content-Type", "image/"]"#,
        )
        .unwrap();
        let allows = |name: &str, value: &str, now_ms| {
            let fields = [
                ("bucket", "b"),
                ("key", "$a/1"),
                ("content-type", "image/png"),
                (name, value),
            ];
            policy
                .check(
                    &fields
                        .map(|(name, value)| (name.to_owned(), value.to_owned()))
                        .into(),
                    now_ms,
                )
                .is_ok()
        };
        assert!(allows("x-ignore-me", "", 10_000) && !allows("x-ignore-me", "", 10_001));
        for (name, value) in [
            ("bucket", "b2"),
            ("key", "$a"),
            ("content-type", "image/png, text/html"),
            ("acl", "private"),
        ] {
            assert!(!allows(name, value, 0), "{name}");
        }
    }

    #[test]
    fn size_ranges_intersect_and_unknown_conditions_are_refused() {
        assert_eq!(
            policy(r#"["content-length-range", 1, 9], ["content-length-range", "0", 5]"#)
                .unwrap()
                .sizes,
            1..=5
        );
        for condition in [
            "{}",
            r#"["content-length-range", -1, 0]"#,
            r#"["eq", "key", "a"]"#,
            r#"["in", "$key", "a"]"#,
            "[]",
        ] {
            assert_eq!(
                policy(condition).unwrap_err().code(),
                Code::InvalidPolicyDocument,
                "{condition}"
            );
        }
    }
}
