//! Parses and evaluates policies in AWS's JSON (AWS, "IAM JSON policy reference").
//!
//! The parser refuses every element, action, operator and key that evaluation does not understand, so no part of a stored policy
//! is ignored. Evaluation allocates only where a condition asks for a value that must be formatted.

use std::fmt;
use std::rc::Rc;

use super::action::{Action, ActionSet};
use super::condition::{self, Condition};
use super::context::{Context, Key};
use super::json::{Json, Members};
use super::pattern::{Pattern, matches_wildcard};
use super::principal::{Principal, ROOT_NAME};
use super::{ACCOUNT_ID, OWNER_ID, PolicyError};

/// The maximum size of a policy, bytes.
pub const POLICY_BYTES_MAX: usize = 20 << 10;
/// The maximum [`Pattern::cost`] of a policy. It keeps one evaluation below a few milliseconds.
const COST_MAX: usize = 256;
/// The start of the ARN of every bucket and object.
pub const S3_ARN: &str = "arn:aws:s3:::";

/// The holder of a policy.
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
pub struct Policy(Vec<Statement>);

/// A statement of a policy.
#[derive(Clone, Debug, PartialEq)]
pub struct Statement {
    /// Names it in explanations: its number from 1, and its `Sid`.
    pub label: Rc<str>,
    /// Its effect is Allow.
    pub allows: bool,
    /// `None` in the policy of a key.
    principals: Option<Listed<Grantee>>,
    pub(super) actions: ActionSet,
    resources: Listed<Pattern>,
    pub(super) conditions: Vec<Condition>,
}

/// The values of an element, or of its `Not` form.
#[derive(Clone, Debug, PartialEq)]
struct Listed<T> {
    items: Vec<T>,
    is_negated: bool,
}

impl<T> Listed<T> {
    fn matches(&self, matches: impl Fn(&T) -> bool) -> bool {
        self.items.iter().any(matches) != self.is_negated
    }
}

#[derive(Clone, Debug, PartialEq)]
enum Grantee {
    Everyone,
    Account,
    Key(String),
}

impl Policy {
    /// Parses a new policy.
    ///
    /// # Errors
    /// The error names the statement, and the element that is not understood or can never take effect.
    pub fn parse(text: &str, holder: Holder<'_>) -> Result<Policy, PolicyError> {
        let json = parse_json(text)?;
        let policy = Policy::read(text, &json, holder)?;
        super::fit::check(&json, &policy.0, holder)?;
        Ok(policy)
    }

    /// Reads the policy `text` from its `json`, and accepts statements without effect, which earlier versions have stored.
    fn read(text: &str, json: &Json, holder: Holder<'_>) -> Result<Policy, PolicyError> {
        let mut members = json.object("the policy")?;
        let has_variables = match members
            .remove("Version")
            .map(|it| it.text("Version"))
            .transpose()?
        {
            Some("2012-10-17") => true,
            None | Some("2008-10-17") if !text.contains("${") => false,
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
        members.remove("Id").map(|id| id.text("Id")).transpose()?;
        let statements = members
            .remove("Statement")
            .ok_or_else(|| PolicyError::new("the policy has no Statement"))?
            .items("Statement")?;
        refuse_rest(&members)?;
        let parse = |(number, json)| {
            Statement::parse(number, json, holder, has_variables)
                .map_err(|error| error.in_statement(number))
        };
        let statements: Vec<_> = (1..).zip(statements).map(parse).collect::<Result<_, _>>()?;
        let cost = |statement: &Statement| {
            let resources = statement.resources.items.iter().map(Pattern::cost);
            resources
                .chain(statement.conditions.iter().map(Condition::cost))
                .sum::<usize>()
        };
        if statements.iter().map(cost).sum::<usize>() > COST_MAX {
            return Err(PolicyError::new(format!(
                "its patterns have over {COST_MAX} parts after a wildcard: use prefixes, which end with *"
            )));
        }
        Ok(Policy(statements))
    }

    /// Parses a stored policy. One that this version does not understand denies everything.
    pub fn stored(text: &str, holder: Holder<'_>) -> Policy {
        parse_json(text).and_then(|json| Policy::read(text, &json, holder)).unwrap_or_else(|why| {
            tracing::error!(
                %holder,
                "cannot parse a stored policy, which therefore denies everything: {why}; replace it"
            );
            Policy(vec![Statement {
                label: "1 (the policy cannot be parsed)".into(),
                allows: false,
                principals: None,
                actions: ActionSet(u128::MAX),
                resources: Listed { items: Vec::new(), is_negated: true },
                conditions: Vec::new(),
            }])
        })
    }

    /// Returns the statement that decides a request on the ARN `resource`: the first that denies it, or else the first that allows it.
    pub fn evaluate(
        &self,
        principal: &Principal,
        action: Action,
        resource: &str,
        context: &dyn Context,
    ) -> Option<&Statement> {
        let mut allowing = None;
        for statement in &self.0 {
            if (allowing.is_none() || !statement.allows)
                && statement.concerns(principal, action)
                && statement
                    .resources
                    .matches(|pattern| pattern.matches(resource, context))
                && statement
                    .conditions
                    .iter()
                    .all(|condition| condition.holds(context, statement.allows))
            {
                if !statement.allows {
                    return Some(statement);
                }
                allowing = Some(statement);
            }
        }
        allowing
    }

    /// Whether a statement allows the action on some resource, under some condition.
    pub fn may_allow(&self, principal: &Principal, action: Action) -> bool {
        self.0
            .iter()
            .any(|statement| statement.allows && statement.concerns(principal, action))
    }

    /// Whether it grants anything to everyone, as AWS's public access block defines that.
    pub fn is_public(&self) -> bool {
        self.0.iter().any(|statement| {
            statement.allows
                && statement
                    .principals
                    .as_ref()
                    .is_some_and(|it| it.items.contains(&Grantee::Everyone))
                && !statement.conditions.iter().any(Condition::limits_callers)
        })
    }

    /// The names of the keys that its statements have as principals.
    pub fn key_names(&self) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .flat_map(|statement| &statement.principals)
            .flat_map(|it| &it.items)
            .filter_map(|grantee| match grantee {
                Grantee::Key(name) => Some(name.as_str()),
                Grantee::Everyone | Grantee::Account => None,
            })
    }
}

