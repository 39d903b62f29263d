//! Parses and evaluates policies in AWS's JSON (AWS, "IAM JSON policy reference").
//!
//! The parser rejects every element, action, operator and key that evaluation does not understand, unless ignoring it
//! can only reduce what the policy grants. Evaluation allocates only where a condition asks for a value that must be
//! formatted.

use std::fmt;
use std::rc::Rc;

use raft::state::generation::IAM_GENERATION;

use super::action::{Action, ActionSet};
use super::condition::{self, Condition};
use super::context::{Context, Key};
use super::json::{Json, Members};
use super::pattern::{Pattern, Variables, matches_wildcard};
use super::principal::{Principal, ROOT_NAME};
use super::{ACCOUNT_ID, OWNER_ID, PolicyError};

/// The maximum size of a policy, in bytes.
pub const POLICY_BYTES_MAX: usize = 20 << 10;
/// The maximum [`Pattern::cost`] of a policy. It keeps one evaluation below a few milliseconds.
const COST_MAX: usize = 256;
/// The start of the ARN of every bucket and object.
pub const S3_ARN: &str = "arn:aws:s3:::";

/// The owner of a policy: the thing to which it is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder<'a> {
    /// An access key or a session. Its statements name no principal.
    Key,
    /// The bucket with this name. Its statements name principals, and resources in the bucket.
    Bucket(&'a str),
}

/// Which of the policies that apply to a request a statement comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicySource {
    /// The policy document of the caller's key.
    Key,
    /// The policy that the key's `--read` and `--write` stand for.
    KeyShorthand,
    /// The policy of the caller's session.
    Session,
    /// The policy of the bucket.
    Bucket,
}

impl fmt::Display for PolicySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            PolicySource::Key => "the key's policy",
            PolicySource::KeyShorthand => "the key's --read and --write",
            PolicySource::Session => "the session's policy",
            PolicySource::Bucket => "the bucket's policy",
        })
    }
}

impl fmt::Display for Holder<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Holder::Key => f.write_str("a key or a session"),
            Holder::Bucket(name) => write!(f, "bucket {name}"),
        }
    }
}

/// A parsed policy.
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    pub(super) statements: Vec<Statement>,
}

/// A statement of a policy.
#[derive(Clone, Debug, PartialEq)]
pub struct Statement {
    /// Identifies the statement in explanations: its number from 1, and its `Sid`.
    pub label: Rc<str>,
    /// True for Allow, false for Deny.
    pub allows: bool,
    /// `None` in the policy of a key.
    principals: Option<NegatableList<Grantee>>,
    pub(super) actions: ActionSet,
    resources: NegatableList<Pattern>,
    pub(super) conditions: Vec<Condition>,
    /// The first action or resource in the statement that Hamster does not have, and therefore ignores.
    pub(super) ignored: Option<Box<str>>,
}

/// The values of an element, or of its `Not` form.
#[derive(Clone, Debug, PartialEq)]
struct NegatableList<T> {
    items: Vec<T>,
    is_negated: bool,
}

impl<T> NegatableList<T> {
    fn matches(&self, matches: impl Fn(&T) -> bool) -> bool {
        self.items.iter().any(matches) != self.is_negated
    }
}

#[derive(Clone, Debug, PartialEq)]
enum Grantee {
    Everyone,
    Account,
    Key {
        name: String,
        /// Whether the key's ARN was written with a path, as that of an IAM user may be.
        has_path: bool,
    },
}

impl Policy {
    /// Parses a new policy.
    ///
    /// # Errors
    /// Fails if an element is not understood or can never take effect. The error identifies the statement and the
    /// element.
    pub fn parse(text: &str, holder: Holder<'_>) -> Result<Policy, PolicyError> {
        let json = parse_json(text)?;
        let policy = Policy::read(text, &json, holder)?;

        for (number, statement) in (1..).zip(&policy.statements) {
            if statement.effective_actions(holder) != statement.actions {
                return Err(PolicyError::new(
                    "a bucket's policy cannot allow s3:ReplicateObject or s3:ReplicateDelete: an \
                     administrator grants them in the policy of a key",
                )
                .in_statement(number));
            }
        }

        super::fit::check(&json, &policy.statements, holder)?;
        Ok(policy)
    }

