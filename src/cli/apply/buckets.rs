//! Plans the steps for one bucket. Each declared setting is parsed and serialised as a node would do it, so that
//! settings can be compared by their text.
//!
//! A tenant can change most settings. An error that depends on the present settings is therefore a
//! [conflict](super::plan), which fails one step, and never a mistake in the file. [`steps`](super::steps) explains the
//! phases and guards that order the steps.

use std::collections::BTreeMap;

use futures_lite::future::block_on;
use hamster_node::admin::api::{
    BucketReport, BucketSetting, ENCRYPTION_AES256, HistoryRequest, NewBucket, QuotaRequest,
    SettingRequest, VERSIONING_ENABLED, VERSIONING_SUSPENDED,
};
use hamster_node::error::Result;
use hamster_node::text;
use raft::state::command::Setting;
use raft::state::record::Tag;
use toml::{Table, Value};

use super::access::plan_access;
use super::elements::{from_xml, to_xml};
use super::file::{Bucket, Place};
use super::plan::Options;
use super::state::State;
use super::steps::{Action, Guard, GuardKind, Phase, Plan, Step};
use super::words;
use crate::cli::values::{parse_bucket, parse_window};

/// Adds the steps that create a bucket if necessary, and give it all declared settings.
///
/// # Errors
/// Returns the first mistake, with its file and line.
pub fn plan_bucket(
    plan: &mut Plan,
    place: &Place<'_>,
    (name, bucket): (&str, &Bucket),
    state: &State,
    options: &Options,
) -> Result<()> {
    parse_bucket(name).map_err(|why| place.error(why))?;

    let stored = state.buckets.get(name);
    let mut planner = Planner {
        plan,
        place,
        state,
        bucket: BucketReport {
            name: name.to_owned(),
            ..stored.cloned().unwrap_or_default()
        },
    };

    if stored.is_none() {
        planner.create(bucket)?;
    }
    planner.history(bucket, options)?;
    planner.versioning_and_lock(bucket)?;
    planner.encryption(bucket.encryption)?;
    planner.quotas(bucket)?;
    plan_access(&mut planner, bucket)?;
    planner.other_settings(bucket)?;
    planner.suspend_versioning(bucket)
}

/// Checks the declaration of an existing bucket that `only-if-new` leaves unchanged, and warns if the bucket differs
/// from the declaration.
///
/// # Errors
/// Returns the first mistake, with its file and line.
pub fn check_kept(
    plan: &mut Plan,
    place: &Place<'_>,
    declared: (&str, &Bucket),
    state: &State,
) -> Result<()> {
    let count_steps = |state: &State| -> Result<usize> {
        let mut trial = Plan {
            is_encrypted: plan.is_encrypted,
            targets: plan.targets.clone(),
            keys: plan.keys.clone(),
            ..Plan::default()
        };
        plan_bucket(&mut trial, place, declared, state, &Options::default())?;
        Ok(trial.steps.len())
    };

    // Planning for an empty cluster finds the mistakes. Planning for the real one finds the differences.
    count_steps(&State::default())?;
    if !matches!(count_steps(state), Ok(0)) {
        plan.warnings.push(format!(
            "{place}: the bucket has other settings, and keeps them because of only-if-new"
        ));
    }
    Ok(())
}

/// Adds the steps for the settings of one bucket.
pub struct Planner<'a, 'b> {
    pub plan: &'a mut Plan,
    pub place: &'a Place<'b>,
    state: &'a State,
    /// The bucket as it will be after the steps so far.
    pub bucket: BucketReport,
}

impl Planner<'_, '_> {
    /// Adds a step that runs only if the bucket exists.
    pub fn add(&mut self, step: Step) -> Result<()> {
        let step = step.needing([self.guard(GuardKind::Bucket)]);
        self.plan.add(self.place, step)
    }

