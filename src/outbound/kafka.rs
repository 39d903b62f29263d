//! Writes notifications to a Kafka topic, one record for each, and waits for all in-sync replicas.
//!
//! A record's key is `BUCKET/KEY`, and its CRC-32 chooses the partition, as in librdkafka's partitioner `consistent`. So the events
//! of an object stay in order for as long as the topic keeps its number of partitions.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use engine::io::{Instant, now, timeout, unix_ms};
use futures_lite::future::BoxedLocal;
use raft::state::record::{KafkaServer, SaslMechanism};
use rskafka::client::error::{Error, ProtocolError};
use rskafka::client::partition::{Compression, PartitionClient, UnknownTopicHandling};
use rskafka::client::{ClientBuilder, Credentials, SaslConfig};
use rskafka::record::Record;
use rskafka::{BackoffConfig, chrono};
use tokio::runtime::Runtime;

use super::pool::Pool;
use super::records_document;
use crate::jobs::consumers::destination::{Fault, Message, Sink, SinkError, Target};
use crate::net::{replies, tls_client};

const THREADS: usize = 4;
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The client repeats a request for this long, which outlasts a change of a partition's leader.
const RETRY_TIME: Duration = Duration::from_secs(2);
/// Connections are made anew after this time, which finds new partitions, and precedes a broker's closing of idle ones.
const CONNECTION_TTL: Duration = Duration::from_secs(300);
/// The maximum size of a batch, bytes. Brokers accept 1 MiB by default.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// A broker's response may take this fraction of the node's memory for replies. The largest one lists all topics.
const RESPONSE_SHARE: usize = 8;
/// The time limit of the wait for a thread and of the call, which a computation that the broker asks for cannot outlast.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(45);

/// The client of one topic.
pub struct Kafka {
    pool: Pool,
    topic: Arc<Topic>,
}

struct Topic {
    target: Target,
    server: KafkaServer,
    /// The producers that no thread uses now.
    idle: Mutex<Vec<Producer>>,
}

/// The connections to the leaders of all partitions. Their tasks run only while a thread uses them.
struct Producer {
    partitions: Vec<Arc<PartitionClient>>,
    made_at: Instant,
    runtime: OwnRuntime,
}

/// A runtime that does not wait for its tasks when it is dropped, which may happen on a core.
struct OwnRuntime(Option<Runtime>);

impl OwnRuntime {
    fn run<T>(&self, work: impl Future<Output = Result<T, SinkError>>) -> Result<T, SinkError> {
        let runtime = self.0.as_ref().ok_or("the client has ended".to_owned())?;
        let result = runtime.block_on(async { tokio::time::timeout(CALL_TIMEOUT, work).await });
        result.map_err(|_| no_response(CALL_TIMEOUT))?
    }
}

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl Kafka {
    pub fn new(target: Target, server: KafkaServer) -> Kafka {
        Kafka {
            pool: Pool::new("kafka", THREADS),
            topic: Arc::new(Topic {
                target,
                server,
                idle: Mutex::default(),
            }),
        }
    }

    fn produce(
        &self,
        records: impl FnOnce() -> Vec<Record> + Send + 'static,
    ) -> BoxedLocal<Result<(), SinkError>> {
        let topic = self.topic.clone();
        let call = self.pool.run(move |_| topic.produce(records()));
        Box::pin(async move {
            let ended = timeout(DELIVERY_TIMEOUT, call).await;
            ended.map_err(|_| no_response(DELIVERY_TIMEOUT))??
        })
    }
}

impl Sink for Kafka {
    fn deliver(&self, messages: Vec<Message>) -> BoxedLocal<Result<(), SinkError>> {
        self.produce(move || {
            let to_record = |message: Message| {
                record(message.subject, records_document([message.record.as_str()]))
            };
            messages.into_iter().map(to_record).collect()
        })
    }

    fn deliver_test(&self, document: String) -> BoxedLocal<Result<(), SinkError>> {
        self.produce(move || vec![record("test".to_owned(), document)])
    }
}

fn no_response(limit: Duration) -> String {
    format!("Kafka did not respond within {} s", limit.as_secs())
}

fn record(key: String, value: String) -> Record {
    Record {
        key: Some(key.into_bytes()),
        value: Some(value.into_bytes()),
        headers: BTreeMap::new(),
        timestamp: chrono::DateTime::from_timestamp_millis(unix_ms() as i64).unwrap_or_default(),
    }
}

