//! Checks that an import into an existing bucket in Hamster (the *target*) harms neither that bucket nor the copies.
//!
//! The bucket's policy could publish the copies. Its lifecycle rules could expire them immediately, because copies keep
//! their age. The bucket's own objects could be replaced, or become subject to the source's settings.
//!
//! The import keeps no state. It assumes that a bucket is the result of an earlier run if one of the bucket's first
//! keys has a copy of a version at the source.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use s3::iam::policy::{Holder, Policy};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::compare::compare;
use super::settings::{
    ACL, LIFECYCLE, OBJECT_LOCK, OWNERSHIP, POLICY, PUBLIC_ACCESS_BLOCK, VERSIONING, Versioning,
};
use super::{Bucket, Side, lifecycle};
use crate::copier::client::{Failure, Result, parse};

/// The maximum number of Hamster's keys that are looked up at the source, to find out whether the bucket holds copies.
const SAMPLE_KEYS: usize = 100;

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "PascalCase")]
struct ObjectLock {
    rule: Option<LockRule>,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "PascalCase")]
struct LockRule {
    default_retention: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Acl {
    access_control_list: Grants,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Grants {
    grant: Vec<Grant>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Grant {
    grantee: Grantee,
    permission: String,
}

#[derive(Deserialize)]
struct Grantee {
    #[serde(rename = "URI")]
    uri: Option<String>,
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(default, rename_all = "PascalCase")]
struct PublicAccessBlock {
    block_public_acls: bool,
    ignore_public_acls: bool,
    block_public_policy: bool,
    restrict_public_buckets: bool,
}

impl PublicAccessBlock {
    /// Returns the block that has the protections of both.
    fn union(&self, other: &Self) -> Self {
        Self {
            block_public_acls: self.block_public_acls || other.block_public_acls,
            ignore_public_acls: self.ignore_public_acls || other.ignore_public_acls,
            block_public_policy: self.block_public_policy || other.block_public_policy,
            restrict_public_buckets: self.restrict_public_buckets || other.restrict_public_buckets,
        }
    }

    fn to_xml(&self) -> String {
        format!(
            "<PublicAccessBlockConfiguration><BlockPublicAcls>{}</BlockPublicAcls><IgnorePublicAcls>{}</IgnorePublicAcls><BlockPublicPolicy>{}</BlockPublicPolicy><RestrictPublicBuckets>{}</RestrictPublicBuckets></PublicAccessBlockConfiguration>",
            self.block_public_acls,
            self.ignore_public_acls,
            self.block_public_policy,
            self.restrict_public_buckets
        )
    }
}

/// What the bucket in Hamster holds, judging by its first keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Contents {
    Nothing,
    Copies,
    OtherObjects,
}

impl Bucket<'_> {
    /// Fails unless the import may write to the bucket in Hamster. The arguments are the source's documents for those
    /// two settings.
    pub(super) fn check_target(&self, versioning: Option<&str>, lock: Option<&str>) -> Result<()> {
        let options = &self.importer.options;
        let is_partial = options.merges || !options.prefix.is_empty();
        if !self.exists_in_target {
            return Ok(());
        }

        // The operator has agreed that the whole bucket becomes an exact copy of the source.
        if options.deletes && !is_partial {
            return self.refuse_stale_settings();
        }

        let contents = self.target_contents()?;
        if contents != Contents::Copies && !options.merges {
            for setting @ (name, _) in [POLICY, LIFECYCLE] {
                if self.has_other_setting(setting)? {
                    return Err(self.needs_consent(&format!(
                        "a {name} setting of its own, which would apply to the copies"
                    )));
                }
            }
            if contents == Contents::OtherObjects && self.name != self.target_name {
                return Err(self.needs_consent(
                    "objects of its own, which newer ones of the same name would replace",
                ));
            }
        }

        // Versioning and Object Lock apply to the whole bucket, so do not change them for objects that are not part of
        // this import.
        let may_be_shared =
            is_partial || self.name != self.target_name || contents == Contents::OtherObjects;
        if may_be_shared && contents != Contents::Nothing {
            self.require_same::<Versioning>(VERSIONING, versioning)?;
            self.require_same::<ObjectLock>(OBJECT_LOCK, lock)?;
        }

        if options.merges {
            return Ok(());
        }
        self.refuse_stale_settings()
    }

    /// Fails if the bucket in Hamster has a setting that could publish or expire copies in a way that the source's
    /// setting does not.
    ///
    /// The import does not remove such a setting itself. The replacement can be set only after the objects have been
    /// copied, which may never happen, so the bucket would be without its Deny statements for an unknown time.
    fn refuse_stale_settings(&self) -> Result<()> {
        if let Some(current) = self.setting(Side::Target, POLICY)?
            && self.allows_everyone(&current)
        {
            if self.has_other_setting(POLICY)? {
                return Err(self.stale_setting(
                    "a policy that differs from the source's, and that opens objects to anonymous callers",
                    "remove those Allows, or the whole policy",
                ));
            }
            // The source may have suspended this policy with a public access block since the last run.
            self.tighten_block()?;
        }

        let grants = self.group_grants(Side::Target)?;
        if !grants.is_empty() {
            if !grants.is_subset(&self.group_grants(Side::Source)?) {
                return Err(self.stale_setting(
                    "an ACL with grants to groups that the source lacks",
                    "make its ACL private",
                ));
            }

            // A Deny statement overrides an ACL, but the source's policy is set only after the objects, if at all.
            // Until then, the grants would be unrestricted.
            let has_deny = self
                .setting(Side::Source, POLICY)?
                .is_some_and(|policy| policy.contains("Deny"));
            if has_deny
                && (self.setting(Side::Target, POLICY)?.is_none()
                    || self.has_other_setting(POLICY)?)
            {
                return Err(self.stale_setting(
                    "an ACL with grants to groups, but not the source's policy, which restricts them",
                    "make its ACL private",
                ));
            }

            self.tighten_block()?;
        }

        if let Some(current) = self.setting(Side::Target, LIFECYCLE)?
            && lifecycle::expires_more(&current, self.adapted_setting(LIFECYCLE)?.as_deref())
        {
            return Err(self.stale_setting(
                "lifecycle rules that the source lacks, and that would keep deleting objects",
                "remove those rules",
            ));
        }
        Ok(())
    }

    /// Returns the group and the permission of each grant that a bucket's ACL makes to a group.
    fn group_grants(&self, side: Side) -> Result<BTreeSet<(String, String)>> {
        let Some(document) = self.setting(side, ACL)? else {
            return Ok(BTreeSet::new());
        };
        let acl: Acl = parse(&document)?;
        let grants = acl.access_control_list.grant.into_iter();
        Ok(grants
            .filter_map(|grant| Some((grant.grantee.uri?, grant.permission)))
            .collect())
    }

    fn stale_setting(&self, possession: &str, remedy: &str) -> Failure {
        Failure::Invalid(format!(
            "{} in Hamster has {possession}, so nothing was copied: {remedy} in Hamster and run \
             the import again, or keep Hamster's settings with --merge",
            self.target_name
        ))
    }

    fn needs_consent(&self, possession: &str) -> Failure {
        Failure::Invalid(format!(
            "{} in Hamster has {possession}: remove that, import into another bucket, or keep it with --merge",
            self.target_name
        ))
    }

    fn target_contents(&self) -> Result<Contents> {
        let mut contents = Contents::Nothing;
        for key_versions in self.list_target().under("").take(SAMPLE_KEYS) {
            let key_versions = key_versions?;
            let originals = match self.list_source().versions_of(&key_versions.key) {
                // MinIO rejects a request for a key that it could not store.
                Err(failure) if matches!(failure.status(), Some(400 | 403)) => Vec::new(),
                listed => listed?,
            };
            if !compare(&originals, &key_versions.versions).pairs.is_empty() {
                return Ok(Contents::Copies);
            }
            contents = Contents::OtherObjects;
        }
        Ok(contents)
    }

    /// Whether the bucket in Hamster has a setting that the import would not have given it.
    fn has_other_setting(&self, setting: (&str, &str)) -> Result<bool> {
        let Some(current) = self.setting(Side::Target, setting)? else {
            return Ok(false);
        };
        let adapted = self.adapted_setting(setting)?;
        Ok(!adapted.is_some_and(|adapted| is_same(&current, &adapted)))
    }

    /// Returns the source's setting as the import would give it to Hamster; `None` if it would give none.
    fn adapted_setting(&self, setting @ (name, _): (&str, &str)) -> Result<Option<String>> {
        let original = self.setting(Side::Source, setting)?;
        Ok(original.and_then(|original| self.adapt(name, original).ok()?.document))
    }

    /// Gives the bucket in Hamster each protection of the source's public access block, and removes none. Returns
    /// whether the resulting block is stricter than the source's.
    pub(super) fn tighten_block(&self) -> Result<bool> {
        let Some(original) = self.setting(Side::Source, PUBLIC_ACCESS_BLOCK)? else {
            return Ok(false);
        };
        let original: PublicAccessBlock = parse(&original)?;
        let current: Option<PublicAccessBlock> = if self.exists_in_target {
            let document = self.setting(Side::Target, PUBLIC_ACCESS_BLOCK)?;
            document.as_deref().map(parse).transpose()?
        } else {
            None
        };

        let union = original.union(current.as_ref().unwrap_or(&original));
        if current.as_ref() != Some(&union) {
            self.set(PUBLIC_ACCESS_BLOCK.0, &union.to_xml())?;
        }
        Ok(union != original)
    }

    /// Whether a policy for the bucket in Hamster grants any permission to anonymous callers.
    pub(super) fn allows_everyone(&self, policy: &str) -> bool {
        Policy::stored(policy, Holder::Bucket(self.target_name)).allows_everyone()
    }

    /// Fails if copying a setting would change the bucket in Hamster.
    fn require_same<T: DeserializeOwned + PartialEq>(
        &self,
        setting @ (name, _): (&str, &str),
        original: Option<&str>,
    ) -> Result<()> {
        let Some(original) = original else {
            return Ok(());
        };

        let current = self.setting(Side::Target, setting)?;
        if current.as_deref().map(parse::<T>).transpose()? == Some(parse(original)?) {
            return Ok(());
        }

        Err(Failure::Invalid(format!(
            "{} has objects already, and the source's different {name} setting would apply to all of them: make \
             that setting the same by hand, or import into an empty bucket",
            self.target_name
        )))
    }

    /// Whether the bucket in Hamster has this policy, or these lifecycle rules.
    pub(super) fn has_setting(&self, setting: (&str, &str), document: &str) -> Result<bool> {
        if !self.exists_in_target {
            return Ok(false);
        }
        let current = self.setting(Side::Target, setting)?;
        Ok(current.is_some_and(|current| is_same(&current, document)))
    }

    /// Whether setting these ownership controls could bring old grants back into effect. Objects keep their grants
    /// while ACLs are disabled. Copies have no grants, so only objects from before this run matter.
    pub(super) fn may_revive_grants(&self, ownership_controls: &str) -> Result<bool> {
        if !self.had_objects || !enables_acls(ownership_controls) {
            return Ok(false);
        }
        let current = self.setting(Side::Target, OWNERSHIP)?;
        Ok(!current.as_deref().is_some_and(enables_acls))
    }

    /// Fails if setting this document, or removing the setting if it is `None`, could expire or publish versions that
    /// only Hamster has.
    pub(super) fn protect_own_versions(
        &self,
        setting: (&str, &str),
        document: Option<&str>,
    ) -> Result<()> {
        if ![POLICY, LIFECYCLE].contains(&setting) || !self.has_own_versions.load(Ordering::Relaxed)
        {
            return Ok(());
        }
        if let Some(document) = document
            && self.has_setting(setting, document)?
        {
            return Ok(());
        }
        Err(Failure::Invalid(
            "the source's setting would also apply to the versions that only Hamster has; remove those versions \
             with --delete, or change the setting by hand".to_owned(),
        ))
    }
}

fn enables_acls(ownership_controls: &str) -> bool {
    !ownership_controls.contains("BucketOwnerEnforced")
}

/// Whether two policies, or two lifecycle configurations, are the same.
fn is_same(first: &str, second: &str) -> bool {
    let as_json = |text: &str| serde_json::from_str(text).ok().map(with_sorted_lists);
    match as_json(first) {
        Some(policy) => Some(policy) == as_json(second),
        None => lifecycle::is_same(first, second),
    }
}

/// Sorts all lists in a policy. Their order has no meaning, and MinIO returns them in a different order each time.
fn with_sorted_lists(json: Value) -> Value {
    match json {
        Value::Array(items) => {
            let mut items: Vec<Value> = items.into_iter().map(with_sorted_lists).collect();
            items.sort_by_cached_key(Value::to_string);
            Value::Array(items)
        }
        Value::Object(members) => members
            .into_iter()
            .map(|(name, value)| (name, with_sorted_lists(value)))
            .collect(),
        other => other,
    }
}
