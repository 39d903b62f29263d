//! Checks the availability of a cluster: once a quorum and k shards have been healthy for a few seconds, every request
//! at a healthy node must succeed. A fault excuses failures only when it begins and when it ends, or while it is
//! intermittent.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::ops::AddAssign;
use std::time::Duration;

use engine::io::sim::control;
use engine::io::{Instant, now};

use super::refusals::has_lost_its_spill;
use crate::cause::{ExitCause, RetryCause};
use crate::client::{Failed, Request, Response, element};

/// The time that a cluster gets to notice that a node went down or came back, and to elect a leader.
pub const RECOVERY: Duration = Duration::from_secs(7);
/// The recovery time after a disk hangs or fails, which may take 10 s to detect.
pub const DISK_RECOVERY: Duration = Duration::from_secs(14);

/// Counts of the requests that the cluster had to serve.
#[derive(Clone, Copy, Debug, Default)]
pub struct Required {
    pub requests: u64,
    /// The HEAD requests among them.
    pub heads: u64,
    /// HEAD requests refused with 503. Without a body that gives the cause, they count as overload.
    pub refused_heads: u64,
    /// Requests refused for overload.
    pub overloaded: u64,
    /// Requests whose responses the server aborted.
    pub aborted: u64,
}

impl AddAssign for Required {
    fn add_assign(&mut self, other: Required) {
        self.requests += other.requests;
        self.heads += other.heads;
        self.refused_heads += other.refused_heads;
        self.overloaded += other.overloaded;
        self.aborted += other.aborted;
    }
}

/// Tracks when the cluster must serve, based on the injected faults and not on what nodes report.
#[derive(Default)]
pub struct Availability {
    /// A request that begins before this time may fail.
    excused_until: Cell<Instant>,
    /// The healthy nodes, if they are a quorum.
    servers: RefCell<Vec<SocketAddr>>,
    /// The last time at which a blob had fewer than k shards on healthy nodes.
    pub lacked_shards_at: Cell<Instant>,
    /// The last time at which only one node had drives that were not draining.
    pub was_alone_at: Cell<Instant>,
    /// When a drive that the cluster had removed was last destroyed.
    pub removed_drive_at: Cell<Instant>,
    /// Until this time, a clock is off by more than ordinary skew, or other nodes may still believe it is.
    pub wrong_clock_until: Cell<Instant>,
    /// Set while concurrent writers are numerous enough that a command may exceed a simulated node's 1 s timeout.
    pub is_flooded: Cell<bool>,
    /// The end of each fault of a drive that no probe shows, and that has not failed a request yet.
    hidden_faults: RefCell<Vec<Instant>>,
    /// Tells whether a fault has made a drive missing since the monitor last looked; `None` while no monitor runs.
    pub has_newly_missing_drive: RefCell<Option<Box<dyn Fn() -> bool>>>,
    required: Cell<Required>,
}

impl Availability {
    /// Excuses failures of the requests in flight, and of requests that begin within `duration`.
    pub fn excuse(&self, duration: Duration) {
        self.excused_until
            .set(self.excused_until.get().max(now() + duration));
    }

    /// Notes a fault of a drive that only a real write can reveal. Its recovery time begins when it first fails a
    /// request.
    pub fn hide_drive_fault(&self, duration: Duration) {
        self.hidden_faults.borrow_mut().push(now() + duration);
    }

    fn reveal_drive_fault(&self) {
        let mut ends = self.hidden_faults.borrow_mut();
        ends.retain(|end| *end > now());
        if ends.pop().is_some() {
            self.excuse(RECOVERY);
        }
    }

    /// Whether the monitor is about to excuse failures for a drive that has gone missing.
    fn awaits_excuse(&self) -> bool {
        let check = self.has_newly_missing_drive.borrow();
        check.as_ref().is_some_and(|check| check())
    }

    /// Whether nothing has excused a failure since this time.
    pub fn is_steady_since(&self, since: Instant) -> bool {
        since > self.excused_until.get()
    }

