//! `hamster can-stop`: checks whether a node can be stopped, for example for an upgrade, without
//! loss of availability.

use std::ops::Range;
use std::thread::park_timeout;
use std::time::Duration;

use engine::io::{now, random_u128};
use hamster_node::admin::api::{CanStop, CanStopRequest, StopVerdict};
use hamster_node::error::{Error, Result};

use crate::cli::Out;
use crate::cli::remote::Remote;
use crate::cli::values::parse_duration;

/// The range of the pause between two requests of `--wait`, in milliseconds. The pause is random, so that two nodes do
/// not keep blocking each other's reservation.
const PAUSE_MS: Range<u64> = 1000..3000;
/// `--wait` first prints the reason for waiting after this long, and then once per `REPORT_INTERVAL`.
const FIRST_REPORT_DELAY: Duration = Duration::from_secs(4);
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// `--wait` stops waiting once the node has not served requests for this long, because a restart may be the fix. The
/// limit is longer than an election, during which a healthy node serves no requests either.
const UNREADY_TIMEOUT: Duration = Duration::from_secs(15);
/// `--wait` stops waiting once all running nodes have been asking to stop for this long, as they do when the whole
/// cluster is being shut down. The limit gives a node that is merely restarting time to return.
const ALL_STOPPING_TIMEOUT: Duration = Duration::from_secs(120);

/// The flags of `can-stop`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// Name, number or id of the node to stop [default: the node that this command connects to]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// The same as --node
    #[arg(value_name = "NODE", conflicts_with = "node")]
    operand: Option<String>,
    /// Wait up to this long for the answer YES, such as 1h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// Reserve the stop for the node that this command connects to: after a YES, all other nodes get NO for a minute
    #[arg(long, conflicts_with_all = ["node", "operand"])]
    reserve: bool,
}

/// Prints YES or NO. Exit codes: 0 yes, 1 no, 2 wrong command line, 3 the node could not be reached.
pub fn run(flags: Flags, out: Out<'_>) -> Result<()> {
    let remote = &flags.remote;
    let request = CanStopRequest {
        node: flags.node.or(flags.operand),
        reserves: flags.reserve,
        ..CanStopRequest::default()
    };
    let verdict = match flags.wait {
        Some(limit) => wait(remote, request, limit, out)?,
        None => ask(remote, &request)?,
    };

    let StopVerdict { node, reason, .. } = &verdict;
    if verdict.can_stop {
        return remote.print(out, &verdict, &format!("YES: {node} can be stopped safely"));
    }
    remote.print(
        out,
        &verdict,
        &format!("NO: {node} cannot be stopped safely: {reason}"),
    )?;
    Err(Error::No)
}

fn ask(remote: &Remote, request: &CanStopRequest) -> Result<StopVerdict> {
    // Exit code 1 means NO, so a failure must exit with another code.
    let response = remote.connection.call::<CanStop>(request);
    response.map_err(|error| match error {
        Error::Failed(cause) => Error::Refused(cause),
        other => other,
    })
}

/// Repeats the request until the answer is yes, the time limit is reached, or further waiting cannot help. Returns the
/// last answer.
fn wait(
    remote: &Remote,
    mut request: CanStopRequest,
    limit: Duration,
    out: Out<'_>,
) -> Result<StopVerdict> {
    let began = now();
    let mut served_at = began;
    let mut all_stopping_since = began;
    let mut report_at = began + FIRST_REPORT_DELAY;

    loop {
        let is_report_due = now() >= report_at;
        request.logs_refusal = is_report_due;
        let answer = ask(remote, &request);
        request.is_repeated = true;

        match &answer {
            Ok(verdict) if verdict.can_stop || verdict.is_final => return answer,
            Ok(verdict) if !verdict.is_node_unready => served_at = now(),
            Err(Error::Usage(_)) => return answer,
            // An error may be temporary, for example during an election. If it persists, the last one is returned.
            Ok(_) | Err(_) => {}
        }
        if !answer
            .as_ref()
            .is_ok_and(|verdict| verdict.do_running_nodes_stop)
        {
            all_stopping_since = now();
        }

        let is_futile = served_at.elapsed() >= UNREADY_TIMEOUT
            || all_stopping_since.elapsed() >= ALL_STOPPING_TIMEOUT;
        if is_futile || began.elapsed() >= limit {
            return answer;
        }

        if is_report_due && let Ok(verdict) = &answer {
            remote.say(out, &format!("waiting: {}", verdict.reason))?;
            report_at = now() + REPORT_INTERVAL;
        }
        let pause_ms = PAUSE_MS.start + random_u128() as u64 % (PAUSE_MS.end - PAUSE_MS.start);
        park_timeout(Duration::from_millis(pause_ms));
    }
}
