//! Runs the plans for random clusters and files against a model, and asks S3's own evaluator who may do what after each
//! step.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use futures_lite::future::block_on;
use hamster_node::admin::api::{BucketReport, BucketSetting, KeyReport, Permissions};
use hamster_node::error::{Error, Result};
use raft::state::command::Setting;
use raft::state::record::{BucketRecord, KeyRecord, Ownership, PublicAccessBlock};
use s3::iam::access::{Bucket, Object, Request, arn};
use s3::iam::action::Action as S3Action;
use s3::iam::context::{Context, Key, Value};
use s3::iam::policy::{Holder, Policy};
use s3::iam::principal::{Identity, Principal};
use serde_json::json;

use super::file::File;
use super::plan::{Options, plan};
use super::state::State;
use super::steps::{Action, Executor, Outcome, Phase, Plan, Step};

const BUCKETS: [&str; 2] = ["one", "two"];
const KEYS: [&str; 2] = ["ann", "bob"];
/// Any short text that is outside the file can be a secret.
const SECRET: &str = "{ file = '/proc/sys/kernel/random/boot_id' }";

#[test]
fn no_step_and_no_failure_gives_a_right_that_neither_the_old_state_nor_the_new_one_gives() {
    for seed in 0..200 {
        let mut random = Random(seed);
        let old = random.cluster();
        let text = random.file();
        let options = Options {
            prunes: random.below(4) == 0,
            ..Options::default()
        };
        let planned = |cluster: &Cluster| plan_for(&text, cluster, &options);
        let first_plan = planned(&old);

        let mut complete = Model::new(&old, None);
        let report = first_plan.run(|_| true, &mut complete).unwrap();
        let new = complete.cluster.clone();
        // Only a block against a public policy conflicts, and then the declared state is never reached.
        if !report.skipped.is_empty() {
            assert!(complete.has_refused_policy, "seed {seed}:\n{text}");
            continue;
        }
        let is_settled = |step: &Step| matches!(step.action, Action::Credentials(_));
        assert!(
            planned(&new).steps.iter().all(is_settled),
            "seed {seed} does not settle:\n{text}"
        );

        let allowed = &old.rights() | &new.rights();
        for failing_step in (0..complete.attempts).map(Some).chain([None]) {
            let mut model = Model::new(&old, failing_step);
            let report = first_plan.run(|_| true, &mut model).unwrap();
            assert_eq!(report.skipped.is_empty(), failing_step.is_none());

            let excess = &model.rights_so_far - &allowed;
            assert!(
                excess.is_empty(),
                "seed {seed}, failing {failing_step:?}: {excess:?}\n{old:#?}\n{text}"
            );
            assert!(
                model
                    .cluster
                    .leaked
                    .is_subset(&(&new.leaked | &model.failed_rotations)),
                "seed {seed}"
            );

            let mut rerun = Model::new(&model.cluster, None);
            planned(&model.cluster).run(|_| true, &mut rerun).unwrap();
            assert!(
                rerun.rights_so_far.is_subset(&allowed),
                "seed {seed}, rerun after {failing_step:?}:\n{old:#?}\n{text}"
            );
            assert_eq!(
                rerun.cluster.rights(),
                new.rights(),
                "seed {seed}, rerun after {failing_step:?}:\n{old:#?}\n{text}"
            );
        }
    }
}

#[test]
fn a_failed_restriction_holds_back_only_the_grants_that_rely_on_it() {
    let mut cluster = Cluster::default();
    for name in BUCKETS {
        cluster.buckets.insert(name, BucketRecord::default());
    }
    let folder = arn("one", Some("a/*"));
    let deny = json!({"Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": folder}});
    let text = format!(
        "[buckets.one]\npolicy = '{deny}'\n[buckets.two]\n\
         [keys.ann]\naccess-key-id = 'ann'\nsecret = {SECRET}\nread = ['one']\n\
         [keys.bob]\naccess-key-id = 'bob'\nsecret = {SECRET}\nread = ['two']\n"
    );

    let plan = plan_for(&text, &cluster, &Options::default());
    let mut model = Model::new(&cluster, Some(0));
    let report = plan.run(|_| true, &mut model).unwrap();

    assert_eq!(
        report.changes,
        ["create the key bob with the access key id bob: allow reading two"]
    );
    let (phase, cause) = &report.skipped[1];
    assert_eq!(*phase, Phase::KeyGrants);
    assert!(
        cause
            .to_string()
            .contains("keys.ann: held back until f:2: buckets.one.policy"),
        "{cause}"
    );
}

