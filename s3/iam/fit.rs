//! Finds the statements of a new policy that can never take effect, because an action applies to
//! none of their resources or conditions. The most common mistake is a missing `/*`, after which a
//! Deny is stored and protects nothing.
//!
//! AWS rejects such a statement in a bucket policy, but accepts it in a user policy, and published user policies rely
//! on that. So in the policy of a key or a session, only an ineffective Deny is rejected. An ineffective Allow is
//! harmless, because it grants nothing.
//!
//! If a condition key does not apply to an action, a condition on that key either always holds, as `StringNotEquals`
//! does, or never holds. Only a condition that never holds makes a Deny ineffective.

use std::sync::LazyLock;

use super::PolicyError;
use super::action::{Action, ActionSet};
use super::condition::Condition;
use super::context::Key;
use super::json::{Json, Members};
use super::policy::{Holder, S3_ARN, Statement};
use crate::name::BucketName;

/// The actions for which a Deny is accepted even if its conditions can never hold, because published policies list them
/// next to other actions. Most belong to features that Hamster does not have, and `s3:RestoreObject` changes nothing,
/// so an ineffective Deny of them is harmless. The exceptions are `s3:ReplicateObject` and `s3:ReplicateDelete`, which
/// only an explicit Allow in an access key's policy can grant to a caller who is not an admin.
static UNCHECKED_DENIES: LazyLock<ActionSet> = LazyLock::new(|| {
    ActionSet::matching_any(&[
        "s3:Replicate*",
        "s3:*ForReplication",
        "s3:ObjectOwnerOverrideToBucketOwner",
        "s3:RestoreObject",
        "s3:UpdateObjectEncryption",
        "s3:*Annotation*",
        "s3:*Torrent",
    ])
});

/// The kind of resource on which an action is authorised (AWS, "Actions, resources, and condition
/// keys for Amazon S3").
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResourceKind {
    Service,
    Bucket,
    Object,
    Role,
}

impl ResourceKind {
    const ALL: [ResourceKind; 4] = [
        ResourceKind::Service,
        ResourceKind::Bucket,
        ResourceKind::Object,
        ResourceKind::Role,
    ];

    fn actions(self) -> ActionSet {
        static SETS: LazyLock<[ActionSet; 4]> = LazyLock::new(|| {
            ResourceKind::ALL
                .map(|kind| ActionSet::such_that(|action| ResourceKind::of(action) == kind))
        });
        SETS[self as usize]
    }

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
            name if name.contains("Object") && !name.contains("BucketObjectLock") => {
                ResourceKind::Object
            }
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
            ResourceKind::Service => {
                "it needs the resource * and works only in an access key's policy".to_owned()
            }
            ResourceKind::Bucket => format!("it needs a bucket, such as {S3_ARN}BUCKET"),
            ResourceKind::Object => format!("it needs objects, such as {S3_ARN}BUCKET/*"),
            ResourceKind::Role => {
                "it needs a role ARN and works only in an access key's policy".to_owned()
            }
        }
    }
}

/// Checks the statements of a policy that is otherwise valid. `parsed` holds the parsed statements of `json`.
///
/// # Errors
/// Fails if a statement can never take effect. The error identifies the statement, and the action or the condition key
/// that does not apply.
pub(super) fn check(
    json: &Json,
    parsed: &[Statement],
    holder: Holder<'_>,
) -> Result<(), PolicyError> {
    let mut members = json.object("the policy")?;
    let statements = members
        .remove("Statement")
        .ok_or_else(|| PolicyError::new("the policy has no Statement"))?
        .items("Statement")?;
    for (number, (statement, parsed)) in (1..).zip(statements.iter().zip(parsed)) {
        check_statement(statement.object("a statement")?, parsed, holder)
            .map_err(|error| error.in_statement(number))?;
    }
    Ok(())
}

/// An entry of `Action`.
struct ActionPattern<'a> {
    text: &'a str,
    /// The actions that the pattern matches and that apply to a resource of the statement.
    actions: ActionSet,
}

