//! ListenBucketNotification, MinIO's extension that `mc watch` and `mc mirror --watch` use.
//!
//! The response is an endless stream. It has one line of JSON for each change of a current object after the request
//! began, and an empty list of records as a keepalive. If changes may have been missed, the stream ends with an error.
//!
//! The stream shows no more than repeated listings of the prefix would, so it needs the same permission as a listing.
//! The permission is checked again before each page of events is sent.

use std::time::Duration;

use engine::budget::BudgetClass;
use engine::io::{Instant, now, sleep, timeout, unix_ms};
use futures_lite::future;
use raft::metadata::EventPage;
use raft::state::command::{CommandKind, WatchBucket};
use raft::state::record::Sequencer;
use serde::Serialize;

use crate::conn::Reply;
use crate::error::{Code, S3Error, S3Result};
use crate::events::{self, Affix, CurrentChange, EventMessage, Origin};
use crate::http::uri::{Plus, decode_str};
use crate::iam::action::Action;
use crate::iam::principal::Principal;
use crate::limits::LISTEN_LEASE;
use crate::pipeline::{Exchange, outcome, targets};

const PING_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of events that are read at a time.
const PAGE_EVENTS: usize = 64;
/// The lines of a page are sent once they reach this size, in bytes. One line has at most 7 KiB.
const LINES_BYTES: usize = 32 << 10;
/// The memory that is reserved for a page of events and their lines, in bytes.
const PAGE_BYTES: usize = 256 << 10;
/// How long the stream stays open while the cluster has no leader. It waits because the client cannot resume a stream.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// One line of the response.
#[derive(Serialize)]
struct Line<'a> {
    #[serde(rename = "Records")]
    records: Vec<EventMessage<'a>>,
}

/// The changes that a client has asked for.
struct Filter {
    /// The kinds of event, as a bit set.
    kinds: u32,
    prefix: String,
    suffix: String,
    /// Whether the request's prefix had a wildcard.
    has_wildcard: bool,
}

impl Filter {
    fn parse(ex: &Exchange<'_, '_>) -> S3Result<Filter> {
        let query = ex.head.query();
        // Reject these parameters: a policy may allow a listing only if they are present, but they would have no effect
        // here.
        for name in ["delimiter", "max-keys"] {
            if query.has(name) {
                return Err(Code::InvalidArgument
                    .with(format!(
                        "{name} is not a parameter of ListenBucketNotification."
                    ))
                    .field("ArgumentName", name));
            }
        }

        let mut kinds = 0;
        for (_, pattern) in query.pairs().filter(|(name, _)| *name == b"events") {
            kinds |= events::select(&decode_str(pattern, Plus::Space)?, events::watched_name);
        }
        if kinds == 0 {
            return Err(Code::InvalidArgument
                .with("Hamster sends none of these events. Ask for s3:ObjectCreated:* or s3:ObjectRemoved:*.")
                .field("ArgumentName", "events"));
        }

        let prefix = query.get("prefix")?.unwrap_or_default();
        let suffix = query.get("suffix")?.unwrap_or_default();
        Ok(Filter {
            kinds,
            prefix: Affix::Prefix.without_wildcard(&prefix)?.to_owned(),
            suffix: Affix::Suffix.without_wildcard(&suffix)?.to_owned(),
            has_wildcard: prefix.ends_with('*'),
        })
    }

    /// Authorises the prefix without its wildcard. The authorisation of the request covered only the prefix as the
    /// client wrote it.
    fn authorise(&self, ex: &Exchange<'_, '_>) -> S3Result<()> {
        if self.has_wildcard {
            targets::authorise_prefix(ex, Action::LIST_BUCKET, &self.prefix)?;
        }
        Ok(())
    }
}

/// Handles ListenBucketNotification.
pub(crate) async fn listen(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    // Anonymous callers may not listen, because a listener makes every node log the bucket's changes.
    if ex.access.principal == Principal::Anonymous {
        return Err(Code::AccessDenied.into());
    }
    let filter = Filter::parse(ex)?;
    filter.authorise(ex)?;

    let _listener_permit = ex.service.admission.admit_listener(ex.share()).await?;
    let service = ex.service.clone();
    let mut signal = service.metadata.log_signal(ex.existing_bucket().await?);
    let mut position = start(ex).await?;

    // Stop counting this request as in flight. Otherwise batching would wait for it to submit work.
    ex.access.in_flight = None;
    ex.early_reply.begin_stream(ex.body).await?;

    let mut pinged_at = now();
    let mut last_success_at = now();
    while !service.draining() {
        match send_page(ex, &filter, &mut position).await {
            Ok(is_complete) => {
                last_success_at = now();
                if is_complete {
                    let woken = future::or(signal.changed(), service.drain_begun());
                    // The keepalive below is due if the wait times out.
                    let _ = timeout(pinged_at + PING_INTERVAL - now(), woken).await;
                }
            }
            Err(error) if error.status() == 503 && last_success_at.elapsed() < OUTAGE_MAX => {
                sleep(RETRY_DELAY).await
            }
            Err(error) => return Err(error),
        }
        ping_if_due(ex, &mut pinged_at).await?;
    }

    Err(Code::ServiceUnavailable
        .with("The node is stopping. You will miss changes until you listen again."))
}

