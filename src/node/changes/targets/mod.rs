//! The requests and responses of the operations on targets.

pub(crate) mod definition;

use std::fmt;

use raft::state::record::{SaslMechanism, TargetRecord, TargetServer};
use s3::xml::notification::target_arn;
use s3::xml::replication::role_arn;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::destination::TargetSecrets;
use crate::config::REGION;
use crate::secret::{SecretText, omit_from_logs};

/// The request of [`AddTarget`](crate::admin::api::AddTarget) and [`UpdateTarget`](crate::admin::api::UpdateTarget). A
/// new target needs one of `webhook`, `kafka` and `s3`. An update leaves the absent fields unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TargetRequest {
    /// The target's name.
    pub name: String,
    /// The settings of a webhook.
    pub webhook: Option<WebhookSettings>,
    /// The settings of a Kafka topic.
    pub kafka: Option<KafkaSettings>,
    /// The settings of an S3 server.
    pub s3: Option<S3Settings>,
    /// A webhook's bearer token, the SASL password, or the secret access key; empty for none. It must be given again
    /// whenever it would be sent to another server.
    #[serde(skip_serializing_if = "omit_from_logs")]
    pub secret: Option<SecretText>,
    /// The CA certificates for the server's TLS, as PEM; empty to trust the system's certificates.
    pub ca: Option<String>,
    /// The buckets for which keys that are not administrators may add notification rules with this target; `*` stands
    /// for all buckets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub open_to: Vec<String>,
    /// Clears `open_to`, so that only administrators may add rules for this target.
    pub close: bool,
}

impl TargetRequest {
    /// Checks that the request defines a new target.
    ///
    /// # Errors
    /// Returns what is wrong with the request, with the operator's next step. The text never contains a secret.
    pub fn check_new(&self) -> Result<(), String> {
        definition::check_name(&self.name)?;
        definition::change(
            TargetRecord::default(),
            TargetSecrets::default(),
            self.clone(),
        )?;
        Ok(())
    }
}

/// The settings of a webhook.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct WebhookSettings {
    /// Its URL. Only the scheme, host and port are ever shown.
    #[serde(skip_serializing_if = "omit_from_logs")]
    pub url: Option<SecretText>,
    /// The maximum number of events in a request; 1 by default.
    pub batch: Option<u32>,
    /// Replaces the key that signs the requests.
    pub new_signing_key: bool,
}

/// A method of authentication at a Kafka broker.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Sasl {
    /// No authentication.
    #[default]
    None,
    /// PLAIN.
    Plain,
    /// SCRAM-SHA-256.
    #[serde(rename = "scram-sha-256")]
    #[value(name = "scram-sha-256")]
    ScramSha256,
    /// SCRAM-SHA-512.
    #[serde(rename = "scram-sha-512")]
    #[value(name = "scram-sha-512")]
    ScramSha512,
}

impl From<Sasl> for SaslMechanism {
    fn from(sasl: Sasl) -> SaslMechanism {
        match sasl {
            Sasl::None => SaslMechanism::None,
            Sasl::Plain => SaslMechanism::Plain,
            Sasl::ScramSha256 => SaslMechanism::ScramSha256,
            Sasl::ScramSha512 => SaslMechanism::ScramSha512,
        }
    }
}

impl From<SaslMechanism> for Sasl {
    fn from(mechanism: SaslMechanism) -> Sasl {
        match mechanism {
            SaslMechanism::None => Sasl::None,
            SaslMechanism::Plain => Sasl::Plain,
            SaslMechanism::ScramSha256 => Sasl::ScramSha256,
            SaslMechanism::ScramSha512 => Sasl::ScramSha512,
        }
    }
}

/// The settings of a Kafka topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct KafkaSettings {
    /// The bootstrap brokers, as `HOST:PORT`.
    pub brokers: Vec<String>,
    /// The topic, which must exist.
    pub topic: Option<String>,
    /// Whether the brokers use TLS.
    pub tls: Option<bool>,
    /// The method of authentication.
    pub sasl: Option<Sasl>,
    /// The user for SASL.
    pub user: Option<String>,
}

