//! The rights of the users and service accounts that `mc admin` creates.

use std::collections::BTreeMap;

use raft::state::record::{KeyRecord, MinioAccount, MinioPolicies, SelfService};
use s3::iam::pattern::matches_wildcard;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::document::{Document, Effect, Statement, matches_in_any_case};
use super::rights::{Caller, Rights, denied_part_of_listing};
use super::{actions, resources};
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

const CREATE_ACCOUNT: &str = "admin:CreateServiceAccount";

/// For each operation on a user's own service accounts: MinIO's action, and whether [`CREATE_ACCOUNT`] also allows the
/// operation. In MinIO, every user can list and remove its own service accounts.
const SELF_SERVICE: [(SelfService, &str, bool); 4] = [
    (SelfService::List, "admin:ListServiceAccounts", true),
    (SelfService::Create, CREATE_ACCOUNT, true),
    (SelfService::Update, "admin:UpdateServiceAccount", false),
    (SelfService::Remove, "admin:RemoveServiceAccount", true),
];

/// Policies in MinIO's JSON, by name.
pub(crate) type Policies = BTreeMap<String, String>;

/// Returns the stored policies, and the built-in policies that no stored policy overrides.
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

/// Validates a policy, and returns it without white space; `None` if it is the document that MinIO writes in place of
/// no policy.
pub(crate) fn compact(text: &str) -> Result<Option<String>, String> {
    // Validate the original text, because converting it to the compact form drops duplicate names.
    let document = parse(text)?;
    if document.is_absent() {
        return Ok(None);
    }
    document.statements().try_for_each(check)?;
    document.statements().try_for_each(check_deny)?;

    let value: serde_json::Value = serde_json::from_str(text).map_err(|why| why.to_string())?;
    Ok(Some(value.to_string()))
}

/// Returns the number of conditions in a policy.
pub(crate) fn count_conditions(text: &str) -> Result<usize, String> {
    let document = parse(text)?;
    let operators = document.statements().flat_map(|it| it.condition.values());
    Ok(operators.map(BTreeMap::len).sum())
}

/// Rejects a statement that MinIO also rejects, or that would allow more than its author intends.
fn check(statement: &Statement) -> Result<(), String> {
    let actions = &statement.action.0;
    if actions.is_empty() && statement.not_action.0.is_empty() {
        return Err("a statement of the policy has no Action: add one".to_owned());
    }

    let has_resource = !statement.resource.0.is_empty() || !statement.not_resource.0.is_empty();
    if !has_resource && actions::all().any(|action| statement.covers(action)) {
        return Err("a statement of the policy has no Resource: add one".to_owned());
    }

    // A misspelt action in a Deny or a NotAction would silently restrict nothing.
    let restricting = match statement.effect {
        Effect::Allow => &statement.not_action.0,
        Effect::Deny => actions,
    };
    let is_unknown = |pattern: &&String| {
        if !is_of_other_service(pattern) {
            return !actions::all().any(|action| matches_wildcard(pattern, action));
        }
        // Hamster serves no KMS actions, so their spelling does not matter.
        !pattern.to_ascii_lowercase().starts_with("kms:")
            && !actions::of_other_services().any(|action| matches_in_any_case(pattern, &action))
    };
    match restricting.iter().find(is_unknown) {
        Some(pattern) => Err(format!(
            "the policy excludes the action {}, which is unknown or cannot be denied: check its spelling, or \
             leave it out",
            quoted(pattern)
        )),
        None => Ok(()),
    }
}