fn parse_json(text: &str) -> Result<Json, PolicyError> {
    if text.len() > POLICY_BYTES_MAX {
        return Err(PolicyError::new(format!(
            "the policy has {} bytes, and the limit is {POLICY_BYTES_MAX}",
            text.len()
        )));
    }
    Json::parse(text.as_bytes())
}

fn refuse_rest(members: &Members<'_>) -> Result<(), PolicyError> {
    members.keys().next().map_or(Ok(()), |name| {
        Err(PolicyError::new(format!(
            "the element \"{name}\" is not allowed here"
        )))
    })
}

/// Removes the element `name` or its `Not` form. Returns its value, and whether it is negated.
fn take<'a>(members: &mut Members<'a>, name: &str) -> Result<(&'a Json, bool), PolicyError> {
    match (
        members.remove(name),
        members.remove(format!("Not{name}").as_str()),
    ) {
        (Some(value), None) => Ok((value, false)),
        (None, Some(value)) => Ok((value, true)),
        _ => Err(PolicyError::new(format!(
            "it needs either {name} or Not{name}"
        ))),
    }
}

impl Statement {
    fn parse(
        number: u32,
        json: &Json,
        holder: Holder<'_>,
        has_variables: bool,
    ) -> Result<Statement, PolicyError> {
        let mut members = json.object("a statement")?;
        let label = match members
            .remove("Sid")
            .map(|sid| sid.text("Sid"))
            .transpose()?
        {
            Some(sid) if !sid.is_empty() => format!("{number} ({sid})"),
            _ => number.to_string(),
        };
        let allows = match members
            .remove("Effect")
            .ok_or_else(|| PolicyError::new("it has no Effect"))?
            .text("Effect")?
        {
            "Allow" => true,
            "Deny" => false,
            other => {
                return Err(PolicyError::new(format!(
                    "the Effect \"{other}\" is neither Allow nor Deny"
                )));
            }
        };
        let principals = (holder != Holder::Key)
            .then(|| parse_principals(take(&mut members, "Principal")?))
            .transpose()?;
        if allows && principals.as_ref().is_some_and(|it| it.is_negated) {
            return Err(PolicyError::new("NotPrincipal needs the Effect Deny"));
        }
        let actions = parse_actions(take(&mut members, "Action")?, allows)?;
        let (resources, is_negated) = take(&mut members, "Resource")?;
        let resource = |text: &str| {
            check_resource(text, holder).and_then(|()| Pattern::parse(text, true, has_variables))
        };
        let items = condition::parse_each(&resources.texts("Resource")?, resource)?;
        let conditions = members
            .remove("Condition")
            .map_or(Ok(Vec::new()), |it| condition::parse(it, has_variables))?;
        if conditions
            .iter()
            .any(|it| matches!(it.key, Key::ExistingTag(_)))
            && !actions.iter().any(Action::sees_object_tags)
        {
            return Err(PolicyError::new(
                "s3:ExistingObjectTag applies to none of its actions: writes and deletes do not have it",
            ));
        }
        refuse_rest(&members)?;
        Ok(Statement {
            label: label.into(),
            allows,
            principals,
            actions,
            resources: Listed { items, is_negated },
            conditions,
        })
    }

