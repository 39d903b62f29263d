//! The child process that talks to the brokers.
//!
//! The process reads lines of JSON: first its [`Settings`], and then lists of [`Entry`]. It writes one [`Answer`] when
//! it has started, and one for each line.
//!
//! A record's key is `BUCKET/KEY`, and the CRC-32 of that key chooses the partition, as in librdkafka's `consistent`
//! partitioner. The events of an object therefore stay in order as long as the topic's number of partitions does not
//! change.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::{ExitCode, exit};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use engine::io::{spawn_thread, unix_ms};
use hamster_client::net::tls_client;
use hamster_node::changes::destination::{Fault, SinkError};
use hamster_node::text::storable;
use raft::state::record::SaslMechanism;
use rskafka::BackoffConfig;
use rskafka::client::error::{Error, ProtocolError};
use rskafka::client::partition::{Compression, PartitionClient, UnknownTopicHandling};
use rskafka::client::{ClientBuilder, Credentials, SaslConfig};
use rskafka::record::Record;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Resource, Rlimit, setrlimit};
use serde::{Deserialize, Serialize};

use super::CALL_TIMEOUT;

/// The first argument of a producer's process.
pub(super) const ARGUMENT: &str = "--internal-kafka-producer";
/// The exit code after a panic.
pub(super) const PANIC_CODE: i32 = 101;
/// The client retries a request for this long, which is longer than a change of a partition's leader takes.
const RETRY_TIME: Duration = Duration::from_secs(2);
/// The watchdog exits the process if a call lasts this many seconds. The margin lets the node kill the process first.
const WATCHDOG_S: u64 = CALL_TIMEOUT.as_secs() + 5;

/// The seconds since the current call began; `u64::MAX` between calls.
static CALL_AGE_S: AtomicU64 = AtomicU64::new(u64::MAX);

#[derive(Serialize, Deserialize)]
pub(super) struct Settings {
    pub brokers: Vec<String>,
    pub topic: String,
    /// The trusted certificates, as for [`tls_client::config`]; `None` without TLS.
    pub ca: Option<String>,
    /// A [`SaslMechanism`].
    pub sasl: i32,
    pub user: String,
    pub password: String,
    pub response_bytes_max: usize,
}

/// The contents of a record.
#[derive(Serialize, Deserialize)]
pub(super) struct Entry {
    pub key: String,
    pub value: String,
}

pub(super) type Answer = Result<(), SinkError>;

/// Runs a Kafka producer if a node started this process as one, and returns its exit code. Otherwise returns `None`
/// immediately.
pub fn run_if_kafka_producer() -> Option<ExitCode> {
    if std::env::args_os().nth(1)? != ARGUMENT {
        return None;
    }

    // Errors from writing to standard error are ignored: if it is closed, the node has exited, and nobody would read
    // the message.
    std::panic::set_hook(Box::new(|panic| {
        let _ = writeln!(io::stderr(), "{}", storable(&panic.to_string()));
        exit(PANIC_CODE);
    }));

    if let Err(error) = serve() {
        let _ = writeln!(io::stderr(), "{error}");
        return Some(ExitCode::FAILURE);
    }
    Some(ExitCode::SUCCESS)
}

fn serve() -> io::Result<()> {
    // Disable core dumps. A broker can make the process abort, and the dump would contain the password.
    let nothing = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    setrlimit(Resource::Core, nothing)?;

    spawn_thread("watchdog", watch)?;
    // The runtime's tasks run only during a call.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    answer(Ok(()))?;

    // The first line has the settings, and each later line has a batch.
    let mut partitions = Vec::new();
    for line in io::stdin().lines() {
        let line = line?;
        CALL_AGE_S.store(0, Ordering::Relaxed);
        let result = if partitions.is_empty() {
            let connected = runtime.block_on(connect(serde_json::from_str(&line)?));
            connected.map(|all| partitions = all)
        } else {
            runtime.block_on(write(&partitions, serde_json::from_str(&line)?))
        };
        CALL_AGE_S.store(u64::MAX, Ordering::Relaxed);
        answer(result)?;
    }
    Ok(())
}

