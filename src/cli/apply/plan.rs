//! Compares files with the state of a cluster, and derives the steps. This module sends no requests.
//!
//! A *mistake* is an error in a file that would be wrong for any cluster, and prevents the whole plan. A *conflict*
//! depends on the cluster's state, and becomes a step that fails.

use std::collections::BTreeMap;

use hamster_node::admin::api::{
    KafkaSettings, KeyReport, S3Settings, TargetRequest, WebhookSettings,
};
use hamster_node::error::Result;
use s3::iam::principal::bucket_and_prefix;

use super::at_start::SpentCredentials;
use super::file::{Bucket, Contents, File, Key, Place, Target};
use super::state::State;
use super::steps::{Action, GuardKind, Phase, Plan, Step};
use super::{buckets, keys, quotas};

/// What a plan depends on, besides the files and the cluster.
#[derive(Default)]
pub struct Options {
    /// Whether to revoke the keys that no file declares.
    pub prunes: bool,
    /// The names of the keys that may be given credentials that were revoked or replaced.
    pub revived_keys: Vec<String>,
    /// The access key id that signs the calls to an `--endpoint`.
    pub own_id: Option<String>,
    /// The credentials that must not be set at startup.
    pub spent: SpentCredentials,
}

impl Options {
    /// Whether this key signs the calls.
    pub fn is_own_key(&self, key: &KeyReport) -> bool {
        self.own_id.is_some() && key.access_key_id == self.own_id
    }
}

/// The buckets, keys or targets of all files, by name.
pub type Declared<'a, T> = BTreeMap<&'a str, (Place<'a>, &'a T)>;

/// Returns the steps that the files require. The steps for credentials and targets are always included, because only
/// the node can tell whether they differ.
///
/// # Errors
/// Returns the first mistake, with its file and line.
pub fn plan(files: &[File], state: &State, options: &Options) -> Result<Plan> {
    let targets = declared(files, "targets", |contents| &contents.targets)?;
    let keys = declared(files, "keys", |contents| &contents.keys)?;
    let buckets = declared(files, "buckets", |contents| &contents.buckets)?;

    // Collect the keys and targets that will exist, against which the settings of buckets are checked.
    let mut plan = Plan::default();
    plan.keys.extend(keys.keys().map(|name| (*name).to_owned()));
    if options.prunes {
        keys::keep_keys_of_other_managers(&mut plan, state);
    } else {
        plan.keys.extend(state.keys.keys().cloned());
    }
    for (name, target) in &state.targets {
        plan.targets.insert(name.clone(), target.s3.is_some());
    }

    plan_encryption(&mut plan, files, state);
    plan_quotas(&mut plan, files, state)?;
    for (name, (place, target)) in &targets {
        plan_target(
            &mut plan,
            place,
            target_request(place, name, target)?,
            state,
        )?;
    }

    // Plan the buckets before the keys. The steps for a key depend on the guards that the buckets' steps provide, and
    // on which buckets admit the key (`Plan::guests`).
    for (name, (place, bucket)) in &buckets {
        if bucket.only_if_new == Some(true) && state.buckets.contains_key(*name) {
            buckets::check_kept(&mut plan, place, (name, bucket), state)?;
        } else {
            buckets::plan_bucket(&mut plan, place, (name, bucket), state, options)?;
        }
    }
    keys::plan_keys(&mut plan, &keys, state, options)?;

    warn_of_missing_buckets(&mut plan, &keys, &buckets, state);
    Ok(plan)
}

fn warn_of_missing_buckets(
    plan: &mut Plan,
    keys: &Declared<'_, Key>,
    buckets: &Declared<'_, Bucket>,
    state: &State,
) {
    let will_exist = |name: &str| {
        buckets.contains_key(name) || state.usage.get(name).is_some_and(|usage| !usage.is_absent)
    };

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

/// Adds the steps for tenants and folders.
fn plan_quotas(plan: &mut Plan, files: &[File], state: &State) -> Result<()> {
    let all = declared(files, "quotas", |contents| &contents.quotas)?;
    let prefixes: Vec<&str> = all.keys().copied().collect();
    for (prefix, (place, quota)) in &all {
        quotas::plan_quota(plan, place, (prefix, quota), &prefixes, state)?;
    }
    Ok(())
}

fn plan_encryption(plan: &mut Plan, files: &[File], state: &State) {
    let first_with = |value| {
        files
            .iter()
            .find(|file| file.contents.encrypt == Some(value))
    };

    plan.is_encrypted = state.is_encrypted;
    if let Some(file) = first_with(true)
        && !plan.is_encrypted
    {
        plan.is_encrypted = true;
        let title = "turn on encryption".to_owned();
        let step = Step::new(
            file.place("encrypt"),
            Phase::Restrictions,
            title,
            Action::Encrypt,
        );
        plan.steps
            .push(step.providing([GuardKind::BucketRestrictions.of("*")]));
    }

    if let Some(file) = first_with(false)
        && plan.is_encrypted
    {
        let why = "encryption cannot be turned off: remove the line";
        plan.steps
            .push(Step::conflict(file.place("encrypt"), Phase::Settings, why));
    }
}

fn if_given<T: Default + PartialEq>(settings: T) -> Option<T> {
    (settings != T::default()).then_some(settings)
}

fn target_request(place: &Place<'_>, name: &str, target: &Target) -> Result<TargetRequest> {
    Ok(TargetRequest {
        name: name.to_owned(),
        webhook: if_given(WebhookSettings {
            url: place
                .text("webhook", target.webhook.as_ref())?
                .map(Into::into),
            batch: target.batch,
            new_signing_key: false,
        }),
        kafka: if_given(KafkaSettings {
            brokers: target.kafka.clone().unwrap_or_default(),
            topic: target.topic.clone(),
            tls: target.tls,
            sasl: target.sasl,
            user: target.user.clone(),
        }),
        s3: if_given(S3Settings {
            endpoint: target.s3.clone(),
            region: target.region.clone(),
            access_key_id: place.text("access-key-id", target.access_key_id.as_ref())?,
            bandwidth: place.size("bandwidth", target.bandwidth.as_ref())?,
            allow_unencrypted: target.allow_unencrypted,
        }),
        secret: place.secret(target.secret.as_ref())?.map(Into::into),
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
    let name = request.name.clone();
    let stored = state.targets.get(&name);

    // The users of a bucket can send its events to the targets that are open to it.
    let was_open = |bucket: &String| stored.is_some_and(|target| target.open_to.contains(bucket));
    let opened = request.open_to.iter().filter(|bucket| !was_open(bucket));
    let guards = Vec::from_iter(opened.map(|bucket| GuardKind::UsersOfBucket.of(bucket)));

    let step = if stored.is_some() {
        Step::new(
            place,
            Phase::Settings,
            format!("change the target {name}"),
            Action::Target(request),
        )
    } else if let Err(why) = request.check_new() {
        // The node's messages mention the flags of `target add`. Turn those into the names of the fields.
        Step::conflict(
            place,
            Phase::Settings,
            why.replace("--secret-file", "--secret").replace("--", ""),
        )
    } else {
        plan.targets.insert(name.clone(), request.s3.is_some());
        Step::new(
            place,
            Phase::Settings,
            format!("add the target {name}"),
            Action::Target(request),
        )
    };
    plan.add(
        place,
        step.needing(guards)
            .providing([GuardKind::Target.of(&name)]),
    )
}
