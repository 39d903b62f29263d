//! A policy as MinIO writes it.

use std::collections::BTreeMap;

use s3::iam::pattern::matches_wildcard;
use s3::iam::policy::S3_ARN;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::Rename;
use super::resources::expand_variables;
use super::rights::Caller;

/// The actions in the *canned* policies, which `mc anonymous set` writes.
const CANNED_ACTIONS: [&str; 8] = [
    "s3:AbortMultipartUpload",
    "s3:DeleteObject",
    "s3:GetBucketLocation",
    "s3:GetObject",
    "s3:ListBucket",
    "s3:ListBucketMultipartUploads",
    "s3:ListMultipartUploadParts",
    "s3:PutObject",
];

/// A policy. An unknown element is an error, because it might restrict the others.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "PascalCase")]
pub(super) struct Document {
    version: String,
    #[serde(alias = "ID")]
    id: String,
    statement: Option<Vec<Statement>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) enum Effect {
    Allow,
    Deny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub(super) struct Statement {
    #[serde(default, rename = "Sid")]
    _sid: String,
    pub(super) effect: Effect,
    principal: Option<Principal>,
    #[serde(default)]
    pub(super) action: Texts,
    #[serde(default)]
    pub(super) not_action: Texts,
    #[serde(default)]
    pub(super) resource: Texts,
    #[serde(default)]
    pub(super) not_resource: Texts,
    /// The values by operator and key.
    #[serde(default)]
    pub(super) condition: BTreeMap<String, BTreeMap<String, Texts>>,
    /// A resource that may match only one of the two names of a renamed bucket.
    #[serde(skip)]
    pub(super) ambiguous_resource: Option<String>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Principal {
    Aws {
        #[serde(rename = "AWS")]
        names: Texts,
    },
    Plain(Texts),
}

/// A value or a list of values. Numbers and booleans stand for their text.
#[derive(Default)]
pub(super) struct Texts(pub(super) Vec<String>);

impl<'de> Deserialize<'de> for Texts {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Texts, D::Error> {
        let values = match Value::deserialize(input)? {
            Value::Null => Vec::new(),
            Value::Array(values) => values,
            value => vec![value],
        };

        let mut texts = Vec::new();
        for value in values {
            texts.push(match value {
                Value::String(text) => text,
                Value::Bool(_) | Value::Number(_) => value.to_string(),
                _ => return Err(serde::de::Error::custom("expected a string")),
            });
        }

        // Sort the values, because MinIO writes a list in a different order each time.
        texts.sort();
        Ok(Texts(texts))
    }
}

impl Document {
    pub(super) fn statements(&self) -> impl Iterator<Item = &Statement> + Clone {
        self.statement.iter().flatten()
    }

    /// Rewrites the resources to use the buckets' names in Hamster.
    pub(super) fn rename_buckets(&mut self, renames: &[Rename], caller: Caller<'_>) {
        for statement in self.statement.iter_mut().flatten() {
            for arn in statement
                .resource
                .0
                .iter_mut()
                .chain(&mut statement.not_resource.0)
            {
                let expanded = expand_variables(arn, caller);
                match renamed(expanded.as_ref().unwrap_or(arn), renames) {
                    Some(new_arn) => *arn = new_arn,
                    None => statement.ambiguous_resource = Some(arn.clone()),
                }
            }
        }
    }

    /// Whether the policy of this bucket has only statements of the kind that `mc anonymous set` writes.
    pub(super) fn is_canned(&self, bucket: &str) -> bool {
        self.statements().next().is_some()
            && self
                .statements()
                .all(|statement| statement.is_canned(bucket))
    }

    /// Whether this is the document that MinIO writes in place of no policy.
    pub(super) fn is_absent(&self) -> bool {
        self.version.is_empty() && self.id.is_empty() && self.statement.is_none()
    }
}

impl Statement {
    /// Whether the statement applies to this MinIO action.
    pub(super) fn covers(&self, action: &str) -> bool {
        // Case is ignored only where doing so takes rights away. An S3 action in the wrong case is rejected as unknown.
        let is_named_in = |patterns: &Texts, restricts: bool| {
            let ignores_case = restricts && !action.starts_with("s3:");
            names(patterns, action)
                || (ignores_case && patterns.0.iter().any(|it| matches_in_any_case(it, action)))
        };

        let is_deny = self.effect == Effect::Deny;
        let is_named = self.action.0.is_empty() || is_named_in(&self.action, is_deny);
        is_named && !is_named_in(&self.not_action, !is_deny)
    }

    /// Whether the statement's `Action` matches an action. Unlike [`Statement::covers`], this is false for a statement
    /// with only a `NotAction`.
    pub(super) fn names(&self, action: &str) -> bool {
        !self.action.0.is_empty() && self.covers(action)
    }

    fn is_canned(&self, bucket: &str) -> bool {
        let is_in_bucket = |arn: &String| {
            let rest = arn
                .strip_prefix(S3_ARN)
                .and_then(|path| path.strip_prefix(bucket));
            rest.is_some_and(|rest| {
                (rest.is_empty() || rest.starts_with('/')) && !rest.contains(['?', '$'])
            })
        };

        let names_everyone =
            matches!(&self.principal, Some(Principal::Aws { names }) if names.0 == ["*"]);
        let mut conditions = self.condition.iter();

        self.effect == Effect::Allow
            && names_everyone
            && self.not_action.0.is_empty()
            && self.not_resource.0.is_empty()
            && self
                .action
                .0
                .iter()
                .all(|action| CANNED_ACTIONS.contains(&action.as_str()))
            && self.resource.0.iter().all(is_in_bucket)
            && conditions.all(|(operator, keys)| {
                matches!(operator.as_str(), "StringEquals" | "StringLike")
                    && keys.keys().eq(["s3:prefix"])
            })
    }

    /// Whether the statement of a bucket's policy applies to anonymous callers, whose name is empty.
    pub(super) fn names_anonymous(&self) -> bool {
        let Some(Principal::Aws { names } | Principal::Plain(names)) = &self.principal else {
            return false;
        };
        names.0.iter().any(|name| matches_wildcard(name, ""))
    }
}

pub(super) fn matches_in_any_case(pattern: &str, action: &str) -> bool {
    matches_wildcard(&pattern.to_ascii_lowercase(), &action.to_ascii_lowercase())
}

fn names(patterns: &Texts, action: &str) -> bool {
    // In MinIO, a statement for `s3:GetObjectVersion` also applies to `s3:GetObject`.
    patterns.0.iter().any(|pattern| {
        matches_wildcard(pattern, action)
            || (pattern == "s3:GetObjectVersion" && action == "s3:GetObject")
    })
}

/// Returns the resource that matches the same buckets by their new names; `None` if that is uncertain.
fn renamed(arn: &str, renames: &[Rename]) -> Option<String> {
    let pattern = arn.strip_prefix(S3_ARN).unwrap_or("*");
    let (bucket, rest) = pattern.split_at(pattern.find('/').unwrap_or(pattern.len()));
    if let Some(rename) = renames.iter().find(|rename| rename.old == bucket) {
        return Some(format!("{S3_ARN}{}{rest}", rename.new));
    }

    let may_match = |name: &str| match bucket.find(['*', '?', '$']) {
        Some(wildcard) => name.starts_with(&bucket[..wildcard]),
        None => name == bucket,
    };
    let is_affected = renames
        .iter()
        .any(|rename| may_match(&rename.old) || may_match(&rename.new));
    (bucket == "*" || !is_affected).then(|| arn.to_owned())
}