    /// Builds a policy from its `text` and the `json` parsed from it. Ineffective statements are accepted here, because
    /// earlier versions may have stored them.
    fn read(text: &str, json: &Json, holder: Holder<'_>) -> Result<Policy, PolicyError> {
        let mut members = json.object("the policy")?;
        let variables = match take_text(&mut members, "Version")? {
            Some("2012-10-17") => Variables::Expanded,
            None | Some("2008-10-17") if !text.contains("${") => Variables::Literal,
            None | Some("2008-10-17") => {
                return Err(PolicyError::new(
                    "variables need \"Version\": \"2012-10-17\"",
                ));
            }
            Some(other) => {
                return Err(PolicyError::new(format!(
                    "the Version \"{other}\" is unknown: use 2012-10-17"
                )));
            }
        };
        // The Id has no effect, but must be a string.
        take_text(&mut members, "Id")?;

        let statements = members
            .remove("Statement")
            .ok_or_else(|| PolicyError::new("the policy has no Statement"))?
            .items("Statement")?;
        refuse_unknown_members(&members)?;

        let mut parsed = Vec::new();
        for (number, json) in (1..).zip(statements) {
            let statement = Statement::parse(number, json, holder, variables);
            parsed.push(statement.map_err(|error| error.in_statement(number))?);
        }

        if parsed.iter().map(Statement::cost).sum::<usize>() > COST_MAX {
            return Err(PolicyError::new(format!(
                "the patterns are too complex (over {COST_MAX} parts after a wildcard): use * \
                 only at the end of a pattern"
            )));
        }
        Ok(Policy { statements: parsed })
    }

    /// Parses a stored policy. A policy that this version does not understand denies everything.
    pub fn stored(text: &str, holder: Holder<'_>) -> Policy {
        match parse_json(text).and_then(|json| Policy::read(text, &json, holder)) {
            Ok(mut policy) => {
                for statement in &mut policy.statements {
                    statement.actions = statement.effective_actions(holder);
                }
                policy
            }
            Err(why) => {
                tracing::error!(
                    %holder,
                    "cannot parse a stored policy, so it denies everything until you replace it: \
                     {why}"
                );
                Policy {
                    statements: vec![Statement::deny_all()],
                }
            }
        }
    }

    /// Returns the statement that decides a request on the ARN `resource`: the first that denies
    /// it, or else the first that allows it.
    pub fn evaluate(
        &self,
        principal: &Principal,
        action: Action,
        resource: &str,
        context: &dyn Context,
    ) -> Option<&Statement> {
        let mut first_allow = None;
        for statement in &self.statements {
            // After the first Allow, only a Deny can change the result.
            if statement.allows && first_allow.is_some() {
                continue;
            }
            if !statement.applies(principal, action, resource, context) {
                continue;
            }
            if !statement.allows {
                return Some(statement);
            }
            first_allow = Some(statement);
        }
        first_allow
    }

    /// Whether a statement allows the action on some resource, under some condition.
    pub fn may_allow(&self, principal: &Principal, action: Action) -> bool {
        self.statements.iter().any(|statement| {
            statement.allows && statement.covers_caller_and_action(principal, action)
        })
    }

    /// Whether a statement allows reading, writing or deleting objects of `bucket`, under some condition. Only
    /// resources that spell out the bucket's name without a wildcard count.
    pub fn names_objects_of(&self, bucket: &str) -> bool {
        const ACTIONS: [Action; 3] = [
            Action::GET_OBJECT,
            Action::PUT_OBJECT,
            Action::DELETE_OBJECT,
        ];
        let is_in_bucket = |pattern: &Pattern| {
            let path = pattern.literal_start().strip_prefix(S3_ARN);
            path.and_then(|path| path.strip_prefix(bucket))
                .is_some_and(|key| key.starts_with('/'))
        };

        self.statements.iter().any(|statement| {
            statement.allows
                && ACTIONS
                    .iter()
                    .any(|action| statement.actions.contains(*action))
                && !statement.resources.is_negated
                && statement.resources.items.iter().any(is_in_bucket)
        })
    }