/// Makes sure that the bucket's changes are logged, and returns the position of the end of the change log. Logging
/// lasts for the time of a *lease*, which the listener must keep renewing.
async fn start(ex: &Exchange<'_, '_>) -> S3Result<Sequencer> {
    let metadata = &ex.service.metadata;
    // Read no events (at most 0, after `u64::MAX`): only the state of the log and of the lease is needed.
    let mut page = ex
        .scan(metadata.watched_events(ex.bucket()?, u64::MAX, 0))
        .await?;
    if renew_if_due(ex, &page).await? {
        page = ex
            .scan(metadata.watched_events(ex.bucket()?, u64::MAX, 0))
            .await?;
    }

    Ok(Sequencer {
        epoch: page.epoch,
        sequence: page.log.ok_or_else(changes_missed)?.last,
    })
}

/// Extends the lease that keeps the bucket's changes logged, unless more than half of the lease is left. Returns
/// whether it was extended.
async fn renew_if_due(ex: &Exchange<'_, '_>, page: &EventPage) -> S3Result<bool> {
    let lease_ms = LISTEN_LEASE.as_millis() as u64;
    let watch = page.log.as_ref().and_then(|log| log.watch);
    if watch.is_some_and(|watch| watch.until_ms > unix_ms() + lease_ms / 2) {
        return Ok(false);
    }

    let command = CommandKind::WatchBucket(WatchBucket {
        bucket: ex.bucket()?.to_owned(),
        lease_ms,
        is_resumable: false,
    });
    let _in_flight = ex
        .service
        .admission
        .admit_command(ex.share(), &command)
        .await?;
    outcome::to_result(ex.service.metadata.commit(command).await?)?;
    Ok(true)
}

fn changes_missed() -> S3Error {
    Code::InvalidBucketState.with(
        "Changes were missed, because the bucket was deleted or this client has fallen too far \
         behind. List the bucket, and listen again.",
    )
}

/// Sends the next events after `position`, and advances `position`. Returns whether the end of the change log was
/// reached.
async fn send_page(
    ex: &mut Exchange<'_, '_>,
    filter: &Filter,
    position: &mut Sequencer,
) -> S3Result<bool> {
    let service = ex.service.clone();
    let bucket = ex.bucket()?.to_owned();
    let mut memory = ex.holder.acquire(BudgetClass::Large, PAGE_BYTES).await?;
    let page = ex
        .scan(
            service
                .metadata
                .watched_events(&bucket, position.sequence, PAGE_EVENTS),
        )
        .await?;

    // Authorise after the read, so that an event that was committed after the permission was revoked is never sent.
    ex.authorise_without_commit().await?;
    filter.authorise(ex)?;
    if !page.continues(*position) {
        return Err(changes_missed());
    }

    let mut lines = Vec::new();
    let mut is_complete = page.events.len() < PAGE_EVENTS;
    for (sequence, event) in &page.events {
        if lines.len() >= LINES_BYTES {
            is_complete = false;
            break;
        }
        position.sequence = *sequence;

        let Some(change) = CurrentChange::of(event) else {
            continue;
        };
        let is_wanted = filter.kinds & change.kind.bit() != 0
            && event.key.starts_with(&filter.prefix)
            && event.key.ends_with(&filter.suffix);
        if is_wanted {
            let origin = Origin {
                region: &service.settings.region,
                bucket: &bucket,
                sequencer: *position,
            };
            write_line(
                vec![EventMessage::watched(origin, event, change)],
                &mut lines,
            )?;
        }
    }

    drop(page);
    // The reservation also covers the copy that the stream makes. If the client stalls while it holds this memory, it
    // is disconnected when memory is short.
    memory.shrink(lines.capacity() + 2 * lines.len());
    if !lines.is_empty() {
        ex.early_reply.stream(ex.body, &lines).await?;
    }
    Ok(is_complete)
}

/// If a keepalive is due, sends it and renews the lease. The keepalive also detects a client that has disconnected.
async fn ping_if_due(ex: &mut Exchange<'_, '_>, pinged_at: &mut Instant) -> S3Result<()> {
    if pinged_at.elapsed() < PING_INTERVAL {
        return Ok(());
    }

    *pinged_at = now();
    let mut line = Vec::new();
    write_line(Vec::new(), &mut line)?;
    ex.early_reply.stream(ex.body, &line).await?;

    // As in `start`, read only the state of the log and of the lease.
    let renewed = async {
        let page = ex
            .scan(
                ex.service
                    .metadata
                    .watched_events(ex.bucket()?, u64::MAX, 0),
            )
            .await?;
        renew_if_due(ex, &page).await
    };
    match renewed.await {
        // The lease lasts for many keepalives, and the next keepalive retries the renewal.
        Err(error) if error.status() == 503 => Ok(()),
        result => result.map(drop),
    }
}

fn write_line(records: Vec<EventMessage<'_>>, out: &mut Vec<u8>) -> S3Result<()> {
    serde_json::to_writer(&mut *out, &Line { records })
        .map_err(|error| Code::InternalError.with(error.to_string()))?;
    out.push(b'\n');
    Ok(())
}
