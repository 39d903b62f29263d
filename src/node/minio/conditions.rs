//! Translates the conditions of a statement.

use std::collections::BTreeMap;
use std::ops::Deref;

use s3::iam::action::Action;
use s3::iam::context::{CallerKey, Key};
use s3::iam::policy::{Holder, Policy};
use s3::iam::principal::Principal;
use serde_json::json;

use super::document::Statement;
use super::resources::expand_variables;
use super::rights::Caller;

/// The values by operator and key.
pub(super) type Conditions = BTreeMap<String, BTreeMap<String, Vec<String>>>;

/// The conditions of a statement, for one action.
#[derive(Default)]
pub(super) struct Translation {
    /// The conditions that depend on the request.
    pub(super) kept: Conditions,
    /// Descriptions of the conditions that cannot be translated.
    pub(super) unknown: Vec<String>,
}

/// A statement whose conditions have been examined for a caller. The examination is costly, so it is done once rather
/// than for each action.
pub(super) struct Examined<'a> {
    statement: &'a Statement,
    /// The operator, the key and the [`Fate`] of each condition. The fate is `None` if Hamster has no equivalent
    /// condition.
    conditions: Vec<(&'a String, &'a String, Option<Fate>)>,
}

/// What the translation does with one condition.
enum Fate {
    /// The condition does not depend on the request, and has this result.
    Decided(bool),
    Kept(Vec<String>),
    /// The condition is kept for the actions for which MinIO reads the object's tags.
    KeptWithTags(Vec<String>),
    /// The condition is kept for the actions whose requests have the key. For the other actions, its result is
    /// `holds_without`.
    KeptWithKey {
        key: Key,
        values: Vec<String>,
        holds_without: bool,
    },
}

impl<'a> Examined<'a> {
    pub(super) fn new(statement: &'a Statement, caller: Caller<'_>) -> Examined<'a> {
        let mut conditions = Vec::new();
        for (operator, keys) in &statement.condition {
            for (key, values) in keys {
                conditions.push((operator, key, fate(operator, key, &values.0, caller)));
            }
        }
        Examined {
            statement,
            conditions,
        }
    }

    /// Translates the conditions for an action; `None` if they never hold.
    pub(super) fn translate(&self, action: Action) -> Option<Translation> {
        let mut translation = Translation::default();
        for &(operator, name, ref fate) in &self.conditions {
            let values = match fate {
                Some(Fate::Kept(values)) => values,
                Some(Fate::KeptWithTags(values)) if reads_tags(action) => values,
                Some(Fate::KeptWithKey { key, values, .. }) if key.applies_to(action) => values,
                Some(
                    Fate::Decided(holds)
                    | Fate::KeptWithKey {
                        holds_without: holds,
                        ..
                    },
                ) => {
                    if *holds {
                        continue;
                    }
                    return None;
                }
                Some(Fate::KeptWithTags(_)) | None => {
                    let condition = format!("the condition {operator} on {name}");
                    translation.unknown.push(condition);
                    continue;
                }
            };

            let keys = translation.kept.entry(operator.clone()).or_default();
            keys.insert(name.clone(), values.clone());
        }
        Some(translation)
    }
}

impl Deref for Examined<'_> {
    type Target = Statement;

    fn deref(&self) -> &Statement {
        self.statement
    }
}

/// Decides what becomes of a condition; `None` if Hamster has no equivalent.
fn fate(operator: &str, name: &str, values: &[String], caller: Caller<'_>) -> Option<Fate> {
    // For these operators, MinIO negates the overall result, while AWS negates each comparison.
    let is_negated_otherwise = operator.contains("Not")
        && (operator.contains(':')
            || operator.starts_with("Numeric")
            || operator.starts_with("Date"));
    if is_negated_otherwise {
        return None;
    }

    let values: Vec<String> = values
        .iter()
        .map(|value| expand_variables(value, caller))
        .collect::<Option<_>>()?;
    let key = Key::parse(name).ok()?;

    // Use Hamster's own policy engine to find out whether it supports the condition, and to evaluate it for a given
    // value.
    let statement = json!({
        "Effect": "Allow",
        "Action": "s3:*",
        "Resource": "*",
        "Condition": {operator: {name: values}},
    });
    let text = json!({"Version": "2012-10-17", "Statement": statement}).to_string();
    let policy = Policy::parse(&text, Holder::Key).ok()?;
    let holds_for = |value: Option<&str>| {
        let context = Vec::from_iter(value.map(|value| (key.clone(), value.to_owned())));
        policy
            .evaluate(&Principal::Anonymous, Action::GET_OBJECT, "", &context)
            .is_some()
    };

    match &key {
        Key::Caller(CallerKey::Name | CallerKey::Id) => {
            Some(Fate::Decided(holds_for(Some(caller.name()))))
        }
        // MinIO gives a missing header the empty value.
        Key::Header("referer" | "user-agent") if holds_for(None) != holds_for(Some("")) => None,
        Key::Header("referer" | "user-agent" | "x-amz-content-sha256")
        | Key::CurrentTime
        | Key::EpochTime
        | Key::SecureTransport
        | Key::SourceIp
        | Key::AuthType
        | Key::SignatureVersion => Some(Fate::Kept(values)),
        Key::ExistingTag(_) => Some(Fate::KeptWithTags(values)),
        Key::ListParameter(_) | Key::ObjectHeader(_) | Key::RequestTag(_) | Key::RequestTagKeys => {
            Some(Fate::KeptWithKey {
                key: key.clone(),
                values,
                holds_without: holds_for(None),
            })
        }
        _ => None,
    }
}

/// Whether MinIO reads the object's tags before it decides. Otherwise it takes them from a header of the request.
fn reads_tags(action: Action) -> bool {
    [Action::GET_OBJECT, Action::GET_OBJECT_TAGGING]
        .into_iter()
        .any(|plain| action == plain || action == plain.of_version())
}