    /// Validates the document that a field declares for a setting. If the bucket's present document differs, returns
    /// the step that changes it. The caller must add that step to the plan.
    pub fn change(
        &mut self,
        phase: Phase,
        setting: BucketSetting,
        field: &str,
        document: &str,
    ) -> Result<Option<Step>> {
        let Some((step, document)) = self.preview(phase, setting, field, document)? else {
            return Ok(None);
        };
        self.bucket
            .settings
            .insert(setting.name().to_owned(), document);
        Ok(Some(step))
    }

    /// Like [`Planner::change`], but does not assume that the step will run. Also returns the document that the step
    /// would store.
    pub fn preview(
        &self,
        phase: Phase,
        setting: BucketSetting,
        field: &str,
        document: &str,
    ) -> Result<Option<(Step, String)>> {
        let place = self.place.at(field);
        let name = &self.bucket.name;
        let old = self.bucket.document(setting);
        // Compare before parsing, because this version may no longer accept a stored policy.
        if document == old {
            return Ok(None);
        }

        let value = block_on(setting.parse(name, document)).map_err(|why| place.error(why))?;
        let new = BucketSetting::document(&value);
        if new == old {
            return Ok(None);
        }

        let targets = targets_of(&value);
        for (target, is_s3) in &targets {
            if self.plan.targets.get(*target) != Some(is_s3) {
                let kind = if *is_s3 { "S3" } else { "webhook or Kafka" };
                let why = format!(
                    "no {kind} target has the name {target}: declare it in [targets.{target}]"
                );
                return Ok(Some((Step::conflict(place, phase, why), old.to_owned())));
            }
        }

        let request = SettingRequest {
            bucket: name.clone(),
            setting: setting.name().to_owned(),
            document: new.clone(),
            dry_run: false,
            precedes_keys: true,
        };
        let mut step = Step::new(place, phase, self.title(), Action::Setting(request))
            .showing(words::setting(setting, old, &new))
            .needing(
                targets
                    .iter()
                    .map(|(target, _)| GuardKind::Target.of(target)),
            );
        step.relies_on_earlier_steps = !self.state.buckets.contains_key(name);
        Ok(Some((step, new)))
    }

    fn title(&self) -> String {
        format!("change the bucket {}", self.bucket.name)
    }

    fn guard(&self, kind: GuardKind) -> Guard {
        kind.of(&self.bucket.name)
    }

    /// Returns the guards that a step provides if it makes the bucket keep deleted objects.
    fn retention_guards(&self) -> [Guard; 2] {
        [GuardKind::Retention, GuardKind::BucketRestrictions].map(|kind| self.guard(kind))
    }

    fn has(&self, setting: BucketSetting) -> bool {
        !self.bucket.document(setting).is_empty()
    }

    fn keeps_versions(&self) -> bool {
        self.bucket.document(BucketSetting::Versioning) == VERSIONING_ENABLED
    }

    /// Adds a step that always fails, and on which no other step depends.
    fn conflict(&mut self, field: &str, why: impl ToString) {
        self.plan
            .steps
            .push(Step::conflict(self.place.at(field), Phase::Settings, why));
    }

    fn create(&mut self, bucket: &Bucket) -> Result<()> {
        let name = &self.bucket.name;
        // Set the window at creation, because a later step could not shorten the default window. If there is no
        // default, omit the field, because the cluster may be too old to support it.
        let declared_window_s = declared_window_s(self.place, bucket)?;
        let request = NewBucket {
            name: name.clone(),
            object_lock: false,
            history_window_s: if self.state.default_history_s > 0 {
                declared_window_s
            } else {
                None
            },
        };

        let step = match self.state.unreadable_buckets.get(name) {
            Some(error) => Step::conflict(self.place, Phase::Restrictions, error),
            None => {
                let title = format!("create the bucket {name}");
                Step::new(
                    self.place,
                    Phase::Restrictions,
                    title,
                    Action::CreateBucket(request),
                )
            }
        };
        let guards =
            [GuardKind::Bucket, GuardKind::BucketRestrictions].map(|kind| self.guard(kind));
        self.plan.add(self.place, step.providing(guards))
    }

