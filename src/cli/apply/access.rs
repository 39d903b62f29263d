//! Plans the changes to a bucket's access control: its policy and its public access block.
//!
//! A tenant may have written both, and may have turned on ACLs. `public = false` must take effect in any case.

use hamster_node::admin::api::{BucketReport, BucketSetting};
use hamster_node::admin::rights::policy::{Statements, is_within};
use hamster_node::error::Result;
use hamster_node::text::quoted;
use s3::iam::policy::{Holder, Policy, S3_ARN};
use serde_json::json;
use toml::Table;

use super::buckets::Planner;
use super::elements::{from_xml, to_xml};
use super::file::Bucket;
use super::steps::{Action, GuardKind, Phase, Step};

/// The flag of a public access block that rejects public policies.
const BLOCK_POLICY: &str = "BlockPublicPolicy";
/// The flag that makes the public ACLs of the bucket and of its objects ineffective.
const IGNORE_ACLS: &str = "IgnorePublicAcls";
/// The flag that keeps anonymous callers out of a bucket with a public policy.
const RESTRICT_POLICY: &str = "RestrictPublicBuckets";

/// Returns the policy that `public = true` stands for: anyone may download the objects, but not list them.
pub fn public_policy(bucket: &str) -> String {
    let objects = format!("{S3_ARN}{bucket}/*");
    let statement =
        json!({"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": objects});
    json!({"Version": "2012-10-17", "Statement": [statement]}).to_string()
}

/// Returns a policy that denies every action to everyone.
fn closed_policy(bucket: &str) -> String {
    let resources = [format!("{S3_ARN}{bucket}"), format!("{S3_ARN}{bucket}/*")];
    json!({"Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": resources}}).to_string()
}

/// Adds the steps that give a bucket its declared policy and public access block. Each step is omitted if it would
/// change nothing:
///
/// 1. Add the new flags to the block.
/// 2. Turn `BlockPublicPolicy` off, if the file does so and the new policy needs that.
/// 3. Store the policy.
/// 4. Store the final block, which removes the flags that are no longer wanted.
pub fn plan_access(planner: &mut Planner<'_, '_>, bucket: &Bucket) -> Result<()> {
    let name = &planner.bucket.name.clone();
    let old_policy = planner.bucket.document(BucketSetting::Policy).to_owned();
    let new_policy = wanted_policy(planner, bucket)?;
    note_guests(planner, [&old_policy, &new_policy]);

    let present =
        from_xml(planner.bucket.document(BucketSetting::PublicAccessBlock))?.unwrap_or_default();
    let wanted = wanted_block(planner, bucket, &present);
    let is_public =
        !new_policy.is_empty() && Policy::stored(&new_policy, Holder::Bucket(name)).is_public();
    let widens_public_policy = is_public && !is_within(&new_policy, &old_policy);

    // While the policy changes, the block has the flags of both the present and the wanted block. `BlockPublicPolicy`
    // is not added yet if it would reject the new policy.
    let mut during = present.clone();
    for flag in wanted.keys().filter(|flag| is_set(&wanted, flag)) {
        if flag != BLOCK_POLICY || !widens_public_policy {
            during.insert(flag.clone(), true.into());
        }
    }
    if let Some(step) = block_step(planner, Phase::Restrictions, &during)? {
        planner.add(step.providing([GuardKind::BucketRestrictions.of(name)]))?;
    }

    let guards = [
        GuardKind::BucketRestrictions.of(name),
        GuardKind::UsersOfBucket.of(name),
    ];
    let only_gives = is_within(&old_policy, &new_policy);
    let phase = if is_within(&new_policy, &old_policy) {
        Phase::Restrictions
    } else if only_gives {
        Phase::BucketGrants
    } else {
        Phase::Replacements
    };

    // If the file turns `BlockPublicPolicy` off, do that before storing the public policy.
    let lifts_block =
        widens_public_policy && is_set(&present, BLOCK_POLICY) && !is_set(&wanted, BLOCK_POLICY);
    if lifts_block {
        during.insert(BLOCK_POLICY.to_owned(), false.into());
        if let Some(step) = block_step(planner, phase, &during)? {
            planner.add(step.needing(guards.clone()))?;
        }
    }

    // If the new policy cannot be stored, a fallback step stores only what both the old and the new policy allow.
    let field = if bucket.public.is_some() {
        "public"
    } else {
        "policy"
    };
    let restricted_part = common_policy(name, &old_policy, &new_policy);
    let preview = |text: &str| planner.preview(phase, BucketSetting::Policy, field, text);
    let fallback = match preview(&restricted_part) {
        Ok(fallback) => fallback,
        // A tenant can write a policy of which no part can be stored again. The bucket must not stay public because of
        // that, so fall back to denying everything.
        Err(_) if bucket.public.is_some() => preview(&closed_policy(name))?,
        Err(_) => None,
    };

    if let Some(mut step) =
        policy_step(planner, phase, field, &new_policy, bucket.policy.is_some())?
    {
        step.relies_on_earlier_steps |= lifts_block;
        if phase != Phase::Restrictions {
            step = step.needing(guards.clone());
        }
        if phase != Phase::BucketGrants {
            step = step.providing([GuardKind::BucketRestrictions.of(name)]);
        }
        let may_fail_alone =
            phase == Phase::Replacements || matches!(step.action, Action::Conflict(_));
        if may_fail_alone && let Some((fallback, _)) = fallback {
            step.fallback = Some(Box::new(fallback));
        }
        planner.add(step.providing([GuardKind::Policy.of(name)]))?;
    }

    // Set the final block only after the policy. If the block came first, it would reject a public policy in every
    // later run.
    match block_step(planner, Phase::BucketGrants, &wanted)? {
        Some(step) => planner.add(step.needing(guards).needing([GuardKind::Policy.of(name)])),
        None => Ok(()),
    }
}

