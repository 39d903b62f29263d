//! Predicts what a caller may do in a bucket. The console uses the prediction to offer only those actions, and to lead
//! the caller to its *entrances*: the prefixes that it may list or upload to. A prediction authorises nothing, because
//! each request is decided on its own.
//!
//! A policy can allow an action for some keys of a folder, such as `inbox/*.jpg`. So a folder is judged by a few sample
//! keys, which come from the policies' own patterns.

use std::collections::BTreeSet;

use super::access::{Bucket, Object, Request, arn};
use super::acl;
use super::action::Action;
use super::context::{Context, Key, Value};
use super::fit::ResourceKind;
use super::pattern::{Example, WILDCARD_EXAMPLE};
use super::policy::{Policy, Statement};
use super::principal::Principal;
use crate::name::KEY_BYTES_MAX;

/// The maximum number of sample keys of a folder.
const SAMPLES_MAX: usize = 8;
/// The maximum number of prefixes that are tried as entrances.
const CANDIDATES_MAX: usize = 64;

/// A place in a bucket.
#[derive(Clone, Copy)]
pub enum Place<'a> {
    /// The keys that begin with this prefix. The empty prefix stands for the bucket itself.
    Prefix(&'a str),
    /// The object with this key.
    Object(&'a str),
}

/// What one caller may do in one bucket.
pub struct Rights<'a> {
    principal: &'a Principal,
    bucket_name: &'a str,
    bucket: Option<Bucket<'a>>,
    known: &'a [(Key, String)],
    /// An example key for each pattern in the Allow statements that cover the caller.
    examples: Vec<Example>,
}

/// The condition keys of a request that has not been made yet. A key whose value is not known decides in the caller's
/// favour.
struct Expected<'a> {
    rights: &'a Rights<'a>,
    prefix: &'a str,
}

impl Context for Expected<'_> {
    fn get(&self, key: &Key) -> Value<'_> {
        match key {
            Key::Caller(key) => self.rights.principal.get(*key),
            Key::ListParameter("prefix") => Some(self.prefix).into(),
            _ => match self.rights.known.iter().find(|(known, _)| known == key) {
                Some((_, value)) => Some(value).into(),
                None => Value::Deferred,
            },
        }
    }
}

impl Bucket<'_> {
    /// Whether the bucket's policy or its ACL grants public access. The ACLs of its objects are not considered.
    pub fn is_public(self) -> bool {
        let is_restricted = self
            .record
            .public_access_block
            .is_some_and(|block| block.restrict_policy);
        let caller = acl::Caller::Anonymous;
        (self.policy.is_some_and(Policy::is_public) && !is_restricted)
            || (self.honours_acls() && acl::has(self.record.grants, caller, acl::FULL_CONTROL))
    }
}

