//! Checks files against the state of a cluster, and derives the steps. It asks no node.

use std::collections::BTreeMap;

use engine::io::unix_ms;
use hamster_node::admin::api::{
    KafkaSettings, KeyRequest, Pair, Permissions, S3Settings, TargetRequest, WebhookSettings,
};
use hamster_node::error::Result;
use s3::iam::policy::{Holder, Policy};
use s3::iam::principal::bucket_and_prefix;

use super::file::{Contents, File, Key, Place, Target};
use super::state::State;
use super::steps::{Action, Plan};
use super::{buckets, quotas};
use crate::cli::access::key::parse_expiry;
use crate::cli::values::parse_period_ms;

/// What happens to the keys that no file declares.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OtherKeys {
    Keep,
    Revoke,
}

/// The buckets, keys or targets of all files, by name.
type Declared<'a, T> = BTreeMap<&'a str, (Place<'a>, &'a T)>;

/// Returns the steps that the files ask for. Those of keys and targets are included even if nothing differs.
///
/// # Errors
/// The first mistake, with its place.
pub fn plan(files: &[File], state: &State, other_keys: OtherKeys) -> Result<Plan> {
    let targets = declared(files, "targets", |contents| &contents.targets)?;
    let keys = declared(files, "keys", |contents| &contents.keys)?;
    let all_buckets = declared(files, "buckets", |contents| &contents.buckets)?;
    let (kept_buckets, buckets): (Declared<'_, _>, Declared<'_, _>) =
        all_buckets.into_iter().partition(|(name, (_, bucket))| {
            bucket.only_if_new == Some(true) && state.buckets.contains_key(*name)
        });
    let mut plan = Plan::default();
    plan_encryption(&mut plan, files, state)?;
    for (name, target) in &state.targets {
        plan.targets.insert(name.clone(), target.s3.is_some());
    }
    for (name, (place, target)) in &targets {
        plan_target(
            &mut plan,
            place,
            target_request(place, name, target)?,
            state,
        )?;
    }
    plan_quotas(&mut plan, files, state)?;
    // A bucket has its retention before a key can write to it, and its policy may name the keys.
    for (name, (place, bucket)) in &buckets {
        buckets::plan_settings(&mut plan, place, name, bucket, state)?;
    }
    for (name, key) in &state.keys {
        plan.keys.insert(name.clone(), key.access_key_id.clone());
    }
    let will_exist = |name: &str| {
        buckets.contains_key(name) || state.usage.get(name).is_some_and(|usage| !usage.is_absent)
    };
    if other_keys == OtherKeys::Revoke {
        plan.keys.retain(|name, _| keys.contains_key(name.as_str()));
    }
    // A new key must not precede a policy that denies it something, but a policy cannot precede a key that it names.
    for is_new in [false, true] {
        for (name, (place, key)) in &keys {
            if state.keys.contains_key(*name) != is_new {
                plan_key(&mut plan, place, name, key, state)?;
            }
        }
        for (name, (place, bucket)) in &buckets {
            if buckets::names_new_key(place, name, bucket, state)? == is_new {
                buckets::plan_policy(&mut plan, place, name, bucket, state)?;
            }
        }
    }
    for (place, key) in keys.values() {
        for entry in key.read.iter().chain(&key.write).flatten() {
            let (bucket, _) = bucket_and_prefix(entry);
            let warning = format!(
                "{place}: the bucket {bucket} does not exist: check the name, or declare the bucket"
            );
            if bucket != "*" && !will_exist(bucket) && !plan.warnings.contains(&warning) {
                plan.warnings.push(warning);
            }
        }
    }
    for (name, (place, bucket)) in &kept_buckets {
        buckets::check_kept(&mut plan, place, name, bucket, state)?;
    }
    plan_revocations(&mut plan, &keys, state)?;
    Ok(plan)
}

