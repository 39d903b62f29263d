//! The binary: the command line, and the allocator.

#![forbid(unsafe_code)]

use std::io::Write;
use std::process::ExitCode;

/// Keeps freed buffers mapped, where the system's allocator would page-fault each large one anew.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    end_on_panic();
    let arguments = std::env::args_os().skip(1).collect();
    let result = hamster::cli::run(arguments, &mut std::io::stdout());
    let is_logged = hamster::telemetry::event_log::finish(result.as_ref().err());
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let line = error.to_string();
            if !line.is_empty() && !is_logged {
                // If standard error is closed, there is nobody left to tell.
                let _ = writeln!(std::io::stderr(), "hamster: {line}");
            }
            ExitCode::from(error.exit_code())
        }
    }
}

/// Ends the process when any thread panics. Release builds do so anyway; tests use others, whose threads could otherwise
/// serve what the panic left half done.
fn end_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}
