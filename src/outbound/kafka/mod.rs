//! Writes notifications to a Kafka topic, one record per notification, and waits for all in-sync replicas to
//! acknowledge them.
//!
//! A broker's responses determine how much the client library allocates and computes, and the library has no limits on
//! either. Each [producer] therefore runs in a child [process], which the node measures and can kill.

mod process;
mod producer;

use std::sync::Arc;
use std::time::Duration;

use engine::io::{spawn_thread, timeout};
use futures_lite::future::BoxedLocal;
use hamster_client::net::replies;
use hamster_node::changes::destination::{Message, Sink, SinkError, Target};
use parking_lot::{Mutex, MutexGuard};
use raft::state::record::KafkaServer;

use self::process::Process;
pub use self::producer::run_if_kafka_producer;
use self::producer::{Entry, Settings};
use super::pool::Pool;
use super::records_document;

/// A target may run one concurrent producer for every this many bytes of the node's memory for replies.
const BYTES_PER_THREAD: usize = 10 << 20;
const THREADS_MAX: usize = 4;
/// The time limit for connecting, and for writing one batch.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The time limit of a whole delivery, including the wait for a thread and all calls to the producer.
const DELIVERY_TIMEOUT: Duration = CALL_TIMEOUT.saturating_mul(3);
/// A producer is replaced after this time. Reconnecting discovers new partitions, and happens before a broker would
/// close an idle connection.
const CONNECTION_TTL: Duration = Duration::from_secs(300);
/// The maximum size of a batch, in bytes. A producer holds several copies of a batch in memory.
const BATCH_BYTES_MAX: usize = 128 << 10;
const IDLE_MAX: usize = 16;

/// The idle producers of all topics, oldest first. An idle producer reads nothing from its brokers, so its memory does
/// not grow.
static IDLE: Mutex<Vec<Idle>> = Mutex::new(Vec::new());

struct Idle {
    /// The settings of the producer's topic. The address of this `Arc` identifies the topic.
    settings: Arc<Settings>,
    process: Process,
}

fn idle() -> MutexGuard<'static, Vec<Idle>> {
    IDLE.lock()
}

/// The client of one topic.
pub struct Kafka {
    pool: Pool,
    topic: Arc<Topic>,
}

struct Topic(Arc<Settings>);

impl Kafka {
    pub fn new(target: Target, server: KafkaServer) -> Kafka {
        let settings = Settings {
            brokers: server.brokers,
            topic: server.topic,
            ca: server.has_tls.then_some(target.record.ca),
            sasl: server.sasl,
            user: server.user,
            password: target.secrets.password,
            response_bytes_max: replies::limit() / 2,
        };
        let threads = (replies::limit() / BYTES_PER_THREAD).clamp(1, THREADS_MAX);
        Kafka {
            pool: Pool::new("kafka", threads),
            topic: Arc::new(Topic(Arc::new(settings))),
        }
    }

    fn produce(
        &self,
        entries: impl Iterator<Item = Entry> + Send + 'static,
    ) -> BoxedLocal<Result<(), SinkError>> {
        let topic = self.topic.clone();
        let call = self
            .pool
            .run(move |is_abandoned| topic.produce(entries, is_abandoned));
        Box::pin(async move {
            let ended = timeout(DELIVERY_TIMEOUT, call).await;
            ended.map_err(|_| no_response(DELIVERY_TIMEOUT))??
        })
    }
}

impl Sink for Kafka {
    fn deliver(&self, messages: Vec<Message>) -> BoxedLocal<Result<(), SinkError>> {
        self.produce(messages.into_iter().map(|message| Entry {
            value: records_document([message.record.as_str()]),
            key: message.subject,
        }))
    }

    fn deliver_test(&self, document: String) -> BoxedLocal<Result<(), SinkError>> {
        self.produce(std::iter::once(Entry {
            key: "test".to_owned(),
            value: document,
        }))
    }
}

fn no_response(limit: Duration) -> String {
    format!("Kafka did not respond within {} s", limit.as_secs())
}

impl Topic {
    /// Writes records. After a failure the producer is killed, so that none of its requests can reach a broker after
    /// the next attempt.
    fn produce(
        &self,
        entries: impl Iterator<Item = Entry>,
        is_abandoned: &dyn Fn() -> bool,
    ) -> Result<(), SinkError> {
        process::wait_for_memory(is_abandoned)?;
        let mut process = match self.take_idle() {
            Some(process) => process.resume()?,
            None => Process::start(&self.0, is_abandoned)?,
        };

        for batch in batches(entries) {
            process.call(&batch, is_abandoned)?;
        }
        self.keep_idle(process);
        Ok(())
    }

    fn owns(&self, idle: &Idle) -> bool {
        Arc::ptr_eq(&idle.settings, &self.0)
    }

    fn take_idle(&self) -> Option<Process> {
        let mut idle = idle();
        let index = idle.iter().rposition(|one| self.owns(one))?;
        let mut process = idle.remove(index).process;
        drop(idle);
        process.is_usable().then_some(process)
    }

    /// Adds a producer to the idle list. Then kills the oldest idle producers until there are at most [`IDLE_MAX`], and
    /// they fit into half of the memory for replies.
    fn keep_idle(&self, process: Process) {
        let mut idle = idle();
        let settings = self.0.clone();
        idle.push(Idle { settings, process });

        let bytes = |idle: &[Idle]| idle.iter().map(|one| one.process.bytes()).sum::<usize>();
        let mut surplus = Vec::new();
        while idle.len() > IDLE_MAX || bytes(&idle) > replies::limit() / 2 {
            surplus.push(idle.remove(0));
        }

        // Release the lock before `surplus` is dropped. Killing its processes blocks, and a core may need the lock.
        drop(idle);
    }
}

impl Drop for Topic {
    /// Kills the topic's idle producers. That blocks and this may run on a core, so it uses a separate thread.
    fn drop(&mut self) {
        let own: Vec<Idle> = idle().extract_if(.., |one| self.owns(one)).collect();
        if !own.is_empty()
            && let Err(error) = spawn_thread("kafka", move || drop(own))
        {
            tracing::warn!(%error, "cannot start a thread, so a Kafka producer was killed on the calling thread");
        }
    }
}

/// Divides records into batches of at most [`BATCH_BYTES_MAX`].
fn batches(entries: impl Iterator<Item = Entry>) -> Vec<Vec<Entry>> {
    let mut batches: Vec<Vec<Entry>> = Vec::new();
    let mut room = 0;
    for entry in entries {
        let size = entry.key.len() + entry.value.len();
        match batches.last_mut() {
            Some(batch) if size <= room => batch.push(entry),
            _ => {
                room = BATCH_BYTES_MAX;
                batches.push(vec![entry]);
            }
        }
        room = room.saturating_sub(size);
    }
    batches
}
