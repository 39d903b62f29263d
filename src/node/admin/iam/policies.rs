//! Checks the inline policies of an IAM user, and joins them into the one policy that authorisation reads.

use std::collections::{BTreeMap, BTreeSet};

use s3::iam::policy::{Holder, POLICY_BYTES_MAX, Policy};
use serde_json::{Value, json};

use crate::cluster::{ErrorCode, RpcError, RpcResult};

/// The maximum length of a policy's name, in bytes.
const NAME_BYTES_MAX: usize = 128;

fn malformed(why: impl std::fmt::Display) -> RpcError {
    ErrorCode::InvalidPolicy.with(format!("The policy is not valid: {why}."))
}

/// Validates one new policy in isolation.
pub(super) fn check(name: &str, document: &str) -> RpcResult<()> {
    let is_valid_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_+=,.@-".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_valid_byte) {
        return Err(ErrorCode::InvalidRequest.with(format!(
            "The name of a policy must have 1 to {NAME_BYTES_MAX} letters, digits and +=,.@_-"
        )));
    }
    Policy::parse(document, Holder::Key).map_err(malformed)?;

    // The joined policy has the latest policy version, in which `${` begins a variable. The parser rejects `${` in an
    // older version, but misses it if it is written with JSON escapes. So parse the normalised text as well.
    let parsed: Value = serde_json::from_str(document).map_err(malformed)?;
    Policy::parse(&parsed.to_string(), Holder::Key).map_err(malformed)?;

    let mut ids = BTreeSet::new();
    let has_repeated_id = statements(&parsed)
        .iter()
        .filter_map(id_of)
        .any(|id| !ids.insert(id));
    if has_repeated_id {
        return Err(
            ErrorCode::InvalidPolicy.with("Statement IDs (SID) in a single policy must be unique.")
        );
    }
    Ok(())
}

/// Returns a policy with the statements of all documents; empty if there are none. The `Sid` of each statement begins
/// with the name of its document, so that the explanation of a decision leads to the document.
pub(super) fn join(documents: &BTreeMap<String, String>) -> RpcResult<String> {
    let mut joined = Vec::new();
    for (name, document) in documents {
        let parsed: Value = serde_json::from_str(document).map_err(|why| {
            ErrorCode::Internal.with(format!("the stored policy {name} is damaged: {why}"))
        })?;

        for statement in statements(&parsed) {
            let id = match id_of(statement) {
                Some(id) => format!("{name}: {id}"),
                None => name.clone(),
            };
            let mut statement = statement.as_object().cloned().unwrap_or_default();
            statement.insert("Sid".to_owned(), id.into());
            joined.push(statement);
        }
    }

    if joined.is_empty() {
        return Ok(String::new());
    }
    Ok(json!({"Version": "2012-10-17", "Statement": joined}).to_string())
}

/// Fails unless a user's policies together stay within the limits of a single policy. Each policy must already be
/// valid.
pub(super) fn check_total(
    user: &str,
    documents: &BTreeMap<String, String>,
    joined: &str,
) -> RpcResult<()> {
    let given_bytes: usize = documents
        .iter()
        .map(|(name, document)| name.len() + document.len())
        .sum();
    if given_bytes.max(joined.len()) > POLICY_BYTES_MAX {
        return Err(ErrorCode::LimitExceeded.with(format!(
            "Maximum policy size of {POLICY_BYTES_MAX} bytes exceeded for user {user}"
        )));
    }

    match Policy::parse(joined, Holder::Key) {
        Ok(_) => Ok(()),
        Err(why) => Err(ErrorCode::LimitExceeded.with(format!(
            "The policies of the user {user} cannot be combined: {why}."
        ))),
    }
}

/// Returns the statements of a valid policy. `Statement` may be a list or a single statement.
fn statements(policy: &Value) -> &[Value] {
    match &policy["Statement"] {
        Value::Array(list) => list,
        single => std::slice::from_ref(single),
    }
}

fn id_of(statement: &Value) -> Option<&str> {
    statement["Sid"].as_str().filter(|id| !id.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn statement(id: &str, effect: &str, resource: &str) -> Value {
        json!({"Sid": id, "Effect": effect, "Action": "s3:GetObject", "Resource": resource})
    }

    fn document(statements: &Value) -> String {
        json!({"Version": "2012-10-17", "Statement": statements}).to_string()
    }

    fn refusal(document: &str) -> Option<ErrorCode> {
        check("name", document).err().map(|error| error.code())
    }

    #[test]
    fn two_documents_may_share_a_statement_id_but_two_statements_of_one_may_not() {
        let allow = statement("Same", "Allow", "*");
        let deny = statement("Same", "Deny", "*");
        assert_eq!(
            refusal(&document(&json!([allow, deny]))),
            Some(ErrorCode::InvalidPolicy)
        );

        let documents = BTreeMap::from([
            ("a".to_owned(), document(&allow)),
            ("b".to_owned(), document(&json!([deny]))),
        ]);
        let expected = json!([
            statement("a: Same", "Allow", "*"),
            statement("b: Same", "Deny", "*")
        ]);
        assert_eq!(join(&documents).unwrap(), document(&expected));
    }

    #[test]
    fn an_escaped_variable_in_an_old_version_does_not_come_to_life() {
        let text = r#"{"Statement": {"Effect": "Deny", "Action": "s3:GetObject",
            "Resource": "arn:aws:s3:::bucket/\u0024{aws:username}"}}"#;
        assert_eq!(refusal(text), Some(ErrorCode::InvalidPolicy));
    }

    #[test]
    fn policies_that_are_each_within_the_limits_can_exceed_them_together() {
        let costly = format!("arn:aws:s3:::bucket/{}", "*a".repeat(100));
        let long = format!("arn:aws:s3:::bucket/{}", "a".repeat(900));
        for (resource, count) in [(costly, 3), (long, 24)] {
            let text = document(&statement("", "Allow", &resource));
            assert_eq!(refusal(&text), None);

            let documents =
                BTreeMap::from_iter((0..count).map(|number| (format!("p{number}"), text.clone())));
            let checked = check_total("user", &documents, &join(&documents).unwrap());
            assert_eq!(checked.unwrap_err().code(), ErrorCode::LimitExceeded);
        }
    }
}