/// Returns the policy that the bucket should have. The field `public` controls only the statements that apply to
/// everyone, and the other statements are kept.
fn wanted_policy(planner: &mut Planner<'_, '_>, bucket: &Bucket) -> Result<String> {
    let place = planner.place.at("public");
    let name = planner.bucket.name.clone();
    let present = planner.bucket.document(BucketSetting::Policy).to_owned();
    let is_public = match (
        planner.place.text("policy", bucket.policy.as_ref())?,
        bucket.public,
    ) {
        (Some(_), Some(_)) => {
            return Err(place.error("a bucket has only one policy: give either public or policy"));
        }
        (Some(policy), None) => return Ok(policy),
        (None, None) => return Ok(present),
        (None, Some(is_public)) => is_public,
    };

    let for_everyone = if is_public {
        public_policy(&name)
    } else {
        String::new()
    };
    let others = Statements::parse(&present)
        .unwrap_or_default()
        .without_everyone();
    if others.is_empty() {
        return Ok(for_everyone);
    }

    planner.plan.warnings.push(format!(
        "{place}: the bucket's policy has other statements, which are kept: `hamster bucket show {name}` shows them. \
         To replace them, declare the field policy"
    ));

    let wanted = others
        .and(&Statements::parse(&for_everyone).unwrap_or_default())
        .text();
    let has_same_effect = is_within(&wanted, &present) && is_within(&present, &wanted);
    Ok(if has_same_effect { present } else { wanted })
}

/// Returns the public access block that the bucket should have. A flag that the file does not mention keeps its value,
/// unless the file removes the whole block.
fn wanted_block(planner: &mut Planner<'_, '_>, bucket: &Bucket, present: &Table) -> Table {
    let declared = bucket.public_access_block.as_ref();
    let mut wanted = Table::new();
    if declared.is_none_or(|block| !block.is_empty()) {
        wanted.clone_from(present);
        wanted.extend(declared.cloned().unwrap_or_default());
    }

    // `IgnorePublicAcls` cancels the public grants in the ACLs of the bucket and of all its objects.
    let BucketReport {
        honours_acls,
        has_public_acl,
        ..
    } = planner.bucket;
    let decides_on_acls =
        declared.is_some_and(|block| block.is_empty() || block.contains_key(IGNORE_ACLS));
    if bucket.public.is_some() && honours_acls && !decides_on_acls {
        wanted.insert(IGNORE_ACLS.to_owned(), true.into());
    }

    let place = planner.place.at("public");
    let keeps_acls = honours_acls && !is_set(&wanted, IGNORE_ACLS);
    let may_expect_privacy =
        bucket.public == Some(false) || (has_public_acl && bucket.policy.is_some());
    if keeps_acls && has_public_acl && bucket.public == Some(false) {
        let why =
            "the bucket's ACL makes it public: set public-access-block.IgnorePublicAcls = true";
        let conflict = Step::conflict(&place, Phase::Restrictions, why);
        planner
            .plan
            .steps
            .push(conflict.providing([GuardKind::BucketRestrictions.of(&planner.bucket.name)]));
    } else if keeps_acls && may_expect_privacy {
        planner.plan.warnings.push(format!(
            "{place}: ACLs are on, so objects may still be public: set public-access-block.IgnorePublicAcls = true"
        ));
    }

    if bucket.public == Some(true) && declared.is_none() && is_set(&wanted, RESTRICT_POLICY) {
        planner.plan.warnings.push(format!(
            "{place}: the bucket's public access block keeps it private: declare that block, or remove it with \
             public-access-block = {{}}"
        ));
    }
    wanted
}

