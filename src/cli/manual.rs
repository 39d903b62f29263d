//! `hamster completions` and `hamster help --man`: shell completions and manual pages, generated
//! from the table of commands.

use std::path::Path;

use clap::Command;
use clap_complete::Shell;
use hamster_node::data_dir::files::cannot;
use hamster_node::error::Result;

use super::{Out, commands, print_line};

/// The flags of `completions`.
#[derive(clap::Args)]
pub struct Flags {
    /// The shell
    shell: Shell,
}

/// Returns the command line for completions and manual pages, which list each command by its summary
/// alone.
fn parser() -> Command {
    let commands = commands::all().map(|command| {
        command
            .parser()
            .about(command.summary)
            .long_about(format!("{}.\n\n{}", command.summary, command.description))
    });
    Command::new("hamster")
        .about("An S3-compatible object store")
        .disable_help_subcommand(true)
        .subcommands(commands)
}

/// Prints the completion script.
pub fn completions(flags: &Flags, out: Out<'_>) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(flags.shell, &mut parser(), "hamster", &mut script);
    print_line(
        out,
        format_args!("{}", String::from_utf8_lossy(&script).trim_end()),
    )
}

/// Writes `hamster.1`, and `hamster-COMMAND.1` for each command, to a directory.
pub fn write_pages(directory: &Path) -> Result<()> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(parser(), directory))
        .map_err(|error| cannot("write the manual pages to", directory, &error))
}