/// Refuses a Deny that would protect nothing.
fn check_deny(statement: &Statement) -> Result<(), String> {
    if let Some(action) = denied_part_of_listing(statement) {
        return Err(format!(
            "the policy denies {action}, which Hamster allows with s3:ListBucket: deny s3:ListBucket too"
        ));
    }

    let mut patterns = statement.action.0.iter();
    if statement.effect == Effect::Allow || patterns.any(|it| is_of_other_service(it)) {
        return Ok(());
    }

    let mut targets = Vec::new();
    for gate in actions::deniable() {
        let mut minio_actions = gate.minio_actions().iter().chain(&gate.also_denied_by);
        if minio_actions.any(|action| statement.covers(action)) {
            targets.push(gate.target);
        }
        let own_gate = gate.by_own_name().filter(|it| statement.names(it.action));
        targets.extend(own_gate.map(|it| it.target));
    }

    // Reject the Deny only if it certainly matches nothing. A resource that cannot be translated does not count,
    // because it widens the Deny. `targets` is empty if Hamster performs none of the denied actions, which is harmless.
    let matches_nothing = |target: &actions::Target| {
        let resources = resources::translate(statement, *target, Caller::User("user"));
        matches!(resources, Ok(None))
    };
    if !targets.is_empty() && targets.iter().all(matches_nothing) {
        return Err(
            "a Deny of the policy has no effect, because its actions apply to none of its resources: give \
             arn:aws:s3:::BUCKET for a bucket, and arn:aws:s3:::BUCKET/* for its objects"
                .to_owned(),
        );
    }
    Ok(())
}

fn is_of_other_service(pattern: &str) -> bool {
    let services = ["admin:", "kms:", "sts:"];
    let pattern = pattern.to_ascii_lowercase();
    services.iter().any(|service| pattern.starts_with(service))
}

fn parse(text: &str) -> Result<Document, String> {
    serde_json::from_str(text).map_err(|why| format!("cannot understand the policy: {why}"))
}

/// Gives an account's key the rights that the account would have in MinIO. `attached` has the names of its user's
/// policies. Returns the ways in which the rights differ from MinIO's, one sentence each.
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

    let mut allowed = Vec::new();
    if parent.is_none() && !rights.is_admin {
        allowed = self_service(&documents);
    }
    if rights.has_admin_actions && !rights.is_admin {
        let sentence = if allowed.is_empty() {
            "its admin: actions are left out"
        } else {
            "its admin: actions apply only to its own service accounts"
        };
        rights.differences.insert(sentence.to_owned());
    }

    if let Some(account) = &mut key.minio {
        account.self_service = allowed.into_iter().map(i32::from).collect();
    }
    Ok(Vec::from_iter(rights.differences))
}

/// Returns a hash of the documents from which [`grant`] derives a key's rights. The hash is stored, so this function
/// must not change.
pub(crate) fn sources_hash(key: &KeyRecord, attached: &[String], policies: &Policies) -> u64 {
    let limit = key.minio.as_ref().and_then(|it| it.limit.as_deref());
    let mut hasher = Sha256::new();
    hasher.update(limit.unwrap_or_default());
    for document in attached.iter().filter_map(|name| policies.get(name)) {
        hasher.update([0u8]);
        hasher.update(document);
    }

    let hash = hasher.finalize();
    u64::from_le_bytes(std::array::from_fn(|index| hash[index]))
}

/// Returns what a user with these policies may do with its own service accounts. Conditions are not evaluated: an Allow
/// with a condition is left out, and a Deny applies regardless of its condition.
fn self_service(documents: &[Document]) -> Vec<SelfService> {
    let statements = || documents.iter().flat_map(Document::statements);
    let is_allowed = |action: &str| {
        statements().any(|statement| {
            let mut patterns = statement.action.0.iter();
            statement.effect == Effect::Allow
                && statement.condition.is_empty()
                && statement.covers(action)
                && patterns.any(|it| it.starts_with("admin:") && matches_wildcard(it, action))
        })
    };
    let is_denied =
        |action: &str| statements().any(|it| it.effect == Effect::Deny && it.covers(action));

    let mut allowed = Vec::new();
    for (service, action, is_implied) in SELF_SERVICE {
        let is_granted = is_allowed(action) || (is_implied && is_allowed(CREATE_ACCOUNT));
        if is_granted && !is_denied(action) {
            allowed.push(service);
        }
    }
    allowed
}

/// Merges the statements of the attached policies into one policy.
pub(crate) fn join(attached: &[String], policies: &Policies) -> Result<String, String> {
    let mut statements = Vec::new();
    for (name, text) in policies.iter().filter(|(name, _)| attached.contains(name)) {
        let document: serde_json::Value = serde_json::from_str(text)
            .map_err(|why| format!("the stored policy {name} is damaged: {why}"))?;
        statements.extend(
            document["Statement"]
                .as_array()
                .into_iter()
                .flatten()
                .cloned(),
        );
    }
    Ok(json!({"Version": "2012-10-17", "Statement": statements}).to_string())
}