/// Records the bucket's *guests*: the keys that may be able to use it without permissions of their own.
fn note_guests(planner: &mut Planner<'_, '_>, policies: [&str; 2]) {
    let name = &planner.bucket.name;
    let guests = &mut planner.plan.guests;
    for text in policies.into_iter().filter(|text| !text.is_empty()) {
        let policy = Policy::stored(text, Holder::Bucket(name));
        guests.extend(
            policy
                .key_names()
                .map(|key| (name.clone(), Some(key.to_owned()))),
        );
        if policy.allows_everyone() {
            guests.insert((name.clone(), None));
        }
    }

    // The report does not show whether a block is suppressing ACLs, which would take effect once the block is removed.
    // Assume that it is.
    let block = planner.bucket.document(BucketSetting::PublicAccessBlock);
    if planner.bucket.honours_acls || !block.is_empty() {
        guests.insert((name.clone(), None));
    }
}

/// Returns the step that stores a policy. `is_spelt_out` is false if the file does not contain the policy's text, and
/// the policy was derived from the stored one. An error in such a policy is not the file's fault, so it is a [conflict
/// rather than a mistake](super::plan).
fn policy_step(
    planner: &mut Planner<'_, '_>,
    phase: Phase,
    field: &str,
    text: &str,
    is_spelt_out: bool,
) -> Result<Option<Step>> {
    let place = planner.place.at(field);
    let step = match planner.change(phase, BucketSetting::Policy, field, text) {
        Err(_) if !is_spelt_out => {
            let why = "the other statements of the bucket's policy cannot be kept: declare the whole policy instead";
            return Ok(Some(Step::conflict(place, phase, why)));
        }
        result => result?,
    };
    if !is_spelt_out || text.is_empty() {
        return Ok(step);
    }

    let policy = Policy::stored(text, Holder::Bucket(&planner.bucket.name));
    let unknown_key = policy
        .key_names()
        .find(|name| !planner.plan.keys.contains(*name));
    if step.is_none() {
        if let Some(name) = unknown_key {
            planner.plan.warnings.push(format!(
                "{place}: no key has the name {}, so its statements apply to nobody: if that key was renamed, \
                 change the policy too",
                quoted(name)
            ));
        }
        return Ok(None);
    }

    for warning in policy.warnings() {
        planner.plan.warnings.push(format!("{place}: {warning}"));
    }
    Ok(match unknown_key {
        Some(name) => Some(Step::conflict(
            place,
            phase,
            format!("no key has the name {}: declare it", quoted(name)),
        )),
        None => step,
    })
}

/// Returns a policy that allows no more than the old one. As far as the limit on its size permits, it also allows no
/// more than the new one.
fn common_policy(bucket: &str, old_text: &str, new_text: &str) -> String {
    let (Some(old), Some(new)) = (Statements::parse(old_text), Statements::parse(new_text)) else {
        return old_text.to_owned();
    };
    if old.is_within(&new) {
        return old_text.to_owned();
    }

    let holder = Holder::Bucket(bucket);
    let is_public = |text: &str| Policy::parse(text, holder).is_ok_and(|policy| policy.is_public());
    let mut common = old.intersection(&new, holder);
    // A public access block restricts a policy only while that policy is public. If the intersection is no longer
    // public, its statements for everyone would escape the block, so drop them.
    if is_public(old_text) && !is_public(&common.text()) {
        common = common.without_everyone();
    }

    let text = common.text();
    if Policy::parse(&text, holder).is_ok() {
        text
    } else {
        old.denials().text()
    }
}

fn block_step(planner: &mut Planner<'_, '_>, phase: Phase, block: &Table) -> Result<Option<Step>> {
    let setting = BucketSetting::PublicAccessBlock;
    let document = to_xml("PublicAccessBlockConfiguration", block)
        .map_err(|why| planner.place.at(setting.name()).error(why))?;
    planner.change(phase, setting, setting.name(), &document)
}

fn is_set(block: &Table, flag: &str) -> bool {
    block.get(flag).and_then(toml::Value::as_bool) == Some(true)
}
