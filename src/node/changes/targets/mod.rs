//! The requests and responses of the operations on targets. Field numbers are frozen.

pub(crate) mod definition;

use std::fmt;

use raft::state::record::{SaslMechanism, TargetRecord, TargetServer};
use s3::xml::notification::target_arn;
use s3::xml::replication::role_arn;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::config::REGION;
use crate::health::report::by_name;

/// The request of [`AddTarget`](crate::admin::api::AddTarget) and [`UpdateTarget`](crate::admin::api::UpdateTarget). A
/// new target needs one of `webhook`, `kafka` and `s3`. An update leaves the absent fields unchanged.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[prost(skip_debug)]
#[serde(default, deny_unknown_fields)]
pub struct TargetRequest {
    /// The target's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The settings of a webhook.
    #[prost(message, optional, tag = "2")]
    pub webhook: Option<WebhookSettings>,
    /// The settings of a Kafka topic.
    #[prost(message, optional, tag = "3")]
    pub kafka: Option<KafkaSettings>,
    /// The settings of an S3 server.
    #[prost(message, optional, tag = "4")]
    pub s3: Option<S3Settings>,
    /// A webhook's bearer token, the SASL password, or the secret access key; empty for none. It must be given again whenever it
    /// would be sent to another server.
    #[prost(string, optional, tag = "5")]
    #[serde(skip_serializing)]
    pub secret: Option<String>,
    /// The CA certificates for the server's TLS, as PEM; empty to trust the system's certificates.
    #[prost(string, optional, tag = "6")]
    pub ca: Option<String>,
    /// The buckets for which keys that are not administrators may add notification rules with this target; `*` stands
    /// for all buckets.
    #[prost(string, repeated, tag = "7")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub open_to: Vec<String>,
    /// Clears `open_to`, so that only administrators may add rules for this target.
    #[prost(bool, tag = "8")]
    pub close: bool,
}

impl fmt::Debug for TargetRequest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("TargetRequest")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// The settings of a webhook.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[prost(skip_debug)]
#[serde(default, deny_unknown_fields)]
pub struct WebhookSettings {
    /// Its URL. Only the scheme, host and port are ever shown.
    #[prost(string, optional, tag = "1")]
    #[serde(skip_serializing)]
    pub url: Option<String>,
    /// The maximum number of events in a request; 1 by default.
    #[prost(uint32, optional, tag = "2")]
    pub batch: Option<u32>,
    /// Replaces the key that signs the requests.
    #[prost(bool, tag = "3")]
    pub new_signing_key: bool,
}

impl fmt::Debug for WebhookSettings {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("WebhookSettings").finish_non_exhaustive()
    }
}

/// A method of authentication at a Kafka broker. Numbers are frozen.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    prost::Enumeration,
    Serialize,
    Deserialize,
    JsonSchema,
    clap::ValueEnum,
)]
#[repr(i32)]
#[serde(rename_all = "kebab-case")]
pub enum Sasl {
    /// No authentication.
    None = 0,
    /// PLAIN.
    Plain = 1,
    /// SCRAM-SHA-256.
    #[serde(rename = "scram-sha-256")]
    #[value(name = "scram-sha-256")]
    ScramSha256 = 2,
    /// SCRAM-SHA-512.
    #[serde(rename = "scram-sha-512")]
    #[value(name = "scram-sha-512")]
    ScramSha512 = 3,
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

/// The settings of a Kafka topic.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct KafkaSettings {
    /// The bootstrap brokers, as `HOST:PORT`.
    #[prost(string, repeated, tag = "1")]
    pub brokers: Vec<String>,
    /// The topic, which must exist.
    #[prost(string, optional, tag = "2")]
    pub topic: Option<String>,
    /// Whether the brokers use TLS.
    #[prost(bool, optional, tag = "3")]
    pub tls: Option<bool>,
    /// The method of authentication.
    #[prost(enumeration = "Sasl", optional, tag = "4")]
    #[serde(deserialize_with = "crate::json::optional_named::<Sasl, _>")]
    #[serde(serialize_with = "by_name::<Sasl, _, _>")]
    #[schemars(with = "Option<Sasl>")]
    pub sasl: Option<i32>,
    /// The user for SASL.
    #[prost(string, optional, tag = "5")]
    pub user: Option<String>,
}

/// The settings of an S3 server.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct S3Settings {
    /// Its URL, without a path.
    #[prost(string, optional, tag = "1")]
    pub endpoint: Option<String>,
    /// Its region; us-east-1 by default.
    #[prost(string, optional, tag = "2")]
    pub region: Option<String>,
    /// The access key id.
    #[prost(string, optional, tag = "3")]
    pub access_key_id: Option<String>,
    /// The maximum number of bytes per second that the cluster sends to the server; 0 for no limit.
    #[prost(uint64, optional, tag = "4")]
    pub bandwidth: Option<u64>,
    /// Whether the copies of encrypted objects may be stored unencrypted at the server; false by default.
    #[prost(bool, optional, tag = "5")]
    pub allow_unencrypted: Option<bool>,
}

/// The name of a target.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TargetName {
    /// The name.
    #[prost(string, tag = "1")]
    pub name: String,
}

/// The description of a target.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
#[prost(skip_debug)]
pub struct TargetReport {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// `webhook`, `kafka` or `s3`.
    #[prost(string, tag = "2")]
    pub kind: String,
    /// The ARN by which a bucket's configuration refers to the target.
    #[prost(string, tag = "3")]
    pub arn: String,
    /// The target's scheme, host and port, or its brokers.
    #[prost(string, tag = "4")]
    pub address: String,
    /// The maximum number of events in a request to a webhook.
    #[prost(uint32, optional, tag = "5")]
    pub batch: Option<u32>,
    /// The settings of a Kafka topic.
    #[prost(message, optional, tag = "6")]
    pub kafka: Option<KafkaSettings>,
    /// The settings of an S3 server.
    #[prost(message, optional, tag = "7")]
    pub s3: Option<S3Settings>,
    /// Whether it has CA certificates of its own.
    #[prost(bool, tag = "8")]
    pub has_ca: bool,
    /// See [`TargetRequest::open_to`].
    #[prost(string, repeated, tag = "9")]
    pub open_to: Vec<String>,
    /// The number of rules that use it.
    #[prost(uint32, tag = "10")]
    pub rules: u32,
    /// The key that signs a webhook's requests. It is present only in the response to the request that created the key.
    #[prost(string, optional, tag = "11")]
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
                report.kafka = Some(KafkaSettings {
                    brokers: kafka.brokers,
                    topic: Some(kafka.topic),
                    tls: Some(kafka.has_tls),
                    sasl: Some(kafka.sasl),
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
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct TargetList {
    /// All targets, by name.
    #[prost(message, repeated, tag = "1")]
    pub targets: Vec<TargetReport>,
}

/// The request of [`TestTarget`](crate::admin::api::TestTarget).
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TestRequest {
    /// The target's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// A bucket at an S3 target that the test should examine too.
    #[prost(string, optional, tag = "2")]
    pub bucket: Option<String>,
}

/// The response of [`TestTarget`](crate::admin::api::TestTarget).
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct TestReport {
    /// Whether the target works from the node that handled the request.
    #[prost(bool, tag = "1")]
    pub is_working: bool,
    /// What the test found, or its error.
    #[prost(string, tag = "2")]
    pub result: String,
}