/// The settings of an S3 server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct S3Settings {
    /// Its URL, without a path.
    pub endpoint: Option<String>,
    /// Its region; us-east-1 by default.
    pub region: Option<String>,
    /// The access key id.
    pub access_key_id: Option<String>,
    /// The maximum number of bytes per second that the cluster sends to the server; 0 for no limit.
    pub bandwidth: Option<u64>,
    /// Whether the copies of encrypted objects may be stored unencrypted at the server; false by default.
    pub allow_unencrypted: Option<bool>,
}

/// The name of a target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TargetName {
    /// The name.
    pub name: String,
}

/// The description of a target.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct TargetReport {
    /// Its name.
    pub name: String,
    /// `webhook`, `kafka` or `s3`.
    pub kind: String,
    /// The ARN by which a bucket's configuration refers to the target.
    pub arn: String,
    /// The target's scheme, host and port, or its brokers.
    pub address: String,
    /// The maximum number of events in a request to a webhook.
    pub batch: Option<u32>,
    /// The settings of a Kafka topic.
    pub kafka: Option<KafkaSettings>,
    /// The settings of an S3 server.
    pub s3: Option<S3Settings>,
    /// Whether it has CA certificates of its own.
    pub has_ca: bool,
    /// See [`TargetRequest::open_to`].
    pub open_to: Vec<String>,
    /// The number of rules that use it.
    pub rules: u32,
    /// The key that signs a webhook's requests. It is present only in the response to the request that created the key.
    pub signing_key: Option<String>,
}

impl fmt::Debug for TargetReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("TargetReport")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl TargetReport {
    pub(crate) fn of(record: &TargetRecord) -> TargetReport {
        let mut report = TargetReport {
            name: record.name.clone(),
            arn: target_arn(REGION, &record.name),
            has_ca: !record.ca.is_empty(),
            open_to: record.open_to.clone(),
            rules: record.consumers,
            ..TargetReport::default()
        };

        let kind = match record.server.clone() {
            Some(TargetServer::Webhook(webhook)) => {
                report.address = webhook.origin;
                report.batch = Some(webhook.batch);
                "webhook"
            }
            Some(TargetServer::Kafka(kafka)) => {
                report.address = kafka.brokers.join(",");
                let sasl = SaslMechanism::try_from(kafka.sasl).ok().map(Sasl::from);
                report.kafka = Some(KafkaSettings {
                    brokers: kafka.brokers,
                    topic: Some(kafka.topic),
                    tls: Some(kafka.has_tls),
                    sasl,
                    user: Some(kafka.user).filter(|user| !user.is_empty()),
                });
                "kafka"
            }
            Some(TargetServer::S3(server)) => {
                report.arn = role_arn(&record.name);
                report.address.clone_from(&server.endpoint);
                report.s3 = Some(S3Settings {
                    endpoint: Some(server.endpoint),
                    region: Some(server.region),
                    access_key_id: Some(server.access_key_id),
                    bandwidth: Some(server.bandwidth).filter(|limit| *limit > 0),
                    allow_unencrypted: Some(server.allows_unencrypted),
                });
                "s3"
            }
            None => "unknown",
        };

        report.kind = kind.to_owned();
        report
    }
}

/// The response of [`ListTargets`](crate::admin::api::ListTargets).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct TargetList {
    /// All targets, by name.
    pub targets: Vec<TargetReport>,
}

/// The request of [`TestTarget`](crate::admin::api::TestTarget).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TestRequest {
    /// The target's name.
    pub name: String,
    /// A bucket at an S3 target that the test should examine too.
    pub bucket: Option<String>,
}

/// The response of [`TestTarget`](crate::admin::api::TestTarget).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct TestReport {
    /// Whether the target works from the node that handled the request.
    pub is_working: bool,
    /// What the test found, or its error.
    pub result: String,
}