    /// Whether the policy grants anything to everyone, as AWS's public access block defines that.
    pub fn is_public(&self) -> bool {
        self.statements.iter().any(Statement::is_public)
    }

    /// Whether a statement allows anonymous callers something, under any condition.
    pub fn allows_everyone(&self) -> bool {
        self.statements.iter().any(Statement::allows_everyone)
    }

    /// Checks that all nodes of a cluster of this generation would enforce the policy.
    ///
    /// # Errors
    /// Fails if a principal has a path and the generation predates paths, because earlier versions treat the path as
    /// part of the name.
    pub fn check_generation(&self, generation: u32) -> Result<(), PolicyError> {
        let has_path = |grantee| matches!(grantee, &Grantee::Key { has_path: true, .. });
        if generation < IAM_GENERATION && self.grantees().any(has_path) {
            return Err(PolicyError::new(
                "a principal cannot have a path before all nodes are upgraded: write user/NAME",
            ));
        }
        Ok(())
    }

    fn grantees(&self) -> impl Iterator<Item = &Grantee> {
        self.statements
            .iter()
            .flat_map(|statement| &statement.principals)
            .flat_map(|principals| &principals.items)
    }

    /// The names of the keys that the policy lists as principals.
    pub fn key_names(&self) -> impl Iterator<Item = &str> {
        self.grantees().filter_map(|grantee| match grantee {
            Grantee::Key { name, .. } => Some(name.as_str()),
            Grantee::Everyone | Grantee::Account => None,
        })
    }
}

fn parse_json(text: &str) -> Result<Json, PolicyError> {
    if text.len() > POLICY_BYTES_MAX {
        return Err(PolicyError::new(format!(
            "the policy has {} bytes, but the limit is {POLICY_BYTES_MAX}",
            text.len()
        )));
    }
    Json::parse(text.as_bytes())
}

/// Fails if an object has a member that the parser has not removed.
fn refuse_unknown_members(members: &Members<'_>) -> Result<(), PolicyError> {
    match members.keys().next() {
        Some(name) => Err(PolicyError::new(format!(
            "the element \"{name}\" is not allowed here"
        ))),
        None => Ok(()),
    }
}

/// Removes the element `name`, which must be a string if it is present.
fn take_text<'a>(members: &mut Members<'a>, name: &str) -> Result<Option<&'a str>, PolicyError> {
    members.remove(name).map(|json| json.text(name)).transpose()
}

/// Removes the element `name` or its `Not` form. Returns its value, and whether it is negated.
fn take_negatable<'a>(
    members: &mut Members<'a>,
    name: &str,
) -> Result<(&'a Json, bool), PolicyError> {
    let plain = members.remove(name);
    let negated = members.remove(format!("Not{name}").as_str());
    match (plain, negated) {
        (Some(value), None) => Ok((value, false)),
        (None, Some(value)) => Ok((value, true)),
        _ => Err(PolicyError::new(format!(
            "it needs either {name} or Not{name}, but not both"
        ))),
    }
}