    /// Plans the window and the limit of the history. It never shortens the window, because an outdated file would then
    /// destroy history.
    fn history(&mut self, bucket: &Bucket, options: &Options) -> Result<()> {
        let name = self.bucket.name.clone();
        let usage = self.state.usage.get(&name).cloned().unwrap_or_default();
        let gets_default = !self.state.buckets.contains_key(&name) && bucket.history.is_none();
        let old_window_s = if gets_default {
            self.state.default_history_s
        } else {
            usage.history_window_s.unwrap_or(0)
        };

        let mut request = HistoryRequest {
            bucket: name.clone(),
            ..HistoryRequest::default()
        };
        let mut phrases = Vec::new();
        if let (Some(text), Some(window_s)) =
            (&bucket.history, declared_window_s(self.place, bucket)?)
        {
            if window_s < old_window_s {
                self.plan.warnings.push(format!(
                    "{}: the bucket keeps its longer window; to shorten it, which destroys history, run `hamster \
                     history {name} --window {text}` on a node",
                    self.place.at("history")
                ));
            } else if window_s > old_window_s {
                request.window_s = Some(window_s);
                phrases.push(format!("keep a history of {text}"));
            }
        }

        let old_limit = usage.history_limit_bytes;
        let limit = self
            .place
            .size("history-limit", bucket.history_limit.as_ref())?;
        if let Some(phrase) = words::byte_limit("the limit of its history", old_limit, limit) {
            if request.window_s.unwrap_or(old_window_s) == 0 {
                self.conflict("history-limit", "it needs a window: set history too");
            } else if options.own_id.is_some() && !is_lower(limit, old_limit) {
                let why = format!(
                    "cannot raise or remove the history-limit of {} with an S3 credential, because a stolen key \
                     could then fill the cluster: apply the file on a node's machine, with --data-dir instead of \
                     --endpoint",
                    text::bytes(old_limit.unwrap_or(0))
                );
                self.conflict("history-limit", why);
            } else {
                request.limit_bytes = limit;
                phrases.push(phrase);
            }
        }

        if phrases.is_empty() {
            return Ok(());
        }

        let step = Step::new(
            self.place,
            Phase::Restrictions,
            self.title(),
            Action::History(request),
        );
        self.add(step.showing(phrases).providing(self.retention_guards()))
    }

    fn versioning_and_lock(&mut self, bucket: &Bucket) -> Result<()> {
        let wants_lock = bucket.object_lock == Some(true);
        let wants_retention = bucket
            .retention
            .as_ref()
            .is_some_and(|retention| !retention.is_empty());
        if wants_retention && !wants_lock {
            return Err(self
                .place
                .at("retention")
                .error("it needs Object Lock: add object-lock = true"));
        }
        if bucket.versioning == Some(false) && wants_lock {
            return Err(self
                .place
                .at("versioning")
                .error("object-lock needs versioning: set versioning = true"));
        }

        if (wants_lock || bucket.versioning == Some(true))
            && let Some(step) = self.change(
                Phase::Restrictions,
                BucketSetting::Versioning,
                "versioning",
                VERSIONING_ENABLED,
            )?
        {
            self.add(step.providing(self.retention_guards()))?;
        }

        let has_lock = self.has(BucketSetting::ObjectLock);
        if bucket.object_lock == Some(false) && has_lock {
            self.conflict(
                "object-lock",
                "Object Lock cannot be turned off: remove the line",
            );
        }

        if (wants_lock && !has_lock) || (has_lock && bucket.retention.is_some()) {
            self.object_lock(bucket.retention.as_ref())?;
        } else if !wants_lock && self.has_default_retention()? {
            // Anyone who may configure the bucket can set a default retention, and a COMPLIANCE retention on an object
            // can never be lifted.
            self.plan.warnings.push(format!(
                "{}: the bucket has a default retention that locks every new object, but the file does not declare \
                 it: declare it, or remove it with retention = {{}}",
                self.place
            ));
        }
        Ok(())
    }

