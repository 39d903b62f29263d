//! A cluster serves whenever it can: once a quorum and k shards have been healthy for a few seconds, every request at a
//! healthy node succeeds. A fault excuses failures only when it begins and when it ends, or while it is intermittent.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::time::Duration;

use engine::io::sim::control;
use engine::io::{Instant, now};

use super::refusals::{has_lost_its_spill, needs_no_fault};
use crate::client::{Answer, Failed, Request, element};

/// The time that a cluster gets to notice that a node went down or came back, and to elect a leader.
pub const RECOVERY: Duration = Duration::from_secs(7);
/// The same for a disk that hangs or fails, which may take 10 s to notice.
pub const DISK_RECOVERY: Duration = Duration::from_secs(14);

/// The requests that the cluster had to serve.
#[derive(Clone, Copy, Default)]
pub struct Owed {
    pub requests: u64,
    /// Those that it refused for overload.
    pub overloaded: u64,
    /// Those whose answers it broke off.
    pub broken_off: u64,
}

/// When the cluster has to serve. It follows from the injected faults, not from what nodes report.
#[derive(Default)]
pub struct Availability {
    /// A request that begins before this time may fail.
    excused_until: Cell<Instant>,
    /// The healthy nodes, if they are a quorum.
    servers: RefCell<Vec<SocketAddr>>,
    /// The last time at which a blob had fewer than k shards on healthy nodes.
    pub lacked_shards_at: Cell<Instant>,
    /// Until this time, a clock is off by more than ordinary skew, or other nodes may still think so.
    pub wrong_clock_until: Cell<Instant>,
    /// So many clients write at once that a command may outwait a simulated node's timeout of a second.
    pub is_flooded: Cell<bool>,
    owed: Cell<Owed>,
}

impl Availability {
    /// Excuses the requests that are under way, and those that begin within `duration`.
    pub fn excuse(&self, duration: Duration) {
        self.excused_until.set(self.excused_until.get().max(now() + duration));
    }

    /// Whether nothing has excused a failure since this time.
    pub fn is_steady_since(&self, since: Instant) -> bool {
        since > self.excused_until.get()
    }

    /// Waits until nothing excuses a failure.
    pub async fn steady(&self) {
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

    /// The requests that the cluster had to serve so far.
    pub fn owed(&self) -> Owed {
        self.owed.get()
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
        outcome: &Result<Answer, Failed>,
    ) -> Result<(), String> {
        let is_copy = request.headers.iter().any(|(name, _)| name == "x-amz-copy-source");
        let lacks_shards =
            (request.method == "GET" || is_copy) && self.lacked_shards_at.get() + RECOVERY > invoked;
        if !self.is_steady_since(invoked) || !self.servers.borrow().contains(&server) || lacks_shards {
            return Ok(());
        }
        let mut owed = self.owed.get();
        owed.requests += 1;
        let failure = match outcome {
            Ok(answer) => server_error(answer).filter(|message| {
                let has_timed_out =
                    self.is_flooded.get() && message.contains("outcome of the write is unknown");
                let is_overload =
                    matches!(answer.status, 200 | 503) && (needs_no_fault(message) || has_timed_out);
                owed.overloaded += u64::from(is_overload);
                !is_overload && !has_lost_its_spill(message)
            }),
            Err(Failed::Silent) => Some("no answer".to_owned()),
            Err(failed) => {
                owed.broken_off += u64::from(*failed == Failed::BrokenOff);
                (owed.broken_off > control::ended_for_memory()).then(|| "broken off".to_owned())
            }
        };
        self.owed.set(owed);
        let Request { method, path, .. } = request;
        failure.map_or(Ok(()), |why| Err(format!("availability: {method} {path} failed at {server}: {why}")))
    }
}

/// The message of a server's error. A long copy or completion reports it behind the status 200.
fn server_error(answer: &Answer) -> Option<String> {
    if answer.status >= 500 {
        return Some(answer.message());
    }
    let text = answer.header("transfer-encoding").map(|_| answer.text())?;
    let is_servers = matches!(element(&text, "Code")?, "InternalError" | "SlowDown" | "ServiceUnavailable");
    element(&text, "Message").filter(|_| is_servers).map(str::to_owned)
}
