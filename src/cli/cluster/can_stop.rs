//! `hamster can-stop`: checks whether a node can be stopped, for example for an upgrade, without
//! loss of availability.

use hamster_node::admin::api::{CanStop, CanStopRequest, StopVerdict};
use hamster_node::error::{Error, Result};

use crate::cli::Out;
use crate::cli::remote::Remote;

/// The flags of `can-stop`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// Name, number or id of the node to stop [default: the node that is asked]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// The same as --node
    #[arg(value_name = "NODE", conflicts_with = "node")]
    operand: Option<String>,
}

/// Prints YES or NO. Exit codes: 0 yes, 1 no, 2 wrong command line, 3 the node could not be asked.
pub fn run(
    Flags {
        remote,
        node,
        operand,
    }: Flags,
    out: Out<'_>,
) -> Result<()> {
    let node = node.or(operand);
    // Exit code 1 means NO, so a failure must exit with another code.
    let response = remote.connection.call::<CanStop>(&CanStopRequest { node });
    let verdict = response.map_err(|error| match error {
        Error::Failed(cause) => Error::Refused(cause),
        other => other,
    })?;
    let StopVerdict {
        can_stop,
        node,
        reason,
    } = &verdict;
    if *can_stop {
        return remote.print(out, &verdict, &format!("YES: {node} can be stopped safely"));
    }
    remote.print(
        out,
        &verdict,
        &format!("NO: {node} cannot be stopped safely: {reason}"),
    )?;
    Err(Error::No)
}
