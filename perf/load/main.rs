//! A load generator for S3 servers, and a relay that delays traffic. Both run on one thread, and leave the machine to
//! the server. See perf/README.md.

mod client;
mod floor;
mod multipart;
mod relay;
mod sign;
mod workload;

use std::io::Write;
use std::process::ExitCode;

use clap::Parser;
use workload::Operation;

#[global_allocator]
static ALLOCATOR: engine::buf::Allocator = engine::buf::Allocator;

/// Loads an S3 server and prints one line of JSON. Exits with 1 if any request failed.
#[derive(Parser)]
enum Command {
    /// Write the keys in turn, and create the bucket first
    Put(workload::Flags),
    /// Read keys at random
    Get(workload::Flags),
    /// Read the headers of keys at random
    Head(workload::Flags),
    /// Write the keys in turn as multipart uploads, and create the bucket first
    Multipart(workload::Flags),
    /// Copy the keys in turn, each to a key that ends in "-copy"
    Copy(workload::Flags),
    /// Delete the keys in turn
    Delete(workload::Flags),
    /// List up to 1,000 keys from a random key on
    List(workload::Flags),
    /// Forward TCP connections with a delay in each direction
    Relay(relay::Flags),
    /// Measure the unavoidable CPU costs of an object on this machine
    Floor(floor::Flags),
}

async fn run(command: Command) -> std::io::Result<bool> {
    let report = match command {
        Command::Put(flags) => workload::run(Operation::Put, flags).await?,
        Command::Get(flags) => workload::run(Operation::Get, flags).await?,
        Command::Head(flags) => workload::run(Operation::Head, flags).await?,
        Command::Multipart(flags) => workload::run(Operation::Multipart, flags).await?,
        Command::Copy(flags) => workload::run(Operation::Copy, flags).await?,
        Command::Delete(flags) => workload::run(Operation::Delete, flags).await?,
        Command::List(flags) => workload::run(Operation::List, flags).await?,
        Command::Relay(flags) => return relay::run(flags).await.map(|()| true),
        Command::Floor(flags) => {
            return writeln!(
                std::io::stdout(),
                "{}",
                serde_json::to_string(&floor::run(flags).await?)?
            )
            .map(|()| true);
        }
    };
    writeln!(std::io::stdout(), "{}", serde_json::to_string(&report)?)?;
    Ok(report.errors.is_empty())
}

fn main() -> ExitCode {
    match engine::io::block_on(run(Command::parse())).flatten() {
        Ok(has_succeeded) => ExitCode::from(u8::from(!has_succeeded)),
        Err(error) => {
            // Nothing is left to report a failure of this write to.
            let _ = writeln!(std::io::stderr(), "load: {error}");
            ExitCode::from(2)
        }
    }
}