    /// Waits until nothing excuses a failure.
    pub async fn wait_until_steady(&self) {
        while !self.is_steady_since(now()) {
            engine::io::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Sets the nodes that have to serve.
    pub fn set_servers(&self, servers: Vec<SocketAddr>) {
        if *self.servers.borrow() != servers {
            control::trace(|| format!("AVAILABLE: {servers:?}"));
            self.servers.replace(servers);
            self.excuse(RECOVERY);
        }
    }

    /// Returns the counts of the requests that the cluster had to serve so far.
    pub fn required(&self) -> Required {
        self.required.get()
    }

    /// Checks the outcome of a request that began at `invoked`.
    ///
    /// # Errors
    /// The request failed though the cluster had to serve it.
    pub fn check(
        &self,
        server: SocketAddr,
        request: &Request,
        invoked: Instant,
        outcome: &Result<Response, Failed>,
    ) -> Result<(), String> {
        let message = outcome.as_ref().ok().and_then(server_error);
        if self.is_steady_since(invoked)
            && message.is_some_and(|message| RetryCause::parse(&message) == RetryCause::DriveFailed)
        {
            self.reveal_drive_fault();
        }
        let is_copy = request
            .headers
            .iter()
            .any(|(name, _)| name == "x-amz-copy-source");
        let lacks_shards = (request.method == "GET" || is_copy)
            && self.lacked_shards_at.get() + RECOVERY > invoked;
        if !self.is_steady_since(invoked)
            || !self.servers.borrow().contains(&server)
            || lacks_shards
        {
            return Ok(());
        }
        // A removed node exits at once, and the monitor may not have taken it off the list yet.
        let exit = control::exit_message(crate::machine::machine_at(server));
        if outcome.is_err()
            && exit.is_some_and(|message| ExitCause::parse(&message) == ExitCause::Removed)
        {
            return Ok(());
        }
        let mut owed = self.required.get();
        let is_head = request.method == "HEAD";
        owed.requests += 1;
        owed.heads += u64::from(is_head);
        let failure = match outcome {
            Ok(response) => server_error(response).filter(|message| {
                let cause = RetryCause::parse(message);
                let has_timed_out = self.is_flooded.get() && cause == RetryCause::OutcomeUnknown;
                let is_overload = matches!(response.status, 200 | 503)
                    && (cause.needs_no_fault() || has_timed_out);
                owed.overloaded += u64::from(is_overload);
                owed.refused_heads += u64::from(is_overload && is_head);
                // The write began on a single node, and would not survive the loss of one of several.
                let is_outgrown = cause == RetryCause::DrivesChanged
                    && self.was_alone_at.get() + RECOVERY > invoked;
                // A slow upload may have chosen its drives before one of them was drained and removed.
                let has_outlasted_a_drive = request.method == "PUT"
                    && matches!(
                        cause,
                        RetryCause::DrivesChanged
                            | RetryCause::DriveMissing
                            | RetryCause::DriveFailed
                            | RetryCause::PeerBusy
                    )
                    && self.removed_drive_at.get() > invoked;
                !is_overload && !is_outgrown && !has_outlasted_a_drive && !has_lost_its_spill(cause)
            }),
            Err(Failed::TimedOut) => Some("no response".to_owned()),
            Err(failed) => {
                owed.aborted += u64::from(*failed == Failed::Aborted);
                (owed.aborted > control::evictions()).then(|| "aborted".to_owned())
            }
        };
        self.required.set(owed);
        let Request { method, path, .. } = request;
        match failure {
            Some(why) if !self.awaits_excuse() => Err(format!(
                "availability: {method} {path} failed at {server}: {why}"
            )),
            _ => Ok(()),
        }
    }
}

/// Returns the message of a server-side error. A long copy or completion reports it in the body of a 200 response.
fn server_error(response: &Response) -> Option<String> {
    if response.status >= 500 {
        return Some(response.message());
    }
    // Only a chunked response can fail after its head.
    response.header("transfer-encoding")?;
    let text = response.text();
    match element(&text, "Code")? {
        "InternalError" | "SlowDown" | "ServiceUnavailable" => {
            element(&text, "Message").map(str::to_owned)
        }
        _ => None,
    }
}