impl<'a> Rights<'a> {
    /// Gathers a caller's rights. `bucket` is `None` if it does not exist, and `known` has the values of condition keys
    /// that all of the caller's requests share.
    pub fn new(
        principal: &'a Principal,
        bucket_name: &'a str,
        bucket: Option<Bucket<'a>>,
        known: &'a [(Key, String)],
    ) -> Rights<'a> {
        let mut rights = Rights {
            principal,
            bucket_name,
            bucket,
            known,
            examples: Vec::new(),
        };
        rights.examples = rights.find_examples();
        rights
    }

    /// Whether the caller may perform an action at a place. For a prefix, it suffices that the action is allowed on at
    /// least one of its keys.
    pub fn allows(&self, action: Action, place: Place<'_>) -> bool {
        match (ResourceKind::of(action), place) {
            (ResourceKind::Object, Place::Object(key)) => self.decide(action, Some(key), key),
            (ResourceKind::Object, Place::Prefix(prefix)) => self
                .samples(prefix)
                .iter()
                .any(|key| self.decide(action, Some(key), prefix)),
            (_, Place::Prefix(prefix) | Place::Object(prefix)) => self.decide(action, None, prefix),
        }
    }

    /// Returns the prefixes that appear in the caller's Allow statements. Use [`Rights::is_entrance`] to check which of
    /// them the caller can really use.
    pub fn candidate_entrances(&self) -> BTreeSet<String> {
        let mut candidates = BTreeSet::new();
        for example in &self.examples {
            candidates.insert(example.start().to_owned());
            if candidates.len() == CANDIDATES_MAX {
                break;
            }
        }
        candidates.remove("");
        candidates
    }

    /// Whether the caller may list a prefix, or upload to it if it is a folder.
    pub fn is_entrance(&self, prefix: &str) -> bool {
        self.allows(Action::LIST_BUCKET, Place::Prefix(prefix))
            || (prefix.ends_with('/') && self.allows(Action::PUT_OBJECT, Place::Prefix(prefix)))
    }

    fn decide(&self, action: Action, key: Option<&str>, prefix: &str) -> bool {
        let decision = Request {
            principal: self.principal,
            action,
            resource: &arn(self.bucket_name, key),
            bucket: self.bucket,
            object: Object::Unknown,
            context: &Expected {
                rights: self,
                prefix,
            },
        }
        .decide();
        decision.is_allowed || decision.depends_on_object
    }

    /// Returns sample keys directly below a prefix: an arbitrary key, and the keys that the patterns of the Allow
    /// statements suggest.
    fn samples(&self, prefix: &str) -> BTreeSet<String> {
        let mut samples = BTreeSet::from([[prefix, WILDCARD_EXAMPLE].concat()]);
        for example in &self.examples {
            if samples.len() == SAMPLES_MAX {
                break;
            }
            let name = match example.text.strip_prefix(prefix) {
                Some(name) => name,
                None if prefix.starts_with(example.start()) => &example.text[example.start_bytes..],
                None => continue,
            };
            if !name.is_empty() && !name.contains('/') {
                samples.insert([prefix, name].concat());
            }
        }
        samples
    }

    fn find_examples(&self) -> Vec<Example> {
        let context = Expected {
            rights: self,
            prefix: "",
        };
        let objects = arn(self.bucket_name, Some(""));

        let mut examples = Vec::new();
        for statement in self.allow_statements() {
            for pattern in statement.resource_patterns() {
                examples.extend(
                    pattern
                        .example(&context)
                        .and_then(|example| example.strip_prefix(&objects)),
                );
            }

            for condition in &statement.conditions {
                if condition.key == Key::ListParameter("prefix") {
                    examples.extend(
                        condition
                            .patterns()
                            .iter()
                            .filter_map(|pattern| pattern.example(&context)),
                    );
                }
            }
        }

        examples.retain(|example| example.text.len() <= KEY_BYTES_MAX);
        examples
    }

    fn allow_statements(&self) -> impl Iterator<Item = &Statement> {
        let own = self
            .principal
            .identity()
            .into_iter()
            .flat_map(|identity| &identity.policies);
        own.map(|(_, policy)| policy)
            .chain(self.bucket.and_then(|bucket| bucket.policy))
            .flat_map(|policy| &policy.statements)
            .filter(|statement| statement.allows && statement.covers_caller(self.principal))
    }
}

#[cfg(test)]
mod tests {
    use raft::state::record::KeyRecord;
    use serde_json::json;

    use super::*;
    use crate::iam::principal::Identity;

    #[test]
    fn a_folder_offers_what_any_of_its_keys_allows_and_a_home_folder_is_an_entrance() {
        let policy = json!({"Version": "2012-10-17", "Statement": [
            {"Effect": "Allow", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::b/inbox/*.jpg"},
            {"Effect": "Allow", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::b/secret/*",
             "Condition": {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}},
            {"Effect": "Allow", "Action": "s3:ListBucket", "Resource": "arn:aws:s3:::b",
             "Condition": {"StringLike": {"s3:prefix": "home/${aws:username}/*"}}},
        ]});
        let key = KeyRecord {
            name: "ann".into(),
            policy: policy.to_string(),
            ..KeyRecord::default()
        };
        let principal = Principal::Key(Identity::of_key(&key, "id".into()).into());
        let known = [(Key::SourceIp, "198.51.100.1".to_owned())];
        let rights = Rights::new(&principal, "b", None, &known);
        let may_put = |place| rights.allows(Action::PUT_OBJECT, place);
        assert!(may_put(Place::Prefix("inbox/")) && may_put(Place::Prefix("inbox/2026/")));
        assert!(!may_put(Place::Prefix("")) && !may_put(Place::Object("inbox/a.txt")));
        assert!(!rights.allows(Action::GET_OBJECT, Place::Object("secret/a")));
        let mut entrances = rights.candidate_entrances();
        entrances.retain(|prefix| rights.is_entrance(prefix));
        assert_eq!(Vec::from_iter(entrances), ["home/ann/", "inbox/"]);
        let other = Rights::new(&principal, "other", None, &known);
        assert!(
            !other
                .candidate_entrances()
                .iter()
                .any(|prefix| other.is_entrance(prefix))
        );
    }
}
