//! Translates the conditions of a statement, for one action.

use std::collections::BTreeMap;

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
    /// Names the conditions that cannot be translated.
    pub(super) unknown: Vec<String>,
}

/// What becomes of one condition.
enum TranslatedCondition {
    Kept(Vec<String>),
    /// Whether it holds does not depend on the request.
    Decided(bool),
}

/// Translates the conditions of a statement; `None` if they never hold.
pub(super) fn translate(
    statement: &Statement,
    action: Action,
    caller: Caller<'_>,
) -> Option<Translation> {
    let mut translation = Translation::default();
    for (operator, keys) in &statement.condition {
        for (key, values) in keys {
            match fate(operator, key, &values.0, action, caller) {
                Some(TranslatedCondition::Decided(true)) => {}
                Some(TranslatedCondition::Decided(false)) => return None,
                Some(TranslatedCondition::Kept(values)) => {
                    let keys = translation.kept.entry(operator.clone()).or_default();
                    keys.insert(key.clone(), values);
                }
                None => translation
                    .unknown
                    .push(format!("the condition {operator} on {key}")),
            }
        }
    }
    Some(translation)
}

/// Returns `None` if Hamster has no condition that means the same.
fn fate(
    operator: &str,
    name: &str,
    values: &[String],
    action: Action,
    caller: Caller<'_>,
) -> Option<TranslatedCondition> {
    // MinIO negates the result of these operators, and AWS each comparison.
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
    let statement = json!({"Effect": "Allow", "Action": "s3:*", "Resource": "*", "Condition": {operator: {name: values}}});
    let text = json!({"Version": "2012-10-17", "Statement": statement}).to_string();
    let policy = Policy::parse(&text, Holder::Key).ok()?;
    let holds_for = |value: Option<&str>| {
        let context = Vec::from_iter(value.map(|value| (key.clone(), value.to_owned())));
        policy
            .evaluate(&Principal::Anonymous, action, "", &context)
            .is_some()
    };
    match &key {
        Key::Caller(CallerKey::Name | CallerKey::Id) => {
            Some(TranslatedCondition::Decided(holds_for(Some(caller.name()))))
        }
        // MinIO gives a missing header the empty value.
        Key::Header("referer" | "user-agent") if holds_for(None) != holds_for(Some("")) => None,
        Key::Header("referer" | "user-agent" | "x-amz-content-sha256")
        | Key::CurrentTime
        | Key::EpochTime
        | Key::SecureTransport
        | Key::SourceIp
        | Key::AuthType
        | Key::SignatureVersion => Some(TranslatedCondition::Kept(values)),
        Key::ExistingTag(_) => reads_tags(action).then_some(TranslatedCondition::Kept(values)),
        Key::ListParameter(_) | Key::ObjectHeader(_) | Key::RequestTag(_) | Key::RequestTagKeys => {
            if key.applies_to(action) {
                Some(TranslatedCondition::Kept(values))
            } else {
                Some(TranslatedCondition::Decided(holds_for(None)))
            }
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