fn check_statement(
    mut members: Members<'_>,
    statement: &Statement,
    holder: Holder<'_>,
) -> Result<(), PolicyError> {
    if statement.allows && (holder == Holder::Key || statement.actions.is_empty()) {
        return Ok(());
    }

    let resources = members
        .remove("Resource")
        .map(|resources| resources.texts("Resource"))
        .transpose()?;
    let mut listed_resources = resources.iter().flatten();
    if let Some(resource) = listed_resources.find(|resource| names_an_impossible_bucket(resource)) {
        return Err(PolicyError::new(format!(
            "the resource \"{resource}\" can match no bucket, because bucket names contain only \
             lower-case letters, digits, dots and hyphens"
        )));
    }

    // NotAction and NotResource cover everything that they do not list, so a mistake in them widens the statement
    // instead of making it ineffective.
    let Some(texts) = members.remove("Action") else {
        return Ok(());
    };
    let mut applicable_actions = ActionSet::default();
    for kind in ResourceKind::ALL {
        let may_match = match &resources {
            Some(all) => all.iter().any(|resource| kind.may_match(resource, holder)),
            None => true,
        };
        if may_match {
            applicable_actions = applicable_actions | kind.actions();
        }
    }

    let mut patterns = Vec::new();
    for text in texts.texts("Action")? {
        let named_actions = ActionSet::matching(text);
        let actions = named_actions & applicable_actions;
        if actions.is_empty()
            && let Some(first) = named_actions.iter().next()
        {
            let advice = ResourceKind::of(first).advice();
            return Err(PolicyError::new(format!(
                "the action \"{text}\" does not apply to any resource in the statement: {advice}"
            )));
        }
        if !(actions & !*UNCHECKED_DENIES).is_empty() {
            patterns.push(ActionPattern { text, actions });
        }
    }

    match members.remove("Condition") {
        Some(block) if !statement.allows && !patterns.is_empty() => {
            check_conditions(&key_names(block)?, statement, &patterns)
        }
        _ => Ok(()),
    }
}

/// Whether the bucket part of a resource contains a character that is not allowed in bucket names. Text after a
/// wildcard or a variable is not checked, because it may match a key.
fn names_an_impossible_bucket(resource: &str) -> bool {
    let Some(path) = resource.strip_prefix(S3_ARN) else {
        return false;
    };
    let mut name = path.bytes().take_while(|byte| !b"/*?$".contains(byte));
    !name.all(BucketName::may_contain)
}

/// Returns the names of the keys of a `Condition`, in the order of its parsed conditions.
fn key_names(block: &Json) -> Result<Vec<&str>, PolicyError> {
    let mut names = Vec::new();
    for (operator, keys) in block.entries("Condition")? {
        for (name, _) in keys.entries(operator)? {
            names.push(name.as_str());
        }
    }
    Ok(names)
}

/// Checks that the conditions of a Deny can hold for its actions. `names` are the names of the conditions' keys.
fn check_conditions(
    names: &[&str],
    deny: &Statement,
    patterns: &[ActionPattern<'_>],
) -> Result<(), PolicyError> {
    // The actions for which all conditions so far can hold.
    let mut deniable = patterns
        .iter()
        .fold(ActionSet::default(), |all, pattern| all | pattern.actions);
    deniable = deniable & !*UNCHECKED_DENIES;
    // Like `deniable`, but counting only the conditions that select objects; see `selects_data`.
    let mut selectable = deniable;

    for (name, condition) in names.iter().zip(&deny.conditions) {
        let actions_with_key = condition.key.actions();
        if (deny.actions & actions_with_key).is_empty() {
            return Err(PolicyError::new(format!(
                "the condition key \"{name}\" does not apply to any action in the statement"
            )));
        }
        if holds_without_key(condition) {
            continue;
        }

        deniable = deniable & actions_with_key;
        if deniable.is_empty() {
            return Err(PolicyError::new(format!(
                "the condition key \"{name}\" applies only to actions that the statement's \
                 resources or other conditions exclude"
            )));
        }

        // Search the patterns only when the set shrinks, which happens a few times, and not for each condition.
        if selects_data(&condition.key) && (selectable & actions_with_key) != selectable {
            selectable = selectable & actions_with_key;
            if let Some(ineffective_pattern) = patterns
                .iter()
                .find(|pattern| (pattern.actions & selectable).is_empty())
            {
                return Err(PolicyError::new(format!(
                    "the condition key \"{name}\" does not apply to the action \"{}\", which \
                     would never be denied: remove that action, or deny it in a statement of \
                     its own",
                    ineffective_pattern.text
                )));
            }
        }
    }
    Ok(())
}

fn holds_without_key(condition: &Condition) -> bool {
    let is_allow_statement = false;
    condition.holds(&Vec::new(), is_allow_statement)
}

/// Whether a condition on the key appears to select objects. The policy's author then expects the
/// condition to apply to every listed action.
///
/// The other keys are options of a request. An action without that option cannot do what the Deny
/// forbids, and published policies list such actions too: `s3:GetObjectAcl` next to
/// `s3:PutObjectAcl`, with a condition on `s3:x-amz-acl`.
fn selects_data(key: &Key) -> bool {
    matches!(
        key,
        Key::ListParameter("prefix")
            | Key::VersionId
            | Key::ExistingTag(_)
            | Key::RequestTag(_)
            | Key::RequestTagKeys
            | Key::LockMode
            | Key::LockUntil
            | Key::LockDays
            | Key::LegalHold
    )
}
