//! `hamster help`, `completions` and `version`: the commands that describe the program.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap_complete::Shell;
use hamster_node::data_dir::files::cannot;
use hamster_node::error::Result;

use super::{Out, commands, parse, print_line};

/// The command names that an operator is likely to guess after objects were destroyed.
const OTHER_WORDS_FOR_REWIND: [&str; 4] = ["restore", "rollback", "undelete", "undo"];

/// The flags of `help`. It replaces clap's command of that name, which cannot take `--man`.
#[derive(clap::Args)]
pub struct HelpFlags {
    /// Command to explain
    command: Vec<OsString>,
    /// Write manual pages to this directory
    #[arg(long, value_name = "DIR")]
    man: Option<PathBuf>,
}

/// The flags of `completions`.
#[derive(clap::Args)]
pub struct CompletionFlags {
    /// Shell to write the script for
    shell: Shell,
}

/// Prints the help of a command, or writes `hamster.1` and a manual page for each command.
pub fn help(HelpFlags { mut command, man }: HelpFlags) -> Result<()> {
    let Some(directory) = man else {
        command.push("--help".into());
        parse(command);
        return Ok(());
    };

    std::fs::create_dir_all(&directory)
        .and_then(|()| clap_mangen::generate_to(commands::parser(), &directory))
        .map_err(|error| cannot("write the manual pages to", &directory, &error))
}

/// Suggests `rewind` if the unknown command is another word for it. By spelling alone, clap would suggest `remove` or
/// `recover`.
pub fn with_tip_for_rewind(mut error: clap::Error, command: &OsStr) -> clap::Error {
    let means_rewind = OTHER_WORDS_FOR_REWIND.iter().any(|word| command == *word);
    if !means_rewind || error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }

    let tips = [
        "for point-in-time recovery of a bucket's objects, run 'hamster rewind BUCKET --to TIME'",
        "to find that time, run 'hamster history BUCKET --changes'",
        "if the cluster has lost its quorum or its metadata, see 'hamster help recover'",
    ];
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(
        ContextKind::Suggested,
        ContextValue::StyledStrs(tips.map(Into::into).to_vec()),
    );
    error
}

/// Prints the completion script.
pub fn completions(flags: &CompletionFlags, out: Out<'_>) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(flags.shell, &mut commands::parser(), "hamster", &mut script);
    print_line(
        out,
        format_args!("{}", String::from_utf8_lossy(&script).trim_end()),
    )
}

/// Prints the same line as `--version`.
pub fn version(out: Out<'_>) -> Result<()> {
    print_line(out, format_args!("hamster {}", env!("CARGO_PKG_VERSION")))
}
