//! Generates valid policies that are expensive to parse or to evaluate. Each allows everything in
//! the end, so that the request also reaches its handler.

use crate::text::Random;

/// The sizes that the two kinds of policy may have, less some room for their frame.
pub const BUCKET_POLICY_BYTES: usize = 19_000;
pub const SESSION_POLICY_BYTES: usize = 1700;

/// A generated policy.
pub struct Policy {
    pub text: String,
    /// Whether it has patterns that need backtracking.
    pub has_wildcards: bool,
    /// Describes it in a finding.
    pub summary: String,
}

/// The holder of a policy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    Bucket,
    Session,
}

impl Holder {
    fn statement(self, effect: &str, rest: &str) -> String {
        let principal = if self == Holder::Bucket {
            r#""Principal":"*","#
        } else {
            ""
        };
        format!(r#"{{"Effect":"{effect}",{principal}{rest}}}"#)
    }

    fn policy(self, mut statements: Vec<String>) -> String {
        statements.push(self.statement("Allow", r#""Action":"s3:*","Resource":"*""#));
        format!(
            r#"{{"Version":"2012-10-17","Statement":[{}]}}"#,
            statements.join(",")
        )
    }

    /// Returns the policy that only allows everything.
    pub fn plain(self) -> Policy {
        Policy {
            text: self.policy(Vec::new()),
            has_wildcards: false,
            summary: "plain".to_owned(),
        }
    }

    /// Returns a short policy with the pattern that takes longest to compare with the condition key
    /// `key`.
    pub fn slowest_match(self, key: &str) -> Policy {
        let pattern = format!("*{}z", "?".repeat(250));
        let rest = format!(
            r#""Action":"s3:*","Resource":"*","Condition":{{"StringLike":{{"{key}":"{pattern}"}}}}"#
        );
        let text = self.policy(vec![self.statement("Allow", &rest)]);
        Policy {
            text,
            has_wildcards: true,
            summary: format!("slowest match on {key}"),
        }
    }

    /// Returns a policy of about `bytes` that examines the condition key `key` as often as it can.
    pub fn hostile(self, random: &mut Random, key: &str, bytes: usize) -> Policy {
        let (operator, value) = random.pick(&[
            ("StringEquals", "z"),
            ("StringEquals", "${aws:PrincipalArn,'z'}z"),
            ("StringEqualsIgnoreCase", "z"),
            ("ForAnyValue:StringLike", "z*"),
            ("NumericEquals", "7"),
            ("DateEquals", "7"),
            ("IpAddress", "::7"),
        ]);
        let everything = r#""Action":"s3:*","Resource":"*""#;
        let (kind, statements) = match random.below(6) {
            0..=2 => {
                let condition =
                    format!(r#"{everything},"Condition":{{"{operator}":{{"{key}":"{value}"}}}}"#);
                let statement = self.statement("Allow", &condition);
                (
                    "statements",
                    vec![statement.clone(); bytes / (statement.len() + 1)],
                )
            }
            3 => {
                let values = list(value, bytes);
                let condition =
                    format!(r#"{everything},"Condition":{{"{operator}":{{"{key}":{values}}}}}"#);
                ("values", vec![self.statement("Allow", &condition)])
            }
            4 => {
                let actions = list(random.pick(&["*", "*t", "s3:*e*e*", "s3:GetObject"]), bytes);
                (
                    "wildcard actions",
                    vec![self.statement("Allow", &format!(r#""Action":{actions},"Resource":"*""#))],
                )
            }
            _ => {
                let (part, count) = random.pick(&[
                    ("?", 120),
                    ("a?", 60),
                    ("*a", 60),
                    ("${aws:PrincipalArn,'a'}", 14),
                ]);
                let pattern = format!("*{}z", part.repeat(count));
                let by_resource =
                    format!(r#""Action":"s3:*","Resource":"arn:aws:s3:::bucket/{pattern}""#);
                let by_condition =
                    format!(r#"{everything},"Condition":{{"StringLike":{{"{key}":"{pattern}"}}}}"#);
                (
                    "wildcard patterns",
                    vec![
                        self.statement("Allow", &by_resource),
                        self.statement("Allow", &by_condition),
                    ],
                )
            }
        };
        Policy {
            text: self.policy(statements),
            has_wildcards: kind.starts_with("wildcard"),
            summary: format!("{kind}, {operator} on {key}"),
        }
    }
}

/// Returns a JSON list of about `bytes` that repeats one string.
fn list(item: &str, bytes: usize) -> String {
    let quoted = format!("\"{item}\"");
    format!(
        "[{}]",
        vec![quoted.as_str(); bytes / (quoted.len() + 1)].join(",")
    )
}
