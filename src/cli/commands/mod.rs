//! The table of commands with their help texts, and the parser that is built from it.

mod cluster;
mod data;
mod setup;

use clap::{ArgMatches, Args, FromArgMatches};
use hamster_node::error::{Error, Result};

use super::{Out, environment, help};

/// The help is wrapped at the width of the terminal, or at this many columns.
const HELP_COLUMNS_MAX: usize = 100;

/// The commands under their headings, in the order that the help lists them.
pub const GROUPS: [(&str, &[Command]); 6] = [
    ("Setup", setup::SETUP),
    ("Monitoring", cluster::MONITORING),
    ("Operations", cluster::OPERATIONS),
    ("Security", setup::SECURITY),
    ("Data", data::DATA),
    ("Other", OTHER),
];

/// The commands that describe the program.
const OTHER: &[Command] = &[
    Command {
        name: "completions",
        summary: "Print a completion script for a shell",
        description: "\
Save the script where your shell looks for completions. The Debian package installs it for you.",
        examples: &["hamster completions bash"],
        flags: help::CompletionFlags::augment_args,
        run: |matches, out| help::completions(&flags(matches)?, out),
    },
    Command {
        name: "version",
        summary: "Print the version",
        description: "\
Prints the version of this binary. `hamster status` shows the versions of the nodes.",
        examples: &["hamster version"],
        flags: |parser| parser,
        run: |_, out| help::version(out),
    },
    Command {
        name: "help",
        summary: "List the commands, or explain one",
        description: "A flag can be written with two dashes or with one: --data-dir or -data-dir.",
        examples: &["hamster help serve", "hamster help key create"],
        flags: help::HelpFlags::augment_args,
        run: |matches, _| help::help(flags(matches)?),
    },
];

/// A command with its help texts: one row of the table.
pub struct Command {
    pub name: &'static str,
    /// One line for the list of commands and for `-h`.
    pub summary: &'static str,
    /// The paragraphs that `--help` shows above the flags.
    pub description: &'static str,
    /// The command lines that `--help` shows below the flags.
    pub examples: &'static [&'static str],
    flags: fn(clap::Command) -> clap::Command,
    pub run: fn(&ArgMatches, Out<'_>) -> Result<()>,
}

impl Command {
    /// Returns the parser of this command's flags.
    pub fn parser(&self) -> clap::Command {
        let mut long_about = format!("{}.", self.summary);
        for paragraph in self.description.split("\n\n") {
            long_about.push_str("\n\n");
            if is_table(paragraph) {
                long_about.push_str(paragraph);
            } else {
                // Join the lines, because clap wraps the paragraph again.
                long_about.push_str(&paragraph.replace('\n', " "));
            }
        }

        environment::with_variables((self.flags)(clap::Command::new(self.name)))
            .about(self.summary)
            .long_about(long_about)
            .after_long_help(format!("Examples:\n  {}", self.examples.join("\n  ")))
    }
}

/// Whether a paragraph of a description has indented lines, and so keeps its line breaks.
pub fn is_table(paragraph: &str) -> bool {
    paragraph.lines().any(|line| line.starts_with(' '))
}

/// Returns all commands.
pub fn all() -> impl Iterator<Item = &'static Command> {
    GROUPS.into_iter().flat_map(|(_, commands)| commands)
}

/// Returns the parser of the whole command line.
pub fn parser() -> clap::Command {
    clap::Command::new("hamster")
        .about("An S3-compatible object store")
        .version(env!("CARGO_PKG_VERSION"))
        .after_help(
            "To try Hamster, run `hamster quickstart`. `hamster help COMMAND` explains a command.",
        )
        .help_template(help_template())
        .max_term_width(HELP_COLUMNS_MAX)
        .disable_help_subcommand(true)
        .subcommand_required(true)
        .subcommands(all().map(Command::parser))
}

/// Returns the template of the main help. It lists the commands itself, because clap has headings for flags but not for
/// commands.
fn help_template() -> String {
    let mut template = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (heading, commands) in GROUPS {
        template.push_str(&format!("\n{heading}:\n"));
        for command in commands {
            template.push_str(&format!("  {:<13}{}\n", command.name, command.summary));
        }
    }
    template + "\nOptions:\n{options}{after-help}"
}

fn flags<F: FromArgMatches>(matches: &ArgMatches) -> Result<F> {
    F::from_arg_matches(matches).map_err(|error| Error::usage(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_makes_a_valid_parser() {
        parser().debug_assert();
    }

    #[test]
    fn every_command_has_a_description_and_examples_that_parse() {
        for command in all() {
            assert!(!command.description.is_empty(), "{}", command.name);
            assert!(!command.examples.is_empty(), "{}", command.name);
            for example in command.examples {
                let matches = parser()
                    .try_get_matches_from(example.split(' '))
                    .expect(example);
                assert_eq!(matches.subcommand_name(), Some(command.name));
            }
        }
    }

    #[test]
    fn only_the_commands_that_set_up_a_node_take_more_than_the_data_directory_from_the_environment()
    {
        for command in all() {
            let parser = command.parser();
            let mut variables = parser.get_arguments().filter_map(clap::Arg::get_env);
            let takes_more = variables.any(|name| name != "HAMSTER_DATA_DIR");
            let sets_up_node = matches!(command.name, "init" | "join" | "serve" | "quickstart");
            assert_eq!(takes_more, sets_up_node, "{}", command.name);
        }
    }

    #[test]
    fn commas_separate_the_values_of_a_variable() {
        let parser = parser();
        let mut flags = parser.find_subcommand("serve").unwrap().get_arguments();
        let drive = flags.find(|flag| flag.get_id() == "drive").unwrap();
        assert_eq!(drive.get_env(), Some("HAMSTER_DRIVE".as_ref()));
        assert_eq!(drive.get_value_delimiter(), Some(','));
    }
}
