//! The deterministic simulator: runs whole nodes in a simulated world, one run per seed. Built with `--cfg sim`; see
//! `README.md` beside this file.

#![forbid(unsafe_code)]

// Without `--cfg sim`, Cargo would report these dependencies as unused.
#[cfg(not(any(sim, test)))]
use {hamster_node as _, percent_encoding as _};

#[cfg(sim)]
mod canaries;
#[cfg(sim)]
mod cause;
#[cfg(sim)]
mod check;
#[cfg(sim)]
mod client;
#[cfg(sim)]
mod cluster;
#[cfg(sim)]
mod destinations;
#[cfg(sim)]
mod disasters;
#[cfg(sim)]
mod drive;
#[cfg(sim)]
mod events;
#[cfg(sim)]
mod headers;
#[cfg(sim)]
mod history;
#[cfg(sim)]
mod machine;
#[cfg(sim)]
mod metadata;
#[cfg(sim)]
mod operator;
#[cfg(sim)]
mod reach;
#[cfg(sim)]
mod report;
#[cfg(sim)]
mod runner;
#[cfg(sim)]
mod scenario;
#[cfg(sim)]
mod shards;
#[cfg(sim)]
mod sign;
#[cfg(sim)]
mod teardown;
#[cfg(sim)]
mod value;
#[cfg(sim)]
mod workload;

use std::process::ExitCode;

#[cfg(sim)]
#[global_allocator]
static ALLOCATOR: engine::buf::Allocator = engine::buf::Allocator;

#[cfg(sim)]
fn main() -> ExitCode {
    runner::main()
}

#[cfg(not(sim))]
fn main() -> ExitCode {
    use std::io::Write;
    let _ = writeln!(
        std::io::stderr(),
        "hamster-sim: tests/sim/run builds it with `--cfg sim`"
    );
    ExitCode::FAILURE
}