    fn concerns(&self, principal: &Principal, action: Action) -> bool {
        let is_caller = |listed: &Listed<Grantee>| {
            listed.matches(|grantee| match (grantee, principal.name()) {
                (Grantee::Everyone, _) => true,
                (_, None) => false,
                // As at AWS, an Allow for the account leaves the decision to each key's own policy.
                (Grantee::Account, Some(name)) => {
                    name == ROOT_NAME || !self.allows && !listed.is_negated
                }
                (Grantee::Key(key), Some(name)) => key == name,
            })
        };
        self.actions.contains(action) && self.principals.as_ref().is_none_or(is_caller)
    }
}

/// Keys have no trust policy, so `*` and `NotAction` never allow `sts:AssumeRole`: it would undo every limit of the policy.
fn parse_actions(
    (json, is_negated): (&Json, bool),
    allows: bool,
) -> Result<ActionSet, PolicyError> {
    let mut all = 0;
    let mut names_sts = false;
    for pattern in json.texts("Action")? {
        all |= match (pattern.len() <= 64).then(|| ActionSet::matching(pattern)) {
            Some(ActionSet(some @ 1..)) => some,
            _ => {
                return Err(PolicyError::new(format!(
                    "the action \"{pattern}\" is not supported"
                )));
            }
        };
        names_sts |= !is_negated && pattern.to_ascii_lowercase().starts_with("sts:");
    }
    let actions = ActionSet(if is_negated { !all } else { all });
    Ok(if allows && !names_sts {
        actions.without(Action::ASSUME_ROLE)
    } else {
        actions
    })
}

fn check_resource(text: &str, holder: Holder<'_>) -> Result<(), PolicyError> {
    let bucket = text
        .strip_prefix(S3_ARN)
        .and_then(|path| path.split('/').next());
    match (holder, bucket) {
        _ if text == "*" => Ok(()),
        (Holder::Bucket(own), Some(bucket))
            if bucket.contains("${") || matches_wildcard(bucket, own) =>
        {
            Ok(())
        }
        (Holder::Bucket(own), _) => Err(PolicyError::new(format!(
            "the resource \"{text}\" is not in this bucket, {S3_ARN}{own}"
        ))),
        (Holder::Key, Some(bucket)) if !bucket.is_empty() => Ok(()),
        (Holder::Key, _) if text.starts_with(&format!("arn:aws:iam::{ACCOUNT_ID}:role/")) => Ok(()),
        (Holder::Key, _) => Err(PolicyError::new(format!(
            "the resource \"{text}\" is none of *, {S3_ARN}BUCKET[/KEY] and arn:aws:iam::{ACCOUNT_ID}:role/NAME"
        ))),
    }
}

/// Returns the name in the ARN of a key of this account, or [`ROOT_NAME`]. The account may be omitted.
pub fn key_of_arn(arn: &str) -> Option<&str> {
    let rest = arn.strip_prefix("arn:aws:iam::")?;
    let rest = rest
        .strip_prefix(ACCOUNT_ID)
        .unwrap_or(rest)
        .strip_prefix(':')?;
    rest.strip_prefix("user/")
        .or(rest.strip_prefix("role/"))
        .or((rest == ROOT_NAME).then_some(rest))
}

fn parse_principals((json, is_negated): (&Json, bool)) -> Result<Listed<Grantee>, PolicyError> {
    if matches!(json, Json::Text(text) if &**text == "*") {
        return Ok(Listed {
            items: vec![Grantee::Everyone],
            is_negated,
        });
    }
    let mut items = Vec::new();
    for (kind, values) in json.entries("a Principal other than \"*\"")? {
        for value in values.texts("Principal")? {
            items.push(match (&kind[..], value, key_of_arn(value)) {
                ("AWS", "*", _) => Grantee::Everyone,
                ("AWS", ACCOUNT_ID, _) | ("AWS", _, Some(ROOT_NAME)) | ("CanonicalUser", OWNER_ID, _) => Grantee::Account,
                ("AWS", _, Some(name)) => Grantee::Key(name.to_owned()),
                _ => {
                    return Err(PolicyError::new(format!(
                        "the principal \"{value}\" is not in this account: name a key as arn:aws:iam::{ACCOUNT_ID}:user/NAME"
                    )));
                }
            });
        }
    }
    if items.is_empty() {
        Err(PolicyError::new("its Principal is empty"))
    } else {
        Ok(Listed { items, is_negated })
    }
}
