//! The rights of the users and service accounts that `mc admin` creates.

use std::collections::BTreeMap;

use raft::state::record::{KeyRecord, MinioAccount, MinioPolicies};
use s3::iam::pattern::matches_wildcard;
use serde_json::json;

use super::actions;
use super::document::{Document, Effect, Statement};
use super::rights::{Caller, Rights};
use crate::text::quoted;

/// The built-in policy that allows everything.
pub(crate) const CONSOLE_ADMIN: &str = "consoleAdmin";

/// MinIO's built-in policies, with their actions.
const BUILT_IN: [(&str, &[&str]); 5] = [
    (CONSOLE_ADMIN, &["admin:*", "s3:*"]),
    ("diagnostics", &["admin:ServerInfo"]),
    ("readonly", &["s3:GetBucketLocation", "s3:GetObject"]),
    ("readwrite", &["s3:*"]),
    ("writeonly", &["s3:PutObject"]),
];

/// Policies in MinIO's JSON, by name.
pub(crate) type Policies = BTreeMap<String, String>;

/// Returns the stored policies, and the built-in ones that they do not replace.
pub(crate) fn with_built_in(stored: MinioPolicies) -> Policies {
    let mut policies = stored.documents;
    for (name, actions) in BUILT_IN {
        let statement =
            json!({"Effect": "Allow", "Action": actions, "Resource": ["arn:aws:s3:::*"]});
        let document = json!({"Version": "2012-10-17", "Statement": [statement]});
        policies
            .entry(name.to_owned())
            .or_insert(document.to_string());
    }
    policies
}

/// Validates a policy, and returns it without white space; `None` if it is the document that MinIO writes in place of no policy.
pub(crate) fn compact(text: &str) -> Result<Option<String>, String> {
    // The original text is validated, because the compact form has dropped repeated names.
    let document = parse(text)?;
    if document.is_absent() {
        return Ok(None);
    }
    document.statements().try_for_each(check)?;
    let value: serde_json::Value = serde_json::from_str(text).map_err(|why| why.to_string())?;
    Ok(Some(value.to_string()))
}

/// Refuses what MinIO refuses too, and what would otherwise allow more than its author means.
fn check(statement: &Statement) -> Result<(), String> {
    let actions = &statement.action.0;
    if actions.is_empty() && statement.not_action.0.is_empty() {
        return Err("a statement of the policy has no Action: add one".to_owned());
    }
    let has_resource = !statement.resource.0.is_empty() || !statement.not_resource.0.is_empty();
    if !has_resource && actions::all().any(|action| statement.covers(action)) {
        return Err("a statement of the policy has no Resource: add one".to_owned());
    }
    let restricting = match statement.effect {
        Effect::Allow => &statement.not_action.0,
        Effect::Deny => actions,
    };
    let is_unknown = |pattern: &&String| {
        let is_of_other_service = ["admin:", "kms:", "sts:"]
            .iter()
            .any(|service| pattern.starts_with(service));
        !is_of_other_service && !actions::all().any(|action| matches_wildcard(pattern, action))
    };
    match restricting.iter().find(is_unknown) {
        Some(pattern) => Err(format!(
            "the policy excludes the unknown action {}: check its spelling",
            quoted(pattern)
        )),
        None => Ok(()),
    }
}

fn parse(text: &str) -> Result<Document, String> {
    serde_json::from_str(text).map_err(|why| format!("cannot understand the policy: {why}"))
}

/// Gives the key of an account the rights that MinIO would. `attached` names the policies of its user. Returns the ways in which
/// the rights differ from MinIO's, one sentence each.
pub(crate) fn grant(
    key: &mut KeyRecord,
    attached: &[String],
    policies: &Policies,
) -> Result<Vec<String>, String> {
    let MinioAccount {
        parent,
        limit,
        user,
        ..
    } = key.minio.clone().unwrap_or_default();
    let user = Caller::User(parent.as_ref().unwrap_or(&user));
    let documents: Vec<Document> = attached
        .iter()
        .filter_map(|name| policies.get(name))
        .map(|text| parse(text))
        .collect::<Result<_, _>>()?;
    let mut rights = Rights::of(documents.iter().flat_map(Document::statements), user);
    if let Some(limit) = limit {
        rights = rights.intersect(Rights::of(parse(&limit)?.statements(), user));
    }
    if parent.is_some() {
        rights.deny_sessions();
    }
    key.is_admin = rights.is_admin;
    key.policy = if rights.is_admin {
        String::new()
    } else {
        rights.to_policy().unwrap_or_default()
    };
    if rights.has_admin_actions && !rights.is_admin {
        let sentence = "its admin: actions are left out";
        rights.differences.insert(sentence.to_owned());
    }
    Ok(Vec::from_iter(rights.differences))
}