impl Statement {
    fn parse(
        number: u32,
        json: &Json,
        holder: Holder<'_>,
        variables: Variables,
    ) -> Result<Statement, PolicyError> {
        let mut members = json.object("a statement")?;
        let label = match take_text(&mut members, "Sid")? {
            Some(sid) if !sid.is_empty() => format!("{number} ({sid})"),
            _ => number.to_string(),
        };
        let allows = match take_text(&mut members, "Effect")? {
            Some("Allow") => true,
            Some("Deny") => false,
            None => return Err(PolicyError::new("it has no Effect")),
            Some(other) => {
                return Err(PolicyError::new(format!(
                    "the Effect \"{other}\" is neither Allow nor Deny"
                )));
            }
        };

        let principals = match holder {
            Holder::Key => None,
            Holder::Bucket(_) => Some(parse_principals(take_negatable(
                &mut members,
                "Principal",
            )?)?),
        };
        if allows && principals.as_ref().is_some_and(|listed| listed.is_negated) {
            return Err(PolicyError::new("NotPrincipal needs the Effect Deny"));
        }

        let (actions, unknown_action) =
            parse_actions(take_negatable(&mut members, "Action")?, allows)?;
        let mut ignored = unknown_action.map(Box::from);
        if allows && actions.is_empty() && ignored.is_some() {
            // The statement only allows actions of another service, so ignore its resources and conditions too.
            for element in ["Resource", "NotResource", "Condition"] {
                members.remove(element);
            }
            refuse_unknown_members(&members)?;
            return Ok(Statement {
                label: label.into(),
                allows,
                actions,
                ignored,
                ..Statement::deny_all()
            });
        }

        let (resources, is_negated) = take_negatable(&mut members, "Resource")?;
        let mut resources = resources.texts("Resource")?;
        if allows && !is_negated && holder == Holder::Key {
            let foreign = resources.iter().find(|text| is_of_another_service(text));
            ignored = ignored.or(foreign.map(|text| Box::from(*text)));
            resources.retain(|text| !is_of_another_service(text));
        }
        let items = condition::parse_each(&resources, |text| {
            check_resource(text, holder)?;
            Pattern::with_wildcards(text, variables)
        })?;

        let conditions = match members.remove("Condition") {
            Some(block) => condition::parse(block, variables)?,
            None => Vec::new(),
        };
        let tests_existing_tags = conditions
            .iter()
            .any(|condition| matches!(condition.key, Key::ExistingTag(_)));
        if tests_existing_tags && !actions.iter().any(Action::sees_object_tags) {
            return Err(PolicyError::new(
                "s3:ExistingObjectTag applies to none of the statement's actions (it is not \
                 available when an object is written or deleted)",
            ));
        }

        refuse_unknown_members(&members)?;
        Ok(Statement {
            label: label.into(),
            allows,
            principals,
            actions,
            resources: NegatableList { items, is_negated },
            conditions,
            ignored,
        })
    }

    /// Returns the statement that stands in for a policy that cannot be parsed.
    fn deny_all() -> Statement {
        Statement {
            label: "1 (the policy cannot be parsed)".into(),
            allows: false,
            principals: None,
            actions: ActionSet::ALL,
            resources: NegatableList {
                items: Vec::new(),
                is_negated: true,
            },
            conditions: Vec::new(),
            ignored: None,
        }
    }

    /// Returns the actions that the statement can decide. A bucket's policy cannot allow the replication actions, which
    /// can write backdated versions of an object, because the bucket's tenants may be able to change that policy.
    fn effective_actions(&self, holder: Holder<'_>) -> ActionSet {
        if self.allows && holder != Holder::Key {
            without_replication(self.actions)
        } else {
            self.actions
        }
    }

    /// Whether each resource names objects, so that none can match a bucket.
    pub(super) fn names_only_objects(&self) -> bool {
        let names_objects = |pattern: &Pattern| pattern.literal_start().contains('/');
        !self.resources.is_negated && self.resources.items.iter().all(names_objects)
    }

    /// The matching cost of the statement's resources and conditions; see [`Pattern::cost`].
    fn cost(&self) -> usize {
        let resources: usize = self.resources.items.iter().map(Pattern::cost).sum();
        let conditions: usize = self.conditions.iter().map(Condition::cost).sum();
        resources + conditions
    }

    /// Whether the statement allows something to everyone, without a condition that limits the
    /// callers.
    fn is_public(&self) -> bool {
        self.allows_everyone() && !self.conditions.iter().any(Condition::limits_callers)
    }

    fn allows_everyone(&self) -> bool {
        let principals = self.principals.as_ref();
        self.allows && principals.is_some_and(|listed| listed.items.contains(&Grantee::Everyone))
    }

