//! Delivers a bucket's events to a webhook or to Kafka.
//!
//! A page of events is divided into lanes by key. Each lane sends one request at a time, and stops at its first failure. The
//! cursor passes an event only when it and all earlier ones were accepted. So every event arrives at least once, and its first
//! arrival follows those of all earlier events of its key.

use std::hash::BuildHasher;
use std::sync::Arc;

use engine::FixedState;
use engine::io::{spawn, yield_if_needed};
use raft::metadata::EventPage;
use raft::state::record::{Sequencer, TargetRecord, TargetServer};
use s3::events::{EventMessage, Origin};

use super::Client;
use super::destination::{Message, Sink};
use super::worker::{Forever, Stop, Worker};
use crate::limits::{NOTIFICATION_PAGE_EVENTS, WEBHOOK_LANES};

/// Messages with their sequence numbers, in order.
type Lane = Vec<(u64, Message)>;

/// The first event that was not accepted, and the reason.
type Refusal = (u64, String);

/// Delivers events until the worker ends.
pub(super) async fn run(worker: &Worker) -> Forever {
    let mut signal = worker.metadata().log_signal(&worker.bucket);
    let mut failures = 0;
    // A failing target gets one event at a time, so that the others of its page are not repeated with every attempt.
    let mut page_events = 1;
    loop {
        let (target, Client::Sink(sink, pages)) = worker.client()? else {
            return Err(Stop::Released);
        };
        let permit = pages.acquire(1).await;
        let cursor = worker.progress(|progress| progress.cursor);
        let (consumer, mut page) = worker.read(cursor, page_events).await?;
        let log = page.log.take().ok_or(Stop::Released)?;
        let goal = consumer.goal(log.last);
        if cursor >= goal {
            drop(permit);
            worker.end_outage();
            signal.changed().await;
            continue;
        }
        if log.trimmed > cursor {
            skip_to(worker, log.trimmed.min(goal));
        }
        page.events.retain(|(sequence, _)| *sequence <= goal);
        let Some(&(last, _)) = page.events.last() else {
            continue;
        };
        let messages = messages(worker, &page).await?;
        let sequences: Vec<u64> = messages.iter().map(|(sequence, _)| *sequence).collect();
        let refusal = deliver(&sink, &target, messages).await;
        drop(permit);
        let cursor = refusal.as_ref().map_or(last, |(sequence, _)| sequence - 1);
        worker.update(|progress| {
            progress.cursor = cursor;
            progress.done += sequences.partition_point(|sequence| *sequence <= cursor) as u64;
        });
        if let Some((_, error)) = refusal {
            failures += 1;
            page_events = 1;
            worker.note_outage(&error);
            worker.back_off(failures, target.revision).await;
            continue;
        }
        page_events = NOTIFICATION_PAGE_EVENTS.min(2 * page_events);
        if !sequences.is_empty() {
            failures = 0;
            worker.end_outage();
        }
    }
}

/// Counts the events up to a sequence number as missed.
fn skip_to(worker: &Worker, sequence: u64) {
    engine::reach!("notifications-missed");
    let count = sequence - worker.progress(|progress| progress.cursor);
    tracing::warn!(
        bucket = worker.bucket,
        count,
        "notifications were missed, because the change log was full"
    );
    worker.update(|progress| {
        progress.missed += count;
        progress.cursor = sequence;
    });
}

/// Returns the messages of the page's events that this consumer must deliver.
async fn messages(worker: &Worker, page: &EventPage) -> Result<Lane, Stop> {
    let mut messages = Vec::new();
    for (sequence, event) in &page.events {
        let Some(recipient) = event.recipient(worker.id) else {
            continue;
        };
        let sequencer = Sequencer {
            epoch: page.epoch,
            sequence: *sequence,
        };
        let origin = Origin {
            region: worker.region(),
            bucket: &worker.bucket,
            sequencer,
        };
        let record = serde_json::to_string(&EventMessage::new(origin, event, &recipient.rule_id));
        let message = Message {
            subject: format!("{}/{}", worker.bucket, event.key),
            id: format!("{}_{sequencer}", worker.bucket),
            record: record
                .map_err(|error| Stop::Failed(format!("cannot encode an event: {error}")))?,
        };
        messages.push((*sequence, message));
        yield_if_needed().await;
    }
    Ok(messages)
}

/// Delivers a page in lanes. Returns the earliest refusal.
async fn deliver(sink: &Arc<dyn Sink>, target: &TargetRecord, messages: Lane) -> Option<Refusal> {
    let (lanes_max, batch) = match &target.server {
        Some(TargetServer::Webhook(webhook)) => (WEBHOOK_LANES, webhook.batch.max(1) as usize),
        _ => (1, NOTIFICATION_PAGE_EVENTS),
    };
    let mut lanes = vec![Lane::new(); messages.len().div_ceil(batch).min(lanes_max)];
    for (sequence, message) in messages {
        let index = FixedState.hash_one(&message.subject) as usize % lanes.len();
        lanes[index].push((sequence, message));
    }
    // A lane ends with its current request once the worker has dropped this.
    let is_wanted = Arc::new(());
    let mut tasks = Vec::new();
    for lane in lanes.into_iter().filter(|lane| !lane.is_empty()) {
        let first = lane[0].0;
        let sink = sink.clone();
        let is_wanted = Arc::downgrade(&is_wanted);
        let task = spawn(async move {
            for requested in lane
                .chunks(batch)
                .take_while(|_| is_wanted.strong_count() > 0)
            {
                let messages = requested
                    .iter()
                    .map(|(_, message)| message.clone())
                    .collect();
                if let Err(error) = sink.deliver(messages).await {
                    return Some((requested[0].0, error));
                }
            }
            None
        });
        tasks.push((first, task));
    }
    let mut refusals = Vec::new();
    for (first, task) in tasks {
        let cancelled = || Some((first, "the node is stopping".to_owned()));
        refusals.extend(task.await.unwrap_or_else(cancelled));
    }
    refusals.into_iter().min()
}
