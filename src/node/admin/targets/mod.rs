//! The handlers of `hamster target`, `hamster replication` and `hamster watch`.

pub(super) mod rules;
pub(super) mod watch;

use std::time::Duration;

use engine::io::{timeout, unix_ms};
use raft::limits::TARGETS_MAX;
use raft::state::changes::read;
use raft::state::command::{ChangeTarget, CommandKind, Outcome, TargetRefusal};
use raft::state::record::TargetRecord;
use s3::auth::secrets::SecretWriter;
use s3::http::time::iso8601_string;
use s3::name::BucketName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::api::Empty;
use super::differences::Differences;
use super::{Admin, unexpected};
use crate::changes::destination::{Replica, ReplicaKind, Target, TargetSecrets};
use crate::changes::report::Moment;
use crate::changes::targets::{
    TargetList, TargetName, TargetReport, TargetRequest, TestReport, TestRequest, definition,
};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::text::{bytes, listed, quoted, storable};

/// The time limit of a test message.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(18);

impl Admin {
    /// Returns this node's time, and the cluster's epoch, which increases with each recovery.
    pub(super) fn moment(&self) -> Moment {
        Moment {
            epoch: self.metadata.settings().epoch,
            now_ms: unix_ms(),
        }
    }
}

fn invalid(why: impl Into<String>) -> RpcError {
    ErrorCode::InvalidRequest.with(why.into())
}

fn not_found(name: &str) -> RpcError {
    ErrorCode::NotFound.with(format!(
        "no target has the name {}: `hamster target list` lists them",
        quoted(name)
    ))
}

/// Returns all targets, reflecting every change that was acknowledged before this call.
async fn current_targets(admin: &Admin) -> RpcResult<Vec<TargetRecord>> {
    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;
    Ok(admin
        .metadata
        .read_applied(|rows| read::targets(rows))
        .await?)
}

async fn find(admin: &Admin, name: &str) -> RpcResult<TargetRecord> {
    let targets = current_targets(admin).await?;
    targets
        .into_iter()
        .find(|target| target.name == name)
        .ok_or_else(|| not_found(name))
}

async fn secret_writer(admin: &Admin) -> RpcResult<SecretWriter> {
    admin
        .secrets
        .roots
        .writer_for_agreed_root()
        .await?
        .ok_or_else(|| {
            ErrorCode::FailedPrecondition.with(
            "this node does not have the cluster's root credential, which encrypts the secrets of \
             targets: run the command on a node that serves S3",
        )
        })
}

async fn commit(admin: &Admin, change: ChangeTarget) -> RpcResult<()> {
    let name = change.name.clone();
    let is_new = change.revision.is_none();

    let why = match admin
        .commit(CommandKind::ChangeTarget(Box::new(change)))
        .await?
    {
        Outcome::Done => return Ok(()),
        Outcome::TargetRefused(TargetRefusal::NotFound) => return Err(not_found(&name)),
        Outcome::TargetRefused(TargetRefusal::Changed) if is_new => {
            format!("the target {name} exists: change it with `hamster target update`")
        }
        Outcome::TargetRefused(TargetRefusal::Changed) => {
            format!("the target {name} was changed meanwhile: try again")
        }
        Outcome::TargetRefused(TargetRefusal::InUse) => format!(
            "rules use the target {name}: `hamster target show {name}` lists them. Remove them \
             from their buckets. If a removed rule is still listed after a few seconds, wait until its \
             notifications are delivered, or run `hamster target discard {name}`. If the rule has missed changes, \
             also run `hamster target acknowledge {name}`"
        ),
        Outcome::TargetRefused(TargetRefusal::TooManyTargets) => {
            format!("the cluster has {TARGETS_MAX} targets, which is the limit: remove one")
        }
        other => return Err(unexpected(&other)),
    };

    Err(ErrorCode::FailedPrecondition.with(why))
}

/// The request of [`ReconcileTarget`](super::api::ReconcileTarget).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DeclaredTarget {
    /// The target. Absent fields stay unchanged.
    pub target: TargetRequest,
    /// Only reports the differences.
    pub dry_run: bool,
}

