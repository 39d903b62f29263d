//! Translates the resources of a statement. A pattern is an ARN without `arn:aws:s3:::`.

use std::collections::BTreeSet;

use s3::iam::pattern::matches_wildcard;
use s3::iam::policy::S3_ARN;

use super::actions::Target;
use super::document::{Effect, Statement};
use super::rights::Caller;

/// The resources that match one of the patterns, or those that match none.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Resources {
    pub(super) is_negated: bool,
    pub(super) patterns: BTreeSet<String>,
}

impl Resources {
    pub(super) fn all() -> Resources {
        Resources {
            is_negated: false,
            patterns: BTreeSet::from(["*".to_owned()]),
        }
    }

    /// Returns the resources that match one of the patterns; `None` if there are none.
    pub(super) fn matching(patterns: BTreeSet<String>) -> Option<Resources> {
        Resources::new(patterns, false)
    }

    /// Returns the resources that match none of the patterns; `None` if there are none.
    pub(super) fn except(patterns: BTreeSet<String>) -> Option<Resources> {
        Resources::new(patterns, true)
    }

    /// Returns these resources in a form that a policy can state; `None` if there are none.
    fn new(patterns: BTreeSet<String>, is_negated: bool) -> Option<Resources> {
        let matches_all = patterns.contains("*");
        if !matches_all && !patterns.is_empty() {
            return Some(Resources {
                is_negated,
                patterns,
            });
        }
        (matches_all != is_negated).then(Resources::all)
    }
}

/// Returns the resources of the kind `target` to which MinIO applies a statement; `None` if there are none.
///
/// # Errors
/// Returns a description of a resource that cannot be translated.
pub(super) fn translate(
    statement: &Statement,
    target: Target,
    caller: Caller<'_>,
) -> Result<Option<Resources>, String> {
    let is_negated = statement.resource.0.is_empty();
    if !is_negated && !statement.not_resource.0.is_empty() {
        return Err("both Resource and NotResource".to_owned());
    }
    if let Some(arn) = &statement.ambiguous_resource {
        return Err(format!(
            "the resource {arn}, which may match a renamed bucket,"
        ));
    }

    let restricts = (statement.effect == Effect::Deny) != is_negated;
    let mut patterns = BTreeSet::new();
    for arn in statement.resource.0.iter().chain(&statement.not_resource.0) {
        let untranslatable = || format!("the resource {arn}");
        let pattern = match arn.strip_prefix(S3_ARN) {
            Some(pattern) => pattern,
            None if arn.bytes().all(|byte| byte == b'*') => "*",
            None => return Err(untranslatable()),
        };
        let pattern = expand_variables(pattern, caller).ok_or_else(untranslatable)?;

        match target {
            // MinIO's name for the service is "/".
            Target::Service if matches_wildcard(&pattern, "/") => {
                return Ok(Resources::new(Resources::all().patterns, is_negated));
            }
            Target::Service => {}
            Target::Bucket => patterns.extend(buckets(&pattern, caller)),
            Target::Object => patterns.extend(objects(pattern, restricts)),
            Target::ObjectsOfBucket => {
                for bucket in buckets(&pattern, caller) {
                    patterns.insert(objects_of(&bucket).ok_or_else(untranslatable)?);
                }
            }
        }
    }

    patterns.retain(|pattern| may_name_a_bucket(pattern));
    Ok(Resources::new(patterns, is_negated))
}

/// Replaces the variables in a pattern or in the value of a condition; `None` if one has no fixed value.
///
/// The variable for the user's name is expanded here, because MinIO gives a service account the name of its parent.
pub(super) fn expand_variables(text: &str, caller: Caller<'_>) -> Option<String> {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("${") {
        let (name, after) = after.split_once('}')?;
        expanded += before;
        // MinIO ignores the prefix of a variable, so it also gives its own users an LDAP name.
        let is_name = matches!(name, "aws:username" | "aws:userid" | "ldap:username");
        match caller {
            Caller::User(user) if is_name && !user.contains('$') => expanded += user,
            _ => return None,
        }
        rest = after;
    }
    Some(expanded + rest)
}

/// Returns the patterns of the buckets that a pattern matches.
fn buckets(pattern: &str, caller: Caller<'_>) -> Vec<String> {
    let mut patterns = Vec::new();

    // In a user's policy, MinIO requires the pattern to equal the bucket's name, or to match the name followed by a
    // slash.
    let is_literal = !pattern.contains(['*', '?']);
    if is_literal || pattern.ends_with('*') || caller == Caller::Anonymous {
        patterns.push(pattern);
    }
    if caller != Caller::Anonymous {
        patterns.extend(pattern.trim_end_matches('*').strip_suffix(['/', '?']));
    }

    patterns.retain(|pattern| !pattern.is_empty() && !pattern.contains('/'));
    patterns.into_iter().map(str::to_owned).collect()
}

/// Returns the patterns of the objects that a pattern matches. `restricts` says whether a match takes rights away, as
/// in the Resource of a Deny or the NotResource of an Allow.
fn objects(pattern: String, restricts: bool) -> Vec<String> {
    if pattern.contains(['*', '?']) {
        return vec![pattern];
    }
    match pattern.split_once('/') {
        None | Some((_, "")) => Vec::new(),
        // MinIO also matches the key with a slash after it. Add that pattern only where it takes rights away, which
        // keeps the policy short.
        Some(_) if restricts && !pattern.ends_with('/') => vec![format!("{pattern}/"), pattern],
        Some(_) => vec![pattern],
    }
}

/// Returns the pattern of all objects of the buckets; `None` if a wildcard could match a part of a key instead.
fn objects_of(buckets: &str) -> Option<String> {
    if buckets.trim_end_matches('*').contains(['*', '?']) {
        None
    } else if buckets.ends_with('*') {
        Some(buckets.to_owned())
    } else {
        Some(format!("{buckets}/*"))
    }
}

/// Whether a pattern could match the beginning of a bucket name. Hamster rejects a Deny with any other pattern.
fn may_name_a_bucket(pattern: &str) -> bool {
    let mut name = pattern.bytes().take_while(|byte| !b"/*?".contains(byte));
    name.all(s3::name::BucketName::may_contain)
}

/// Whether a `?` of the statement can match a part of a key.
pub(super) fn has_single_character_wildcard(statement: &Statement) -> bool {
    let mut arns = statement.resource.0.iter().chain(&statement.not_resource.0);
    arns.any(|arn| {
        arn.split_once(['/', '*'])
            .is_some_and(|(_, key)| key.contains('?'))
    })
}