fn plan_for(text: &str, cluster: &Cluster, options: &Options) -> Plan {
    let file = File::parse(Path::new("f"), text).unwrap();
    plan(&[file], &cluster.state(), options).unwrap()
}

/// A caller, an action and a resource.
type Right = (&'static str, &'static str, String);

#[derive(Clone, Debug, Default)]
struct Cluster {
    buckets: BTreeMap<&'static str, BucketRecord>,
    keys: BTreeMap<String, KeyRecord>,
    /// The keys that still have their old secret.
    leaked: BTreeSet<String>,
}

struct NoConditions;

impl Context for NoConditions {
    fn get(&self, _: &Key) -> Value<'_> {
        Value::Absent
    }
}

impl Cluster {
    fn rights(&self) -> BTreeSet<Right> {
        let mut callers = vec![("anonymous", Principal::Anonymous)];
        for name in KEYS {
            if let Some(key) = self.keys.get(name).filter(|key| !key.is_disabled) {
                callers.push((
                    name,
                    Principal::Key(Identity::of_key(key, name.into()).into()),
                ));
            }
        }

        let mut rights = BTreeSet::new();
        for (name, record) in &self.buckets {
            let policy = record
                .policy
                .as_ref()
                .map(|text| Policy::stored(text, Holder::Bucket(name)));
            let bucket = Some(Bucket {
                record,
                policy: policy.as_ref(),
            });
            for (caller, principal) in &callers {
                for action in [
                    S3Action::GET_OBJECT,
                    S3Action::PUT_OBJECT,
                    S3Action::DELETE_OBJECT,
                ] {
                    for resource in ["a/b/x", "a/x", "x"].map(|key| arn(name, Some(key))) {
                        let object = Object::Missing;
                        let request = Request {
                            principal,
                            action,
                            resource: &resource,
                            bucket,
                            object,
                            context: &NoConditions,
                        };
                        if request.decide().is_allowed {
                            rights.insert((*caller, action.name(), resource));
                        }
                    }
                }
            }
        }
        rights
    }

    fn state(&self) -> State {
        let mut state = State::default();
        for (name, record) in &self.buckets {
            let without_policy = Bucket {
                record,
                policy: None,
            };
            let mut report = BucketReport {
                honours_acls: without_policy.honours_acls(),
                has_public_acl: without_policy.is_public(),
                ..BucketReport::default()
            };
            let block = record
                .public_access_block
                .map(|block| BucketSetting::document(&Setting::PublicAccessBlock(block)));
            report
                .settings
                .extend(block.map(|text| ("public-access-block".to_owned(), text)));
            report.settings.extend(
                record
                    .policy
                    .clone()
                    .map(|text| ("policy".to_owned(), text)),
            );
            state.buckets.insert((*name).to_owned(), report);
        }

        for (name, key) in &self.keys {
            let report = KeyReport {
                name: name.clone(),
                access_key_id: Some(name.clone()),
                state: if key.is_disabled {
                    "disabled"
                } else {
                    "active"
                }
                .to_owned(),
                read: key.read.clone(),
                write: key.write.clone(),
                policy: Some(key.policy.clone()).filter(|policy| !policy.is_empty()),
                admin: key.is_admin,
                ..KeyReport::default()
            };
            state.keys.insert(name.clone(), report);
        }
        state
    }