pub(super) async fn reconcile(admin: &Admin, declared: DeclaredTarget) -> RpcResult<Differences> {
    let request = declared.target;
    definition::check_name(&request.name).map_err(invalid)?;

    let mut targets = current_targets(admin).await?.into_iter();
    let stored = targets.find(|target| target.name == request.name);
    let revision = stored.as_ref().map(|record| record.revision);
    let record = stored.unwrap_or_else(|| TargetRecord {
        name: request.name.clone(),
        ..TargetRecord::default()
    });

    // Apply the request to a copy of the target. Secrets that cannot be decrypted count as empty.
    let decrypted = Target::decrypt(record.clone(), &admin.secrets.roots.table());
    let secrets = decrypted.map(|target| target.secrets).unwrap_or_default();
    let new =
        definition::change(record.clone(), secrets.clone(), request.clone()).map_err(invalid)?;

    // Compare the copy with the stored target, without revealing any secret.
    let before = TargetReport::of(&record);
    let after = TargetReport::of(&new.record);
    let mut differences = Differences::default();
    differences.add_without_values("URL", &secrets.url, &new.secrets.url);
    compare_settings(&mut differences, &before, &after);
    differences.add_without_values("secret", &secrets.password, &new.secrets.password);
    differences.add_without_values(
        "signing key",
        &secrets.signing_key,
        &new.secrets.signing_key,
    );
    differences.add_without_values("CA certificates", &record.ca, &new.record.ca);

    if !differences.fields.is_empty() && !declared.dry_run {
        save(admin, record, request, revision).await?;
    }
    Ok(differences)
}

/// Adds the differences of the settings that are not secret.
fn compare_settings(differences: &mut Differences, old: &TargetReport, new: &TargetReport) {
    for ((subject, old), (_, new)) in settings_in_words(old)
        .into_iter()
        .zip(settings_in_words(new))
    {
        differences.add(subject, old, new);
    }
}

