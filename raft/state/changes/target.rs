//! The destinations of notifications and replication, which only administrators define. Field numbers are frozen.

use crate::Result;
use crate::limits::TARGETS_MAX;
use crate::state::apply::Transaction;
use crate::state::command::{ChangeTarget, Outcome, TargetRefusal};
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::record::Record;

/// A named destination.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct TargetRecord {
    /// The target's name, as in the row's key.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The server; `None` if only a later release knows its kind.
    #[prost(oneof = "TargetServer", tags = "2, 3, 4")]
    pub server: Option<TargetServer>,
    /// The CA certificates for TLS connections to the server, in PEM; empty to use the system's certificates.
    #[prost(string, tag = "5")]
    pub ca: String,
    /// The secrets, encrypted with a key that is derived from the root credentials.
    #[prost(bytes = "vec", tag = "6")]
    pub encrypted_secrets: Vec<u8>,
    /// The buckets for which callers who are not administrators may send notifications to this target; `*` stands for
    /// all.
    #[prost(string, repeated, tag = "7")]
    pub open_to: Vec<String>,
    /// Increases with each change of the other fields. Set by apply.
    #[prost(uint64, tag = "8")]
    pub revision: u64,
    /// The number of consumers that use the target. Set by apply.
    #[prost(uint32, tag = "9")]
    pub consumers: u32,
}

/// The kinds of targets.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum TargetServer {
    /// Receives notifications by HTTP.
    #[prost(message, tag = "2")]
    Webhook(WebhookServer),
    /// Receives notifications in a topic.
    #[prost(message, tag = "3")]
    Kafka(KafkaServer),
    /// Receives replicas.
    #[prost(message, tag = "4")]
    S3(S3Server),
}

/// A receiver of HTTP requests.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct WebhookServer {
    /// The scheme, host and port of the webhook's URL. The whole URL is a secret.
    #[prost(string, tag = "1")]
    pub origin: String,
    /// The maximum number of events in a request.
    #[prost(uint32, tag = "2")]
    pub batch: u32,
}

/// A method of authentication at a Kafka broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum SaslMechanism {
    /// No authentication.
    None = 0,
    /// PLAIN.
    Plain = 1,
    /// SCRAM-SHA-256.
    ScramSha256 = 2,
    /// SCRAM-SHA-512.
    ScramSha512 = 3,
}

/// A topic of a Kafka cluster.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct KafkaServer {
    /// The bootstrap brokers, as `HOST:PORT`.
    #[prost(string, repeated, tag = "1")]
    pub brokers: Vec<String>,
    /// The topic.
    #[prost(string, tag = "2")]
    pub topic: String,
    /// Whether the brokers use TLS.
    #[prost(bool, tag = "3")]
    pub has_tls: bool,
    /// The stored [`SaslMechanism`]; read it with `sasl()`.
    #[prost(enumeration = "SaslMechanism", tag = "4")]
    pub sasl: i32,
    /// The user for SASL.
    #[prost(string, tag = "5")]
    pub user: String,
}

/// An S3 server.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct S3Server {
    /// The server's URL, without a path.
    #[prost(string, tag = "1")]
    pub endpoint: String,
    #[prost(string, tag = "2")]
    pub region: String,
    #[prost(string, tag = "3")]
    pub access_key_id: String,
    /// The maximum rate at which the cluster sends to the server, bytes per second; 0 for no limit.
    #[prost(uint64, tag = "4")]
    pub bandwidth: u64,
    /// Whether the server may store the replicas of encrypted objects unencrypted. Since generation 9.
    #[prost(bool, tag = "5")]
    pub allows_unencrypted: bool,
}

impl TargetRecord {
    /// Whether the target receives replicas, and not notifications.
    pub fn is_s3(&self) -> bool {
        matches!(self.server, Some(TargetServer::S3(_)))
    }
}

impl Record for TargetRecord {
    const NAME: &'static str = "target record";

    fn check(&self) -> Result<(), &'static str> {
        if !is_valid_target_name(&self.name) {
            return Err("the name is invalid");
        }
        Ok(())
    }
}

/// Whether a name has 1 to 64 letters, digits, hyphens and underscores.
pub fn is_valid_target_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    (1..=64).contains(&name.len()) && name.bytes().all(is_allowed)
}

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn change_target(&mut self, command: ChangeTarget) -> Result<Outcome> {
        let is_valid = is_valid_target_name(&command.name)
            && command
                .new
                .as_ref()
                .is_none_or(|new| new.name == command.name);
        if !is_valid {
            return Ok(Outcome::InvalidRecord);
        }

        let row = key::target(&command.name);
        let old = self.record::<TargetRecord>(&row)?;
        if old.as_ref().map(|old| old.revision) != command.revision {
            return Ok(Outcome::TargetRefused(TargetRefusal::Changed));
        }

        let mut counters = self.change_counters()?;
        let consumers = old.as_ref().map_or(0, |old| old.consumers);
        match (old, command.new) {
            (None, None) => return Ok(Outcome::TargetRefused(TargetRefusal::NotFound)),
            (Some(_), None) if consumers > 0 => {
                return Ok(Outcome::TargetRefused(TargetRefusal::InUse));
            }
            (Some(_), None) => {
                counters.targets = counters.targets.saturating_sub(1);
                self.rows.delete(row);
            }
            (None, Some(_)) if counters.targets >= TARGETS_MAX => {
                return Ok(Outcome::TargetRefused(TargetRefusal::TooManyTargets));
            }
            (Some(old), Some(new)) if old.is_s3() != new.is_s3() => {
                return Ok(Outcome::TargetRefused(TargetRefusal::WrongKind));
            }
            (old, Some(new)) => {
                counters.targets += u32::from(old.is_none());
                let record = TargetRecord {
                    revision: counters.new_id(),
                    consumers,
                    ..new
                };
                self.rows.put(row, record.to_row());
            }
        }

        self.put_change_counters(counters);
        Ok(Outcome::Done)
    }
}