    /// Whether the statement covers the caller, the action and the resource, and all its conditions
    /// hold.
    fn applies(
        &self,
        principal: &Principal,
        action: Action,
        resource: &str,
        context: &dyn Context,
    ) -> bool {
        // A variable whose value is unknown decides against the caller: it counts as a match only if a match restricts
        // access.
        let match_grants = self.allows != self.resources.is_negated;
        let matches_resource = |pattern: &Pattern| {
            if match_grants {
                pattern.matches(resource, context)
            } else {
                pattern.may_match(resource, context)
            }
        };

        self.covers_caller_and_action(principal, action)
            && self.resources.matches(matches_resource)
            && self
                .conditions
                .iter()
                .all(|condition| condition.holds(context, self.allows))
    }

    /// Whether the statement covers the caller and the action.
    fn covers_caller_and_action(&self, principal: &Principal, action: Action) -> bool {
        self.actions.contains(action) && self.covers_caller(principal)
    }

    /// Returns the patterns of `Resource`; none for `NotResource`.
    pub(super) fn resource_patterns(&self) -> &[Pattern] {
        if self.resources.is_negated {
            &[]
        } else {
            &self.resources.items
        }
    }

    pub(super) fn covers_caller(&self, principal: &Principal) -> bool {
        let Some(principals) = &self.principals else {
            return true;
        };

        // As at AWS, an Allow for the account leaves the decision to each key's own policy. Only a Deny for the account
        // covers all keys.
        let account_covers_keys = !self.allows && !principals.is_negated;
        principals.matches(|grantee| match (grantee, principal.name()) {
            (Grantee::Everyone, _) => true,
            (_, None) => false,
            (Grantee::Account, Some(name)) => name == ROOT_NAME || account_covers_keys,
            (Grantee::Key { name: key, .. }, Some(name)) => key == name,
        })
    }
}

/// Parses `Action` or `NotAction`. Neither `*` nor `NotAction` ever allows `sts:AssumeRole`. An access key has no trust
/// policy that limits who may assume it, so a caller with that action could assume any other key, and escape every
/// limit of its own policy.
///
/// Also returns the first action that is unknown. Such an action is accepted only where a misspelling makes the policy
/// stricter: in the `Action` of an Allow, and in the `NotAction` of a Deny.
fn parse_actions(
    (json, is_negated): (&Json, bool),
    allows: bool,
) -> Result<(ActionSet, Option<&str>), PolicyError> {
    /// Longer patterns count as unknown without being matched.
    const PATTERN_BYTES_MAX: usize = 64;

    let mut named_actions = ActionSet::default();
    let mut names_sts = false;
    let mut named_replication = ActionSet::default();
    let mut first_unknown = None;
    let may_ignore = allows != is_negated;
    for pattern in json.texts("Action")? {
        let matching = if pattern.len() <= PATTERN_BYTES_MAX {
            ActionSet::matching(pattern)
        } else {
            ActionSet::default()
        };
        if matching.is_empty() {
            if !may_ignore || !pattern.contains(':') {
                return Err(PolicyError::new(format!(
                    "the action \"{pattern}\" is not supported"
                )));
            }
            first_unknown = first_unknown.or(Some(pattern));
            continue;
        }

        named_actions = named_actions | matching;
        names_sts |= !is_negated && pattern.to_ascii_lowercase().starts_with("sts:");
        if !is_negated && pattern.to_ascii_lowercase().starts_with("s3:replicate") {
            named_replication = named_replication | matching;
        }
    }

    // The `Action` of a Deny and the `NotAction` of an Allow both name what is withheld.
    if allows == is_negated {
        named_actions = named_actions.with_control_equivalents();
    }

    let mut actions = if is_negated {
        !named_actions
    } else {
        named_actions
    };

    // The replication actions can write backdated versions of an object. A policy must name them explicitly to grant
    // them, and `s3:*` does not.
    if allows {
        actions = without_replication(actions) | named_replication;
    }
    if allows && !names_sts {
        return Ok((actions.without(Action::ASSUME_ROLE), first_unknown));
    }
    Ok((actions, first_unknown))
}

