//! Compares, intersects and describes the permissions of keys, so that `hamster apply` can remove rights before it
//! grants others. Like the comparison in [`policy`], this comparison is conservative: it errs only towards fewer
//! rights.

pub mod policy;

use policy::{Statements, common_items};
use raft::state::record::KeyRecord;
use s3::iam::policy::Holder;
use s3::iam::principal::{bucket_and_prefix, shorthand_policy};

use crate::admin::api::Permissions;
use crate::text::listed;

/// Whether `inner` certainly allows no more than `outer`, and denies no less.
pub fn is_within(inner: &Permissions, outer: &Permissions) -> bool {
    let (Some(inner_policy), Some(outer_policy)) = (own_policy(inner), own_policy(outer)) else {
        return false;
    };
    let keeps_admin_rights = (!inner.is_admin || outer.is_admin)
        && (!is_administrator(inner) || is_administrator(outer))
        && (!inner.is_read_only_admin || outer.is_read_only_admin || is_administrator(outer));

    // Compare the `read` and `write` lists directly where possible. The statements for a prefix have conditions, which
    // makes them harder to compare.
    let keeps_lists =
        covers_list(&outer.read, &inner.read) && covers_list(&outer.write, &inner.write);
    let inner_statements = if keeps_lists {
        inner_policy
    } else {
        inner_policy.and(&lists_policy(inner))
    };

    keeps_admin_rights && inner_statements.is_within(&outer_policy.and(&implied_policy(outer)))
}

/// Returns valid permissions that are within both `first` and `second`.
pub fn intersection(first: &Permissions, second: &Permissions) -> Permissions {
    let nothing = Permissions {
        policy: Some(Statements::everything(false).text()),
        ..Permissions::default()
    };
    let (Some(first_policy), Some(second_policy)) = (own_policy(first), own_policy(second)) else {
        return nothing;
    };

    // Intersect each key's own policy with everything that the other key allows. The `read` and `write` lists are
    // intersected with each other below.
    let all_of_second = second_policy.clone().and(&implied_policy(second));
    let statements = first_policy.intersection(&all_of_second, Holder::Key);
    let statements = statements
        .and(&implied_policy(first).intersection(&second_policy.allowances(), Holder::Key));

    let common_list =
        |list: fn(&Permissions) -> &Vec<String>| match (first.is_admin, second.is_admin) {
            (true, _) => list(second).clone(),
            (false, true) => list(first).clone(),
            (false, false) => common_items(list(first), list(second), covers_entry),
        };
    let mut both = Permissions {
        read: common_list(|permissions| &permissions.read),
        write: common_list(|permissions| &permissions.write),
        policy: (!statements.is_empty()).then(|| statements.text()),
        is_admin: first.is_admin && second.is_admin,
        is_read_only_admin: first.is_read_only_admin && second.is_read_only_admin,
    };
    if is_administrator(&both) {
        both.is_admin = is_administrator(first) && is_administrator(second);
    }

    // The combined statements of two policies can exceed the size limit of a policy.
    if both.check().is_ok() { both } else { nothing }
}

/// Returns patterns that match every bucket that the permissions may concern.
pub fn bucket_patterns(permissions: &Permissions) -> Vec<String> {
    match own_policy(permissions) {
        Some(policy) if !policy.may_assume_roles() => {
            policy.and(&implied_policy(permissions)).bucket_patterns()
        }
        _ => vec!["*".to_owned()],
    }
}

/// Whether the permissions may allow assuming a role, and so gaining the permissions of other keys.
pub fn may_assume_roles(permissions: &Permissions) -> bool {
    own_policy(permissions).is_none_or(|policy| policy.may_assume_roles())
}

/// Returns a phrase for each difference, such as "allow reading photos".
pub fn describe(old: &Permissions, new: &Permissions) -> Vec<String> {
    let mut phrases = Vec::new();
    for (start, these, others) in [("no longer ", old, new), ("", new, old)] {
        for (verb, list, other_list) in [
            ("reading", &these.read, &others.read),
            ("writing", &these.write, &others.write),
        ] {
            let entries = list.iter().filter(|entry| !other_list.contains(entry));
            let words = Vec::from_iter(entries.map(|entry| entry.replace('*', "every bucket")));
            if !words.is_empty() {
                phrases.push(format!("{start}allow {verb} {}", listed(&words)));
            }
        }
        if these.is_admin && !others.is_admin {
            phrases.push(format!("{start}make it an admin key"));
        }
        if these.is_read_only_admin && !others.is_read_only_admin {
            phrases.push(format!("{start}make it a read-only administrator"));
        }
    }

    phrases.extend(policy::describe(policy_text(old), policy_text(new)));
    if phrases.is_empty() && (old.read != new.read || old.write != new.write) {
        phrases.push("reorder its buckets".to_owned());
    }
    phrases
}

fn policy_text(permissions: &Permissions) -> &str {
    permissions.policy.as_deref().unwrap_or_default()
}

fn own_policy(permissions: &Permissions) -> Option<Statements> {
    Statements::parse(policy_text(permissions))
}

/// Returns the statements that `read` and `write` stand for.
fn lists_policy(permissions: &Permissions) -> Statements {
    let key = KeyRecord {
        read: permissions.read.clone(),
        write: permissions.write.clone(),
        ..KeyRecord::default()
    };
    let text = shorthand_policy(&key).unwrap_or_default();
    Statements::parse(&text).expect("the shorthand of a key is a policy")
}

/// Returns the statements that are equivalent to all of a key's permissions except its own policy.
fn implied_policy(permissions: &Permissions) -> Statements {
    if permissions.is_admin {
        Statements::everything(true)
    } else {
        lists_policy(permissions)
    }
}

/// Whether the key may manage the cluster, which an admin key with a policy may not.
fn is_administrator(permissions: &Permissions) -> bool {
    permissions.is_admin && permissions.policy.is_none()
}

fn covers_list(outer: &[String], inner: &[String]) -> bool {
    inner
        .iter()
        .all(|entry| outer.iter().any(|wider| covers_entry(wider, entry)))
}

fn covers_entry(outer: &str, entry: &str) -> bool {
    let (outer_bucket, outer_prefix) = bucket_and_prefix(outer);
    let (bucket, prefix) = bucket_and_prefix(entry);
    outer == "*" || (outer_bucket == bucket && prefix.starts_with(outer_prefix))
}