fn answer(mut answer: Answer) -> io::Result<()> {
    if let Err(error) = &mut answer {
        error.text = storable(&error.text);
    }
    writeln!(io::stdout(), "{}", serde_json::to_string(&answer)?)
}

/// Exits the process if the node closes its socket, or if the node fails to kill it during a call that takes too long.
fn watch() {
    let input = io::stdin();
    let second = Timespec {
        tv_sec: 1,
        tv_nsec: 0,
    };
    loop {
        // `poll` reports a hang-up even if no events are requested.
        let events = poll(
            &mut [PollFd::new(&input, PollFlags::empty())],
            Some(&second),
        );

        // Between calls the age is `u64::MAX`, so the addition fails and leaves it unchanged.
        let age_s = CALL_AGE_S.try_update(Ordering::Relaxed, Ordering::Relaxed, |age| {
            age.checked_add(1)
        });
        if events == Ok(1) || age_s == Ok(WATCHDOG_S) {
            exit(1);
        }
    }
}

/// Connects to the leaders of all the topic's partitions. On success, the result has at least one partition.
async fn connect(settings: Settings) -> Result<Vec<Arc<PartitionClient>>, SinkError> {
    let name = &settings.topic;
    let cannot_connect = |error| format!("cannot connect to Kafka: {error}");
    let client = builder(&settings)?.build().await.map_err(cannot_connect)?;

    let topics = client.list_topics().await.map_err(cannot_connect)?;
    let topic = topics
        .into_iter()
        .find(|topic| topic.name == *name && !topic.partitions.is_empty());
    let topic = topic
        .ok_or_else(|| format!("Kafka has no topic {name} that this user may see: create it"))?;

    let mut partitions = Vec::new();
    for number in topic.partitions {
        let partition = client
            .partition_client(name, number, UnknownTopicHandling::Error)
            .await;
        partitions.push(Arc::new(partition.map_err(cannot_connect)?));
    }
    Ok(partitions)
}

fn builder(settings: &Settings) -> Result<ClientBuilder, String> {
    let backoff = BackoffConfig {
        deadline: Some(RETRY_TIME),
        max_backoff: RETRY_TIME / 2,
        ..BackoffConfig::default()
    };
    let mut builder = ClientBuilder::new(settings.brokers.clone())
        .client_id("hamster")
        .max_message_size(settings.response_bytes_max)
        .backoff_config(backoff);
    if let Some(ca) = &settings.ca {
        builder = builder.tls_config(tls_client::config(ca)?);
    }

    let credentials = Credentials::new(settings.user.clone(), settings.password.clone());
    let mechanism = SaslMechanism::try_from(settings.sasl).map_err(|_| {
        format!(
            "this node does not know the SASL mechanism {}: upgrade it",
            settings.sasl
        )
    })?;
    Ok(match mechanism {
        SaslMechanism::None => builder,
        SaslMechanism::Plain => builder.sasl_config(SaslConfig::Plain(credentials)),
        SaslMechanism::ScramSha256 => builder.sasl_config(SaslConfig::ScramSha256(credentials)),
        SaslMechanism::ScramSha512 => builder.sasl_config(SaslConfig::ScramSha512(credentials)),
    })
}

/// Writes a batch, to all its partitions concurrently.
async fn write(partitions: &[Arc<PartitionClient>], entries: Vec<Entry>) -> Answer {
    let timestamp = chrono::DateTime::from_timestamp_millis(unix_ms() as i64).unwrap_or_default();
    let mut by_partition: BTreeMap<usize, Vec<Record>> = BTreeMap::new();
    for entry in entries {
        let mut crc = flate2::Crc::new();
        crc.update(entry.key.as_bytes());
        let index = crc.sum() as usize % partitions.len();
        by_partition.entry(index).or_default().push(Record {
            key: Some(entry.key.into_bytes()),
            value: Some(entry.value.into_bytes()),
            headers: BTreeMap::new(),
            timestamp,
        });
    }

    let mut tasks = Vec::new();
    for (index, records) in by_partition {
        let partition = partitions[index].clone();
        tasks.push(tokio::spawn(async move {
            partition.produce(records, Compression::NoCompression).await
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
