//! Finds the statements of a new policy that can never take effect, because an action applies to none of their resources or
//! conditions. The commonest slip is a missing `/*`, after which a Deny is stored and protects nothing.
//!
//! AWS refuses such a statement in the policy of a bucket, and accepts it in that of a user. Published policies for users rely on
//! this, so in the policy of a key or a session only a Deny is refused: an Allow without effect grants nothing.

use std::collections::BTreeMap;

use super::action::{Action, ActionSet};
use super::context::Key;
use super::json::Json;
use super::policy::{Holder, S3_ARN};

/// The kind of resource on which an action is authorised (AWS, "Actions, resources, and condition keys for Amazon S3").
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResourceKind {
    Service,
    Bucket,
    Object,
    Role,
}

impl ResourceKind {
    pub(super) fn of(action: Action) -> ResourceKind {
        match action.name() {
            "sts:AssumeRole" => ResourceKind::Role,
            "s3:ListAllMyBuckets"
            | "s3express:ListAllMyDirectoryBuckets"
            | "s3-object-lambda:WriteGetObjectResponse" => ResourceKind::Service,
            "s3:AbortMultipartUpload"
            | "s3:BypassGovernanceRetention"
            | "s3:ListMultipartUploadParts"
            | "s3:ReplicateDelete"
            | "s3:ReplicateTags" => ResourceKind::Object,
            name if name.contains("Object") && !name.contains("BucketObjectLock") => ResourceKind::Object,
            _ => ResourceKind::Bucket,
        }
    }

    /// Whether a valid `Resource` can match a resource of this kind.
    fn may_match(self, resource: &str, holder: Holder<'_>) -> bool {
        if holder != Holder::Key && matches!(self, ResourceKind::Service | ResourceKind::Role) {
            return false;
        }
        let Some(path) = resource.strip_prefix(S3_ARN) else {
            return resource == "*" || self == ResourceKind::Role;
        };
        match self {
            ResourceKind::Service => path.bytes().all(|byte| byte == b'*'),
            ResourceKind::Bucket => !path.contains('/'),
            ResourceKind::Object => {
                path.contains('*') || path.split_once('/').is_some_and(|(_, key)| !key.is_empty())
            }
            ResourceKind::Role => false,
        }
    }

    fn advice(self) -> String {
        match self {
            ResourceKind::Service => "it needs the resource *, in the policy of a key".to_owned(),
            ResourceKind::Bucket => format!("it needs a bucket, such as {S3_ARN}BUCKET"),
            ResourceKind::Object => format!("it needs objects, such as {S3_ARN}BUCKET/*"),
            ResourceKind::Role => "it needs a role, in the policy of a key".to_owned(),
        }
    }
}

/// Checks the statements of a policy that is otherwise valid.
///
/// # Errors
/// A sentence that names the statement, and the action or the condition key that does not fit.
pub(super) fn check(text: &str, holder: Holder<'_>) -> Result<(), String> {
    let mut members = Json::parse(text.as_bytes())?.object("the policy")?;
    let statements = members.remove("Statement").ok_or("the policy has no Statement")?.items("Statement")?;
    for (number, statement) in (1..).zip(statements) {
        check_statement(statement.object("a statement")?, holder)
            .map_err(|why| format!("statement {number}: {why}"))?;
    }
    Ok(())
}

fn check_statement(mut members: BTreeMap<String, Json>, holder: Holder<'_>) -> Result<(), String> {
    let denies = matches!(members.get("Effect"), Some(Json::Text(effect)) if effect == "Deny");
    if !denies && holder == Holder::Key {
        return Ok(());
    }
    // NotAction and NotResource cover everything that they do not name, so a slip in them widens the statement.
    let Some(patterns) = members.remove("Action") else { return Ok(()) };
    let resources = members.remove("Resource").map(|resources| resources.texts("Resource")).transpose()?;
    let mut kinds =
        vec![ResourceKind::Service, ResourceKind::Bucket, ResourceKind::Object, ResourceKind::Role];
    if let Some(resources) = &resources {
        kinds.retain(|kind| resources.iter().any(|resource| kind.may_match(resource, holder)));
    }
    let mut all = ActionSet::default();
    for pattern in patterns.texts("Action")? {
        let actions = ActionSet::matching(&pattern);
        if let Some(first) = actions.iter().next()
            && !actions.iter().any(|action| kinds.contains(&ResourceKind::of(action)))
        {
            let advice = ResourceKind::of(first).advice();
            return Err(format!(
                "the action {pattern:?} does not apply to any resource in the statement: {advice}"
            ));
        }
        all.0 |= actions.0;
    }
    match members.remove("Condition") {
        Some(conditions) if denies => check_conditions(conditions, all),
        _ => Ok(()),
    }
}

fn check_conditions(conditions: Json, actions: ActionSet) -> Result<(), String> {
    for (operator, keys) in conditions.object("Condition")? {
        for name in keys.object(&operator)?.keys() {
            let key = Key::parse(name)?;
            if !actions.iter().any(|action| may_have(action, &key)) {
                return Err(format!(
                    "the condition key {name:?} does not apply to any action in the statement"
                ));
            }
        }
    }
    Ok(())
}

/// Whether a request with this action can have a value for a condition key.
fn may_have(action: Action, key: &Key) -> bool {
    match key {
        Key::ListParameter(_) => action.name().starts_with("s3:List"),
        Key::ObjectHeader(_)
        | Key::RequestTag(_)
        | Key::RequestTagKeys
        | Key::LockMode
        | Key::LockUntil
        | Key::LockDays
        | Key::LegalHold => {
            action.name().starts_with("s3:Put")
                || matches!(action, Action::CREATE_BUCKET | Action::BYPASS_GOVERNANCE_RETENTION)
        }
        _ => true,
    }
}
