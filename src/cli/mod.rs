//! The command line. clap parses it and generates the help and the usage errors, based on the table in `commands`.
//!
//! A flag may be spelled `--data-dir` or `-data-dir`. The exit codes (`Error::exit_code`) are 0 for success, 1 for a
//! failure while running, 2 for a wrong command line, and 3 if the command refused to start or could not reach the
//! node. If a second signal terminates `serve`, the code is 128 plus the signal's number.

mod access;
mod admin_client;
mod apply;
mod cluster;
mod commands;
mod data;
mod environment;
mod help;
mod node;
#[cfg(test)]
mod reference_tests;
mod remote;
mod values;

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;

use clap::ArgMatches;
use hamster_node::error::{Error, Result};

/// Where a command writes its output.
pub type Out<'a> = &'a mut dyn Write;

/// Parses the arguments (without the program's name) and runs the command that they name.
pub fn run(mut arguments: Vec<OsString>, out: Out<'_>) -> Result<()> {
    if arguments.is_empty() {
        arguments.push("--help".into());
    }

    let matches = parse(arguments);
    let (name, matches) = matches.subcommand().expect("clap requires a command");
    let command = commands::all().find(|command| command.name == name);
    let command = command.expect("clap accepts only the commands of the table");
    (command.run)(matches, out)
}

/// Parses the arguments. If they are wrong or ask for help, prints the error or the help and exits.
fn parse(arguments: Vec<OsString>) -> ArgMatches {
    let command = arguments.first().cloned().unwrap_or_default();
    let program = std::iter::once(OsString::from("hamster"));

    // Everything after `--` is a value, such as a key name that begins with a dash, and must not be rewritten.
    let flags_end = arguments.iter().position(|argument| argument == "--");
    let (flags, values) = arguments.split_at(flags_end.unwrap_or(arguments.len()));
    let flags = flags.iter().cloned().map(two_dashes);
    let arguments = program.chain(flags).chain(values.iter().cloned());

    match commands::parser().try_get_matches_from(arguments) {
        Ok(matches) => matches,
        Err(error) => {
            let error = environment::with_tip(error, &command);
            help::with_tip_for_rewind(error, &command).exit()
        }
    }
}

/// Tells the operator how to start a node. The service comes first, because a node that was installed from a package
/// has its settings only there.
fn how_to_start(data_dir: &std::path::Path) -> String {
    format!(
        "start the node's service, or run `hamster serve --data-dir {}`",
        data_dir.display()
    )
}

/// Writes a line of output.
pub fn print_line(out: Out<'_>, text: std::fmt::Arguments<'_>) -> Result<()> {
    match writeln!(out, "{text}") {
        Ok(()) => Ok(()),
        // A reader such as `head` may close the pipe early, which is not a failure.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        Err(error) => Err(Error::failed(format!(
            "cannot write to standard output: {error}"
        ))),
    }
}

/// Writes and flushes the output of a command that runs until it is stopped. Returns false once the
/// reader has closed the pipe.
fn write_unless_closed(out: Out<'_>, text: &str) -> Result<bool> {
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Error::failed(format!(
            "cannot write to standard output: {error}"
        ))),
        Ok(()) => Ok(true),
    }
}

/// Turns `-data-dir` into `--data-dir`; `-h`, `-1` and plain words stay as they are.
fn two_dashes(argument: OsString) -> OsString {
    match argument.as_bytes() {
        [b'-', first, _, ..] if first.is_ascii_alphabetic() => {
            let mut longer = OsString::from("-");
            longer.push(&argument);
            longer
        }
        _ => argument,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_dash_stands_for_two() {
        for (given, taken) in [
            ("-data-dir", "--data-dir"),
            ("-h", "-h"),
            ("--s3", "--s3"),
            ("-1", "-1"),
            ("x", "x"),
        ] {
            assert_eq!(two_dashes(OsString::from(given)), OsString::from(taken));
        }
        assert_eq!(
            two_dashes("-data-dir=x".into()),
            OsString::from("--data-dir=x")
        );
    }
}
