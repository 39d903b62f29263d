//! The command line. One table of commands drives both dispatch and help.
//!
//! A flag may be spelled `--data-dir` or `-data-dir`. Exit codes: 0 success, 1 failed while
//! running, 2 wrong command line, 3 refused to start or could not ask the node
//! (`Error::exit_code`); 128 + signal if a second signal ended `serve`.

mod access;
mod admin_client;
mod cluster;
mod commands;
mod data;
mod environment;
mod manual;
mod node;
#[cfg(test)]
mod reference_tests;
mod remote;
mod values;

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;

use clap::{ArgMatches, FromArgMatches};
use commands::GROUPS;
use hamster_node::error::{Error, Result};

/// Where a command writes its output.
pub type Out<'a> = &'a mut dyn Write;

/// A command of the command line.
struct Command {
    name: &'static str,
    group: &'static str,
    /// One line for the list of commands.
    summary: &'static str,
    /// The text of `hamster help COMMAND` above the flags, wrapped at 100 columns.
    description: &'static str,
    /// Command lines shown below the flags.
    examples: &'static [&'static str],
    flags: fn(clap::Command) -> clap::Command,
    run: fn(&ArgMatches, Out<'_>) -> Result<()>,
}

impl Command {
    fn parser(&self) -> clap::Command {
        let examples: String = self
            .examples
            .iter()
            .map(|example| format!("\n  {example}"))
            .collect();
        environment::with_variables((self.flags)(clap::Command::new(self.name)))
            .about(format!("{}.\n\n{}", self.summary, self.description))
            .long_about(None)
            .after_help(format!("Examples:{examples}"))
            .next_line_help(true)
    }
}

/// Parses the arguments (without the program's name) and runs the command that they name.
pub fn run(arguments: Vec<OsString>, out: Out<'_>) -> Result<()> {
    let arguments =
        std::iter::once(OsString::from("hamster")).chain(arguments.into_iter().map(two_dashes));
    let matches = match parser().try_get_matches_from(arguments) {
        Ok(matches) => matches,
        Err(error) => return handle_clap_error(&error, out),
    };
    if matches.get_flag("version") {
        return version(&matches, out);
    }
    match matches.subcommand() {
        Some((name, matches)) => (find_command(name)?.run)(matches, out),
        None => help(&matches, out),
    }
}

/// Tells the operator how to start a node. A packaged node has its settings only in its service.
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

fn parser() -> clap::Command {
    let version = clap::Arg::new("version")
        .long("version")
        .short('V')
        .action(clap::ArgAction::SetTrue);
    clap::Command::new("hamster")
        .override_help(overview())
        .disable_help_subcommand(true)
        .disable_version_flag(true)
        .arg(version)
        .subcommands(commands::all().map(Command::parser))
}

fn overview() -> String {
    let mut text =
        String::from("Hamster: an S3-compatible object store\n\nhamster COMMAND [FLAGS]\n");
    for group in GROUPS {
        text.push_str(&format!("\n{group}\n"));
        for command in commands::all().filter(|command| command.group == group) {
            text.push_str(&format!("  {:<12}{}\n", command.name, command.summary));
        }
    }
    text.push_str(
        "\nRun `hamster help COMMAND` for a command's flags and examples. To try Hamster, run `hamster \
         quickstart`.\n",
    );
    text
}

fn find_command(name: &str) -> Result<&'static Command> {
    commands::all()
        .find(|command| command.name == name)
        .ok_or_else(|| unknown_command(name))
}

fn unknown_command(name: &str) -> Error {
    Error::usage(format!(
        "unknown command '{name}': `hamster help` lists the commands"
    ))
}

fn flags<F: FromArgMatches>(matches: &ArgMatches) -> Result<F> {
    F::from_arg_matches(matches).map_err(|error| Error::usage(first_paragraph(&error)))
}

fn version(_: &ArgMatches, out: Out<'_>) -> Result<()> {
    print_line(out, format_args!("hamster {}", env!("CARGO_PKG_VERSION")))
}

fn help(matches: &ArgMatches, out: Out<'_>) -> Result<()> {
    // The root command lacks these arguments, so `get_one` would panic there.
    if let Ok(Some(directory)) = matches.try_get_one::<std::path::PathBuf>("man") {
        return manual::write_pages(directory);
    }
    match matches.try_get_one::<String>("command").ok().flatten() {
        None => print_line(out, format_args!("{}", overview().trim_end())),
        Some(name) => {
            let command = find_command(name)?;
            if let Some(action) = matches.get_one::<String>("action") {
                return help_for_action(command, action, out);
            }
            let mut parser = command
                .parser()
                .bin_name(format!("hamster {}", command.name));
            print_line(
                out,
                format_args!("{}", parser.render_help().to_string().trim_end()),
            )
        }
    }
}

