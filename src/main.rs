//! The entry point of the `hamster` binary: sets the allocator and the panic hook, and runs the command line.

#![forbid(unsafe_code)]

use std::io::Write;
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: engine::buf::Allocator = engine::buf::Allocator;

fn main() -> ExitCode {
    if let Some(code) = hamster::run_if_kafka_producer() {
        return code;
    }

    hamster_node::fatal::abort_on_panic();
    let arguments = std::env::args_os().skip(1).collect();
    let result = hamster::cli::run(arguments, &mut std::io::stdout());

    let is_logged = hamster_node::telemetry::event_log::finish(result.as_ref().err());
    engine::io::close_sockets();

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let line = error.to_string();
            if !line.is_empty() && !is_logged {
                // If standard error is closed, the error cannot be reported anywhere.
                let _ = writeln!(std::io::stderr(), "hamster: {line}");
            }
            ExitCode::from(error.exit_code())
        }
    }
}