    fn has_default_retention(&self) -> Result<bool> {
        let lock = from_xml(self.bucket.document(BucketSetting::ObjectLock))?;
        Ok(lock.is_some_and(|lock| lock.contains_key("Rule")))
    }

    fn object_lock(&mut self, retention: Option<&Table>) -> Result<()> {
        let mut lock = table_of("ObjectLockEnabled", "Enabled");
        if let Some(retention) = retention.filter(|retention| !retention.is_empty()) {
            let rule = table_of("DefaultRetention", Value::Table(retention.clone()));
            lock.extend(table_of("Rule", rule));
        }

        let field = if retention.is_some() {
            "retention"
        } else {
            "object-lock"
        };
        let document = to_xml("ObjectLockConfiguration", &lock)
            .map_err(|why| self.place.at(field).error(why))?;

        // A retention that replaces another may be shorter, and so lets the bucket's users delete more.
        let replaces_retention = self.has_default_retention()?;
        let phase = if replaces_retention {
            Phase::Replacements
        } else {
            Phase::Restrictions
        };
        let Some(step) = self.change(phase, BucketSetting::ObjectLock, field, &document)? else {
            return Ok(());
        };

        let needs = replaces_retention.then(|| self.guard(GuardKind::UsersOfBucket));
        self.add(step.needing(needs).providing(self.retention_guards()))
    }

    fn encryption(&mut self, declared: Option<bool>) -> Result<()> {
        let step = match (declared, self.plan.is_encrypted) {
            (None, _) | (Some(false), false) => None,
            (Some(true), true) => self.change(
                Phase::Restrictions,
                BucketSetting::Encryption,
                "encryption",
                ENCRYPTION_AES256,
            )?,
            (Some(true), false) => {
                let why = "the cluster does not encrypt: add encrypt = true at the top of the file";
                Some(Step::conflict(
                    self.place.at("encryption"),
                    Phase::Restrictions,
                    why,
                ))
            }
            (Some(false), true) => {
                self.conflict(
                    "encryption",
                    "the cluster encrypts all buckets: remove the line",
                );
                None
            }
        };

        match step {
            Some(step) => self.add(step.providing([self.guard(GuardKind::BucketRestrictions)])),
            None => Ok(()),
        }
    }

    fn quotas(&mut self, bucket: &Bucket) -> Result<()> {
        let usage = self
            .state
            .usage
            .get(&self.bucket.name)
            .cloned()
            .unwrap_or_default();
        let bytes = self
            .place
            .size("quota-bytes", bucket.quota_bytes.as_ref())?;
        let objects = bucket.quota_objects;
        let no_change = QuotaRequest {
            bucket: self.bucket.name.clone(),
            bytes: None,
            objects: None,
        };

        for (phrase, is_restriction, request) in [
            (
                words::byte_limit("the quota of bytes", usage.quota_bytes, bytes),
                is_lower(bytes, usage.quota_bytes),
                QuotaRequest {
                    bytes,
                    ..no_change.clone()
                },
            ),
            (
                words::count_limit("the quota of objects", usage.quota_objects, objects),
                is_lower(objects, usage.quota_objects),
                QuotaRequest {
                    objects,
                    ..no_change.clone()
                },
            ),
        ] {
            let Some(phrase) = phrase else {
                continue;
            };
            let step = |phase| {
                Step::new(self.place, phase, self.title(), Action::Quota(request)).showing([phrase])
            };
            let step = if is_restriction {
                step(Phase::Restrictions).providing([self.guard(GuardKind::BucketRestrictions)])
            } else {
                step(Phase::BucketGrants).needing([self.guard(GuardKind::UsersOfBucket)])
            };
            self.add(step)?;
        }
        Ok(())
    }