fn help_for_action(command: &Command, action: &str, out: Out<'_>) -> Result<()> {
    if command.parser().find_subcommand(action).is_none() {
        let name = command.name;
        return Err(Error::usage(format!(
            "{name} has no action '{action}': see `hamster help {name}`"
        )));
    }
    run(
        vec![command.name.into(), action.into(), "--help".into()],
        out,
    )
}

/// Prints the help for `--help`, and turns any other clap error into a one-line error.
fn handle_clap_error(error: &clap::Error, out: Out<'_>) -> Result<()> {
    use clap::error::{ContextKind, ErrorKind};
    match error.kind() {
        ErrorKind::DisplayHelp => print_line(
            out,
            format_args!("{}", error.render().to_string().trim_end()),
        ),
        ErrorKind::ArgumentConflict => Err(Error::usage(format!(
            "{} (a HAMSTER_* environment variable counts as its flag)",
            first_paragraph(error)
        ))),
        ErrorKind::InvalidSubcommand => match error.get(ContextKind::InvalidSubcommand) {
            Some(name) => Err(unknown_command(&name.to_string())),
            None => Err(Error::usage(first_paragraph(error))),
        },
        _ => Err(Error::usage(format!(
            "{} (`hamster help COMMAND` shows the flags)",
            first_paragraph(error)
        ))),
    }
}

/// Returns the first paragraph of clap's message, on one line.
fn first_paragraph(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let text = text.strip_prefix("error: ").unwrap_or(&text);
    let paragraph = text.split("\n\n").next().unwrap_or_default();
    let words: Vec<&str> = paragraph.split_whitespace().collect();
    words.join(" ")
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
    fn the_table_makes_a_valid_command_and_every_command_has_a_known_group() {
        parser().debug_assert();
        assert!(commands::all().all(|command| GROUPS.contains(&command.group)));
    }

    #[test]
    fn every_command_has_a_description_and_examples_that_parse() {
        for command in commands::all() {
            let mut out = Vec::new();
            run(vec!["help".into(), command.name.into()], &mut out).unwrap();
            let text = String::from_utf8(out).unwrap();
            assert!(
                text.starts_with(command.summary) && text.contains(command.description),
                "{text}"
            );
            assert!(
                !command.description.is_empty() && !command.examples.is_empty(),
                "{}",
                command.name
            );
            for example in command.examples {
                let matches = parser()
                    .try_get_matches_from(example.split(' '))
                    .expect(example);
                assert_eq!(matches.subcommand_name(), Some(command.name));
            }
        }
    }

    #[test]
    fn only_the_commands_that_run_a_node_take_more_than_the_data_directory_from_the_environment() {
        for command in commands::all().filter(|command| command.group != "run") {
            let parser = command.parser();
            let mut bound = parser.get_arguments().filter_map(clap::Arg::get_env);
            assert!(
                bound.all(|name| name == "HAMSTER_DATA_DIR"),
                "{}",
                command.name
            );
        }
        let serve = find_command("serve").unwrap().parser();
        let drive = serve
            .get_arguments()
            .find(|flag| flag.get_long() == Some("drive"))
            .unwrap();
        assert_eq!(
            (drive.get_env(), drive.get_value_delimiter()),
            (Some("HAMSTER_DRIVE".as_ref()), Some(','))
        );
    }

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

    #[test]
    fn help_explains_an_action_and_never_runs_one() {
        let mut out = Vec::new();
        run(vec!["help".into(), "key".into(), "create".into()], &mut out).unwrap();
        assert!(String::from_utf8(out).unwrap().contains("--policy"));
        let unknown = run(
            vec!["help".into(), "backup".into(), "file".into()],
            &mut Vec::new(),
        );
        assert!(
            unknown
                .unwrap_err()
                .to_string()
                .contains("no action 'file'")
        );
    }

    #[test]
    fn help_names_every_command() {
        let mut out = Vec::new();
        run(vec![], &mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        assert!(
            commands::all().all(|command| text.contains(command.name)),
            "{text}"
        );
    }
}