/// Adds a step for each key that the plan does not keep. Revoking a user takes its service accounts along, so they go first.
fn plan_revocations(plan: &mut Plan, keys: &Declared<'_, Key>, state: &State) -> Result<()> {
    let mut revoked = Vec::new();
    for key in state.keys.values() {
        if !plan.keys.contains_key(&key.name) {
            revoked.push(key);
        } else if let Some(user) = &key.parent
            && !plan.keys.contains_key(user)
            && let Some((place, _)) = keys.get(key.name.as_str())
        {
            return Err(place.error(format!(
                "--prune would revoke this service account with its user {user}: declare both, or neither"
            )));
        }
    }
    revoked.sort_by_key(|key| key.parent.is_none());
    for key in revoked {
        plan.revoke(&key.name);
    }
    Ok(())
}

fn declared<'a, T>(
    files: &'a [File],
    section: &str,
    select: impl Fn(&'a Contents) -> &'a BTreeMap<String, T>,
) -> Result<Declared<'a, T>> {
    let mut all = Declared::new();
    for file in files {
        for (name, item) in select(&file.contents) {
            let place = file.place(section).at(name);
            if let Some((first, _)) = all.insert(name.as_str(), (place.clone(), item)) {
                return Err(place.error(format!("it is also declared at {first}: remove one")));
            }
        }
    }
    Ok(all)
}

/// Adds the steps for tenants and folders. They precede the keys, so that no key can write before its quota exists.
fn plan_quotas(plan: &mut Plan, files: &[File], state: &State) -> Result<()> {
    let all = declared(files, "quotas", |contents| &contents.quotas)?;
    let prefixes: Vec<&str> = all.keys().copied().collect();
    for (prefix, (place, quota)) in &all {
        quotas::plan_quota(plan, place, (prefix, quota), &prefixes, state)?;
    }
    Ok(())
}

fn plan_encryption(plan: &mut Plan, files: &[File], state: &State) -> Result<()> {
    plan.is_encrypted = state.is_encrypted;
    let first_with = |value| {
        files
            .iter()
            .find(|file| file.contents.encrypt == Some(value))
    };
    if let Some(file) = first_with(true)
        && !plan.is_encrypted
    {
        plan.is_encrypted = true;
        plan.add(
            &file.place("encrypt"),
            "turn on encryption".to_owned(),
            Action::Encrypt,
        )?;
    }
    if let Some(file) = first_with(false)
        && plan.is_encrypted
    {
        return Err(file
            .place("encrypt")
            .error("encryption cannot be turned off: remove the line"));
    }
    Ok(())
}

fn if_given<T: Default + PartialEq>(settings: T) -> Option<T> {
    (settings != T::default()).then_some(settings)
}

fn target_request(place: &Place<'_>, name: &str, target: &Target) -> Result<TargetRequest> {
    Ok(TargetRequest {
        name: name.to_owned(),
        webhook: if_given(WebhookSettings {
            url: place.text("webhook", target.webhook.as_ref())?,
            batch: target.batch,
            new_signing_key: false,
        }),
        kafka: if_given(KafkaSettings {
            brokers: target.kafka.clone().unwrap_or_default(),
            topic: target.topic.clone(),
            tls: target.tls,
            sasl: target.sasl.map(Into::into),
            user: target.user.clone(),
        }),
        s3: if_given(S3Settings {
            endpoint: target.s3.clone(),
            region: target.region.clone(),
            access_key_id: place.text("access-key-id", target.access_key_id.as_ref())?,
            bandwidth: place.size("bandwidth", target.bandwidth.as_ref())?,
            allow_unencrypted: target.allow_unencrypted,
        }),
        secret: place.secret(target.secret.as_ref())?,
        ca: place.text("ca", target.ca.as_ref())?,
        open_to: target.open_to.clone().unwrap_or_default(),
        close: target.open_to.as_ref().is_some_and(Vec::is_empty),
    })
}

fn plan_target(
    plan: &mut Plan,
    place: &Place<'_>,
    request: TargetRequest,
    state: &State,
) -> Result<()> {
    let name = &request.name;
    if state.targets.contains_key(name) {
        return plan.add(
            place,
            format!("change the target {name}"),
            Action::Target(request),
        );
    }
    // The node's messages name the flags of `target add`, which are the fields here.
    let as_fields = |why: String| why.replace("--secret-file", "--secret").replace("--", "");
    request
        .check_new()
        .map_err(|why| place.error(as_fields(why)))?;
    plan.targets.insert(name.clone(), request.s3.is_some());
    plan.add(
        place,
        format!("add the target {name}"),
        Action::Target(request),
    )
}