fn without_replication(actions: ActionSet) -> ActionSet {
    actions
        .without(Action::REPLICATE_OBJECT)
        .without(Action::REPLICATE_DELETE)
}

/// Whether a resource is an ARN of a service other than S3 and IAM, such as a KMS key.
fn is_of_another_service(resource: &str) -> bool {
    let service = resource
        .strip_prefix("arn:")
        .and_then(|rest| rest.split(':').nth(1));
    service.is_some_and(|service| !matches!(service, "s3" | "iam"))
}

fn check_resource(text: &str, holder: Holder<'_>) -> Result<(), PolicyError> {
    let bucket = text
        .strip_prefix(S3_ARN)
        .and_then(|path| path.split('/').next());

    match (holder, bucket) {
        _ if text == "*" => Ok(()),
        (Holder::Bucket(policy_bucket), Some(bucket))
            if bucket.contains("${") || matches_wildcard(bucket, policy_bucket) =>
        {
            Ok(())
        }
        (Holder::Bucket(policy_bucket), _) => Err(PolicyError::new(format!(
            "the resource \"{text}\" is not in this bucket ({S3_ARN}{policy_bucket})"
        ))),
        (Holder::Key, Some(bucket)) if !bucket.is_empty() => Ok(()),
        (Holder::Key, _) if text.starts_with(&format!("arn:aws:iam::{ACCOUNT_ID}:role/")) => Ok(()),
        (Holder::Key, _) => Err(PolicyError::new(format!(
            "the resource \"{text}\" must be *, {S3_ARN}BUCKET[/KEY] or \
             arn:aws:iam::{ACCOUNT_ID}:role/NAME"
        ))),
    }
}

/// Returns the name in the ARN of a key of this account, or [`ROOT_NAME`]. The account may be
/// omitted.
pub fn key_of_arn(arn: &str) -> Option<&str> {
    let rest = arn.strip_prefix("arn:aws:iam::")?;
    let rest = rest
        .strip_prefix(ACCOUNT_ID)
        .unwrap_or(rest)
        .strip_prefix(':')?;
    if rest == ROOT_NAME {
        return Some(rest);
    }

    // The ARN of an IAM user has a path before its name. The name alone is unique.
    let Some(path_and_name) = rest.strip_prefix("user/") else {
        return rest.strip_prefix("role/");
    };
    match path_and_name.rsplit_once('/') {
        Some((_, ROOT_NAME)) => None,
        Some((_, name)) => Some(name),
        None => Some(path_and_name),
    }
}

fn parse_principals(
    (json, is_negated): (&Json, bool),
) -> Result<NegatableList<Grantee>, PolicyError> {
    if matches!(json, Json::Text(text) if &**text == "*") {
        return Ok(NegatableList {
            items: vec![Grantee::Everyone],
            is_negated,
        });
    }

    let mut items = Vec::new();
    for (kind, values) in json.entries("a Principal other than \"*\"")? {
        for value in values.texts("Principal")? {
            items.push(match (&kind[..], value, key_of_arn(value)) {
                ("AWS", "*", _) => Grantee::Everyone,
                ("AWS", ACCOUNT_ID, _)
                | ("AWS", _, Some(ROOT_NAME))
                | ("CanonicalUser", OWNER_ID, _) => Grantee::Account,
                ("AWS", _, Some(name)) => Grantee::Key {
                    name: name.to_owned(),
                    has_path: value.matches('/').count() > 1,
                },
                _ => {
                    return Err(PolicyError::new(format!(
                        "the principal \"{value}\" is not in this account: name a key as \
                         arn:aws:iam::{ACCOUNT_ID}:user/NAME"
                    )));
                }
            });
        }
    }

    if items.is_empty() {
        Err(PolicyError::new("its Principal is empty"))
    } else {
        Ok(NegatableList { items, is_negated })
    }
}