fn settings_in_words(target: &TargetReport) -> [(&'static str, Option<String>); 12] {
    let kafka = target.kafka.clone().unwrap_or_default();
    let server = target.s3.clone().unwrap_or_default();
    let list = |words: &[String]| (!words.is_empty()).then(|| listed(words));
    let switch = |is_on: bool| if is_on { "on" } else { "off" }.to_owned();
    let sasl = kafka.sasl;
    let bandwidth = server.bandwidth.map(|count| match count {
        0..1024 => format!("{count} B/s"),
        _ => format!("{}/s ({count} bytes)", bytes(count)),
    });

    [
        (
            "the size of a batch",
            target.batch.map(|count| count.to_string()),
        ),
        ("the brokers", list(&kafka.brokers)),
        ("the topic", kafka.topic),
        ("TLS", kafka.tls.map(switch)),
        ("the SASL mechanism", sasl.map(|sasl| format!("{sasl:?}"))),
        ("the user", kafka.user),
        ("the endpoint", server.endpoint),
        ("the region", server.region),
        ("the access key id", server.access_key_id),
        ("the bandwidth", bandwidth),
        ("unencrypted replicas", server.allow_unencrypted.map(switch)),
        ("the buckets that may use it", list(&target.open_to)),
    ]
}

pub(super) async fn add(admin: &Admin, request: TargetRequest) -> RpcResult<TargetReport> {
    definition::check_name(&request.name).map_err(invalid)?;
    admin.wait_for_start().await?;
    let record = TargetRecord {
        name: request.name.clone(),
        ..TargetRecord::default()
    };
    save(admin, record, request, None).await
}

pub(super) async fn update(admin: &Admin, request: TargetRequest) -> RpcResult<TargetReport> {
    let record = find(admin, &request.name).await?;
    let revision = Some(record.revision);
    save(admin, record, request, revision).await
}

async fn save(
    admin: &Admin,
    record: TargetRecord,
    request: TargetRequest,
    revision: Option<u64>,
) -> RpcResult<TargetReport> {
    let writer = secret_writer(admin).await?;
    let decrypted = Target::decrypt(record.clone(), &admin.secrets.roots.table());

    // Allow the update even if the old secrets cannot be decrypted, because an update is the only way to give the
    // target new secrets.
    if decrypted.is_none() && revision.is_some() {
        tracing::warn!(
            "cannot decrypt the old secrets of the target {}, so this update discards them: give all of its secrets \
             with `hamster target update`",
            record.name
        );
    }

    let old_secrets = decrypted.map(|target| target.secrets).unwrap_or_default();
    let old_signing_key = old_secrets.signing_key.clone();
    let Target {
        mut record,
        secrets,
    } = definition::change(record, old_secrets, request).map_err(invalid)?;
    record.encrypted_secrets = secrets.encrypt(&writer, &record.name);

    let change = ChangeTarget {
        name: record.name.clone(),
        revision,
        new: Some(record.clone()),
    };
    commit(admin, change).await?;

    let TargetSecrets { signing_key, .. } = secrets;
    Ok(TargetReport {
        signing_key: (signing_key != old_signing_key).then_some(signing_key),
        ..TargetReport::of(&record)
    })
}

pub(super) async fn remove(admin: &Admin, request: TargetName) -> RpcResult<TargetName> {
    let record = find(admin, &request.name).await?;
    let change = ChangeTarget {
        name: record.name,
        revision: Some(record.revision),
        new: None,
    };
    commit(admin, change).await?;
    Ok(request)
}

pub(super) async fn list(admin: &Admin, _: Empty) -> RpcResult<TargetList> {
    let targets = current_targets(admin).await?;
    Ok(TargetList {
        targets: targets.iter().map(TargetReport::of).collect(),
    })
}

pub(super) async fn test(
    admin: &Admin,
    TestRequest { name, bucket }: TestRequest,
) -> RpcResult<TestReport> {
    let record = find(admin, &name).await?;
    if let Some(bucket) = &bucket
        && (!record.is_s3() || BucketName::parse(bucket).is_err())
    {
        return Err(invalid("--bucket must name a bucket at an S3 target"));
    }

    let Some(target) = Target::decrypt(record, &admin.secrets.roots.table()) else {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "this node cannot decrypt the secrets of the target {name}: run the command on a node \
             that serves S3, or see `hamster status`"
        )));
    };

    // An S3 target is probed. A webhook or Kafka gets a test message.
    let connector = &admin.connector;
    let attempt = async {
        if target.record.is_s3() {
            let replica = connector
                .site(target)
                .probe(bucket)
                .await
                .map_err(|error| error.text)?;
            return Ok(describe(replica.as_ref()));
        }

        // The test message of AWS's "Event message structure".
        let document = serde_json::json!({
            "Service": "Hamster",
            "Event": "s3:TestEvent",
            "Time": iso8601_string(unix_ms()),
        });
        connector
            .sink(target)
            .deliver_test(document.to_string())
            .await
            .map_err(|error| error.text)?;
        Ok("it has accepted a test message".to_owned())
    };

    let no_response = |_| {
        Err(format!(
            "it did not respond within {} s",
            TEST_TIMEOUT.as_secs()
        ))
    };
    let result: Result<String, String> = timeout(TEST_TIMEOUT, attempt)
        .await
        .unwrap_or_else(no_response);

    Ok(TestReport {
        is_working: result.is_ok(),
        result: result.unwrap_or_else(|error| storable(&error)),
    })
}

fn describe(replica: Option<&Replica>) -> String {
    let Some(replica) = replica else {
        return "it accepts the key".to_owned();
    };
    let kept = match replica.kind {
        ReplicaKind::Hamster => {
            "is in a Hamster cluster, and keeps all versions with their ids and times"
        }
        ReplicaKind::Versioned => "keeps versions, with its own ids and times",
        ReplicaKind::Unversioned => "has no versioning, so it keeps only the current objects",
    };
    let lock = if replica.has_lock { "has" } else { "has no" };
    format!("the bucket {kept}. It {lock} Object Lock")
}