fn plan_key(
    plan: &mut Plan,
    place: &Place<'_>,
    name: &str,
    key: &Key,
    state: &State,
) -> Result<()> {
    let stored = state.keys.get(name);
    let permissions = Permissions {
        read: key.read.clone().unwrap_or_default(),
        write: key.write.clone().unwrap_or_default(),
        policy: place
            .text("policy", key.policy.as_ref())?
            .filter(|text| !text.is_empty()),
        is_admin: key.admin.unwrap_or(false),
        is_read_only_admin: key.read_only_admin.unwrap_or(false),
    };
    if let Some(text) = &permissions.policy {
        let place = place.at("policy");
        let policy = Policy::parse(text, Holder::Key)
            .map_err(|why| place.error(format!("the policy is not valid: {why}")))?;
        plan.warnings.extend(
            policy
                .warnings()
                .iter()
                .map(|warning| format!("{place}: {warning}")),
        );
    }
    let request = KeyRequest {
        name: name.to_owned(),
        permissions: Some(permissions),
        expires_ms: key
            .expires
            .as_ref()
            .map(|text| expiry(&place.at("expires"), text, stored.is_none()))
            .transpose()?,
        web_identity: None,
        pair: credentials(plan, place, name, key)?,
        is_disabled: key.disabled.filter(|is_disabled| *is_disabled),
    };
    request.check().map_err(|why| place.error(why))?;
    if request.is_disabled.is_none() && stored.is_some_and(|stored| stored.is_disabled()) {
        plan.warnings.push(format!(
            "the key {name} stays disabled: `hamster key enable {name}` enables it"
        ));
    }
    let verb = if stored.is_some() { "change" } else { "create" };
    plan.add(
        place,
        format!("{verb} the key {name}"),
        Action::Key(request),
    )
}

/// Parses `expires` into milliseconds since 1970, or 0 for never.
fn expiry(place: &Place<'_>, text: &str, is_new: bool) -> Result<u64> {
    // A duration would move the expiry each time that the file is applied.
    let is_duration = parse_period_ms(text).is_ok();
    match parse_expiry(text) {
        Ok(_) if is_duration => {
            Err(place.error("a duration would end later each time: give a date such as 2030-01-31"))
        }
        Ok(time_ms) if is_new && (1..=unix_ms()).contains(&time_ms) => {
            Err(place.error("it has passed: give a later date"))
        }
        Ok(time_ms) => Ok(time_ms),
        Err(_) => Err(place.error("expected a date such as 2030-01-31, or never")),
    }
}

/// Returns the credentials that a key is to have; `None` if it keeps its own.
fn credentials(plan: &mut Plan, place: &Place<'_>, name: &str, key: &Key) -> Result<Option<Pair>> {
    let declared_id = place.text("access-key-id", key.access_key_id.as_ref())?;
    let secret = place.secret(key.secret.as_ref())?;
    let present_id = plan.keys.get(name);
    let keeps_id = present_id.is_some_and(|id| declared_id.is_none() || *id == declared_id);
    let (access_key_id, secret_access_key) = match (declared_id, secret) {
        (Some(id), Some(secret)) => (id, secret),
        (_, None) if keeps_id => return Ok(None),
        _ => {
            return Err(place
                .error("new credentials need both access-key-id and secret: add what is missing"));
        }
    };
    let mut others = plan.keys.iter().filter(|(other, _)| *other != name);
    if let Some((owner, _)) = others.find(|(_, id)| id.as_ref() == Some(&access_key_id)) {
        return Err(place
            .at("access-key-id")
            .error(format!("the key {owner} has this id: choose another")));
    }
    plan.keys
        .insert(name.to_owned(), Some(access_key_id.clone()));
    Ok(Some(Pair {
        access_key_id,
        secret_access_key,
    }))
}