    fn other_settings(&mut self, bucket: &Bucket) -> Result<()> {
        let mut documents = Vec::new();
        documents.extend(
            bucket
                .storage_class
                .clone()
                .map(|class| (BucketSetting::StorageClass, class)),
        );
        documents.extend(
            bucket
                .tags
                .as_ref()
                .map(|tags| (BucketSetting::Tags, tags_document(tags))),
        );
        for (setting, root, table) in [
            (
                BucketSetting::Lifecycle,
                "LifecycleConfiguration",
                &bucket.lifecycle,
            ),
            (BucketSetting::Cors, "CORSConfiguration", &bucket.cors),
            (
                BucketSetting::Website,
                "WebsiteConfiguration",
                &bucket.website,
            ),
            (
                BucketSetting::Notification,
                "NotificationConfiguration",
                &bucket.notification,
            ),
            (
                BucketSetting::Replication,
                "ReplicationConfiguration",
                &bucket.replication,
            ),
        ] {
            if let Some(table) = table {
                let document =
                    to_xml(root, table).map_err(|why| self.place.at(setting.name()).error(why))?;
                documents.push((setting, document));
            }
        }

        for (setting, document) in documents {
            let Some(mut step) =
                self.change(Phase::Settings, setting, setting.name(), &document)?
            else {
                continue;
            };
            // Lifecycle rules start deleting immediately, so the settings that keep deleted objects must come first.
            if setting == BucketSetting::Lifecycle && self.has(setting) {
                step = step.needing([self.guard(GuardKind::Retention)]);
            }
            if setting == BucketSetting::Replication && self.has(setting) && !self.keeps_versions()
            {
                step.action = Action::Conflict(
                    "replication needs versioning: set versioning = true".to_owned(),
                );
            }
            self.add(step)?;
        }
        Ok(())
    }

    /// Plans the suspension of versioning. This comes last, because the replication rules must be removed first.
    fn suspend_versioning(&mut self, bucket: &Bucket) -> Result<()> {
        if bucket.versioning != Some(false) || !self.keeps_versions() {
            return Ok(());
        }

        for setting in [BucketSetting::ObjectLock, BucketSetting::Replication] {
            if self.has(setting) {
                self.conflict(
                    "versioning",
                    format!(
                        "the bucket has the setting {}, which needs versioning: set versioning \
                         = true",
                        setting.name()
                    ),
                );
                return Ok(());
            }
        }

        let guards =
            [GuardKind::BucketRestrictions, GuardKind::UsersOfBucket].map(|kind| self.guard(kind));
        match self.change(
            Phase::BucketGrants,
            BucketSetting::Versioning,
            "versioning",
            VERSIONING_SUSPENDED,
        )? {
            Some(step) => self.add(step.needing(guards)),
            None => Ok(()),
        }
    }
}

/// Whether a declared limit allows less than the present one. 0 and `None` mean no limit.
fn is_lower(declared: Option<u64>, present: Option<u64>) -> bool {
    let [declared, present] =
        [declared, present].map(|limit| limit.filter(|limit| *limit != 0).unwrap_or(u64::MAX));
    declared < present
}

/// Returns the targets that a setting refers to. The flag is true if the target must be an S3 server.
fn targets_of(value: &Setting) -> Vec<(&str, bool)> {
    match value {
        Setting::Notifications(all) => all
            .rules
            .iter()
            .map(|rule| (rule.target.as_str(), false))
            .collect(),
        Setting::Replication(all) => all
            .rules
            .iter()
            .map(|rule| (rule.target.as_str(), true))
            .collect(),
        _ => Vec::new(),
    }
}

fn tags_document(tags: &BTreeMap<String, String>) -> String {
    let mut list = Vec::new();
    for (key, value) in tags.clone() {
        list.push(Tag { key, value });
    }
    let mut out = Vec::new();
    s3::xml::tags::write(&list, &mut out);
    String::from_utf8_lossy(&out).into_owned()
}

fn declared_window_s(place: &Place<'_>, bucket: &Bucket) -> Result<Option<u64>> {
    let window_s = bucket.history.as_deref().map(parse_window).transpose();
    window_s.map_err(|why| place.at("history").error(why))
}

fn table_of(name: &str, value: impl Into<Value>) -> Table {
    Table::from_iter([(name.to_owned(), value.into())])
}