    fn set_permissions(&mut self, name: &str, permissions: Permissions) {
        permissions.check().unwrap();
        let key = self.keys.entry(name.to_owned()).or_default();
        key.name = name.to_owned();
        key.read = permissions.read;
        key.write = permissions.write;
        key.policy = permissions.policy.unwrap_or_default();
        key.is_admin = permissions.is_admin;
    }
}

/// Carries out steps as a node would, except for one that fails.
struct Model {
    cluster: Cluster,
    failing_step: Option<usize>,
    attempts: usize,
    /// Every right that has existed after some step.
    rights_so_far: BTreeSet<Right>,
    /// The keys whose own new secret or revocation was the step that failed.
    failed_rotations: BTreeSet<String>,
    has_refused_policy: bool,
}

impl Model {
    fn new(cluster: &Cluster, failing_step: Option<usize>) -> Model {
        Model {
            cluster: cluster.clone(),
            failing_step,
            attempts: 0,
            rights_so_far: BTreeSet::new(),
            failed_rotations: BTreeSet::new(),
            has_refused_policy: false,
        }
    }

    /// Returns whether the node accepts the document.
    fn change_bucket(&mut self, name: &str, setting: &str, document: &str) -> bool {
        let record = self.cluster.buckets.get_mut(name).unwrap();
        let setting = if setting == "policy" {
            BucketSetting::Policy
        } else {
            BucketSetting::PublicAccessBlock
        };

        match block_on(setting.parse(name, document)).unwrap() {
            Setting::PublicAccessBlock(block) => record.public_access_block = Some(block),
            Setting::Policy(text) if text.is_empty() => record.policy = None,
            Setting::Policy(text) => {
                let is_blocked = record
                    .public_access_block
                    .is_some_and(|block| block.block_policy)
                    && Policy::stored(&text, Holder::Bucket(name)).is_public()
                    && !hamster_node::admin::rights::policy::is_within(
                        &text,
                        record.policy.as_deref().unwrap_or_default(),
                    );
                if is_blocked {
                    self.has_refused_policy = true;
                    return false;
                }
                record.policy = Some(text);
            }
            _ => record.public_access_block = None,
        }
        true
    }
}

impl Executor for Model {
    fn attempt(&mut self, step: &Step) -> Result<Outcome> {
        let failure = Ok(Outcome::Failed(Error::failed("refused")));
        let must_fail = self.failing_step == Some(self.attempts);
        self.attempts += 1;

        match &step.action {
            Action::Credentials(request) if must_fail => {
                _ = self.failed_rotations.insert(request.name.clone())
            }
            Action::Revoke(request) if must_fail => {
                _ = self.failed_rotations.insert(request.name.clone())
            }
            _ if must_fail => {}
            Action::Credentials(request) => _ = self.cluster.leaked.remove(&request.name),
            Action::Revoke(request) => {
                self.cluster.keys.remove(&request.name);
                self.cluster.leaked.remove(&request.name);
            }
            Action::Key(request) => {
                if let Some(permissions) = request.permissions.clone() {
                    self.cluster.set_permissions(&request.name, permissions);
                }
                self.cluster
                    .keys
                    .get_mut(&request.name)
                    .unwrap()
                    .is_disabled |= request.is_disabled.is_some();
            }
            Action::Setting(request) => {
                if !self.change_bucket(&request.bucket, &request.setting, &request.document) {
                    return failure;
                }
            }
            Action::Conflict(why) => panic!("{why}"),
            _ => unreachable!("the files declare only keys and access"),
        }

        self.rights_so_far.extend(self.cluster.rights());
        if must_fail {
            failure
        } else {
            Ok(Outcome::Changed(Vec::new()))
        }
    }

    fn announce(&mut self, _: &str) -> Result<()> {
        Ok(())
    }
}