impl Topic {
    /// Writes records. After a failure the producer is dropped, so that no request of it can follow the next attempt.
    fn produce(&self, records: Vec<Record>) -> Result<(), SinkError> {
        let idle = || self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let known = idle()
            .pop()
            .filter(|producer| producer.made_at.elapsed() < CONNECTION_TTL);
        let producer = match known {
            Some(producer) => producer,
            None => self.connect()?,
        };
        producer.runtime.run(producer.write(records))?;
        idle().push(producer);
        Ok(())
    }

    fn connect(&self) -> Result<Producer, SinkError> {
        replies::reserve(replies::limit() / RESPONSE_SHARE).map_err(|error| error.to_string())?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime =
            OwnRuntime(Some(runtime.map_err(|error| {
                format!("cannot start a Kafka client: {error}")
            })?));
        let name = &self.server.topic;
        let partitions = runtime.run(async {
            let cannot_connect = |error| format!("cannot connect to Kafka: {error}");
            let client = self.builder()?.build().await.map_err(cannot_connect)?;
            let topics = client.list_topics().await.map_err(cannot_connect)?;
            let topic = topics
                .into_iter()
                .find(|topic| topic.name == *name && !topic.partitions.is_empty());
            let topic = topic.ok_or_else(|| {
                format!("Kafka has no topic {name} that this user may see: create it")
            })?;
            let mut partitions = Vec::new();
            for number in topic.partitions {
                let partition = client
                    .partition_client(name, number, UnknownTopicHandling::Error)
                    .await;
                partitions.push(Arc::new(partition.map_err(cannot_connect)?));
            }
            Ok(partitions)
        })?;
        Ok(Producer {
            partitions,
            made_at: now(),
            runtime,
        })
    }

    fn builder(&self) -> Result<ClientBuilder, String> {
        let backoff = BackoffConfig {
            deadline: Some(RETRY_TIME),
            max_backoff: RETRY_TIME / 2,
            ..BackoffConfig::default()
        };
        let mut builder = ClientBuilder::new(self.server.brokers.clone())
            .client_id("hamster")
            .max_message_size(replies::limit() / RESPONSE_SHARE)
            .backoff_config(backoff);
        if self.server.has_tls {
            builder = builder.tls_config(tls_client::config(&self.target.record.ca)?);
        }
        let credentials = Credentials::new(
            self.server.user.clone(),
            self.target.secrets.password.clone(),
        );
        Ok(match self.server.sasl() {
            SaslMechanism::None => builder,
            SaslMechanism::Plain => builder.sasl_config(SaslConfig::Plain(credentials)),
            SaslMechanism::ScramSha256 => builder.sasl_config(SaslConfig::ScramSha256(credentials)),
            SaslMechanism::ScramSha512 => builder.sasl_config(SaslConfig::ScramSha512(credentials)),
        })
    }
}

impl Producer {
    /// Writes to all partitions at the same time, and to each one batch after the other.
    async fn write(&self, records: Vec<Record>) -> Result<(), SinkError> {
        let mut by_partition: BTreeMap<usize, Vec<Record>> = BTreeMap::new();
        for record in records {
            let mut crc = flate2::Crc::new();
            crc.update(record.key.as_deref().unwrap_or_default());
            by_partition
                .entry(crc.sum() as usize % self.partitions.len())
                .or_default()
                .push(record);
        }
        let mut tasks = Vec::new();
        for (index, records) in by_partition {
            let partition = self.partitions[index].clone();
            tasks.push(tokio::spawn(async move {
                for batch in batches(records) {
                    partition.produce(batch, Compression::NoCompression).await?;
                }
                Ok::<(), Error>(())
            }));
        }
        for task in tasks {
            let written = task
                .await
                .map_err(|error| format!("the Kafka client failed: {error}"))?;
            written.map_err(write_failed)?;
        }
        Ok(())
    }
}

fn write_failed(error: Error) -> SinkError {
    let fault = match &error {
        Error::ServerError {
            protocol_error:
                ProtocolError::MessageTooLarge
                | ProtocolError::RecordListTooLarge
                | ProtocolError::InvalidRecord
                | ProtocolError::PolicyViolation,
            ..
        } => Fault::Refused,
        _ => Fault::Unavailable,
    };
    let text = format!("cannot write to Kafka: {error}");
    SinkError { fault, text }
}

/// Divides records into batches of at most [`BATCH_BYTES_MAX`].
fn batches(records: Vec<Record>) -> Vec<Vec<Record>> {
    let mut batches: Vec<Vec<Record>> = Vec::new();
    let mut room = 0;
    for record in records {
        let size = record.approximate_size();
        match batches.last_mut() {
            Some(batch) if size <= room => batch.push(record),
            _ => {
                room = BATCH_BYTES_MAX;
                batches.push(vec![record]);
            }
        }
        room = room.saturating_sub(size);
    }
    batches
}