/// A generator with the steps of SplitMix64.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed >> 33) as usize % limit
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Returns a policy of one of these buckets, whose statements name these principals; or without any, of a key.
    fn policy(&mut self, buckets: &[&str], principals: &[&str]) -> Option<String> {
        let mut statements = Vec::new();
        for _ in 0..self.below(4) {
            let effect = self.pick(&["Allow", "Allow", "Deny"]);
            let bucket = self.pick(buckets);
            let mut statement = json!({"Effect": effect});

            let actions = self.pick::<&[&str]>(&[
                &["s3:*"],
                &["s3:GetObject"],
                &["s3:Put*", "s3:GetObject"],
                &["s3:DeleteObject"],
            ]);
            let is_negated = self.below(6) == 0 && actions != ["s3:*"];
            statement[if is_negated { "NotAction" } else { "Action" }] = json!(actions);
            statement["Resource"] =
                json!(arn(bucket, Some(self.pick(&["*", "a/*", "a/b/*", "*x"]))));

            if !principals.is_empty() {
                statement["Principal"] = match self.pick(principals) {
                    "*" => json!("*"),
                    name => json!({"AWS": format!("arn:aws:iam:::user/{name}")}),
                };
            }
            statements.push(statement);
        }
        (!statements.is_empty())
            .then(|| json!({"Version": "2012-10-17", "Statement": statements}).to_string())
    }

    fn permissions(&mut self) -> Permissions {
        let mut list = || {
            let entries =
                (0..self.below(3)).map(|_| self.pick(&["one", "two", "one/a/", "two/a/b/", "*"]));
            Vec::from_iter(entries.map(str::to_owned))
        };
        Permissions {
            read: list(),
            write: list(),
            policy: self.policy(&["one", "two", "*"], &[]),
            is_admin: self.below(8) == 0,
            is_read_only_admin: false,
        }
    }

    /// Returns a cluster whose buckets a tenant may have set up in any way.
    fn cluster(&mut self) -> Cluster {
        let mut cluster = Cluster::default();
        for name in BUCKETS {
            let mut record = BucketRecord {
                policy: self.policy(&[name], &["*", "ann", "bob"]),
                ..BucketRecord::default()
            };
            if self.below(3) == 0 {
                record.ownership = Ownership::ObjectWriter.into();
                // Writing, for all users or for those who sign.
                record.grants = self.pick(&[0x02, 0x20]);
            }
            if self.below(3) == 0 {
                record.public_access_block = Some(PublicAccessBlock {
                    block_acls: false,
                    ignore_acls: self.below(2) == 0,
                    block_policy: self.below(2) == 0,
                    restrict_policy: self.below(2) == 0,
                });
            }
            cluster.buckets.insert(name, record);
        }

        for name in KEYS {
            if self.below(4) != 0 {
                cluster.set_permissions(name, self.permissions());
                cluster.leaked.insert(name.to_owned());
            }
        }
        cluster
    }

    fn file(&mut self) -> String {
        let mut text = String::new();
        let mut principals = vec!["*"];
        for name in KEYS {
            if self.below(5) == 0 {
                continue;
            }
            let Permissions {
                read,
                write,
                policy,
                is_admin,
                ..
            } = self.permissions();
            let is_disabled = self.below(8) == 0;
            principals.push(name);
            text += &format!(
                "[keys.{name}]\naccess-key-id = '{name}'\nsecret = {SECRET}\nread = {read:?}\nwrite = {write:?}\n\
                 policy = '{}'\nadmin = {is_admin}\ndisabled = {is_disabled}\n",
                policy.unwrap_or_default()
            );
        }

        for name in BUCKETS {
            text += &format!("[buckets.{name}]\n");
            let is_private = self.below(5) == 0;
            text += &match self.below(5) {
                _ if is_private => "public = false\n".to_owned(),
                0 => "public = true\n".to_owned(),
                1 => String::new(),
                _ => format!(
                    "policy = '{}'\n",
                    self.policy(&[name], &principals).unwrap_or_default()
                ),
            };
            for flag in [
                "IgnorePublicAcls",
                "BlockPublicPolicy",
                "RestrictPublicBuckets",
            ] {
                if self.below(4) == 0 {
                    let is_set = self.below(2) == 0 || (is_private && flag == "IgnorePublicAcls");
                    text += &format!("public-access-block.{flag} = {is_set}\n");
                }
            }
        }
        text
    }
}
