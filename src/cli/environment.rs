//! Reads flags from environment variables: `--data-dir` is `HAMSTER_DATA_DIR`, and so on. The
//! command line takes precedence.

use std::ffi::OsStr;

use clap::builder::BoolishValueParser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, Command};

/// The commands that read all their flags from the environment. The other commands read only `--data-dir`, because
/// their `--node`, for example, refers to another node.
const NODE_COMMANDS: [&str; 4] = ["init", "join", "serve", "quickstart"];
/// The flags that hold secrets. clap does not read their variables; they are read in the same way as the root
/// credentials.
const SECRET_FLAGS: [&str; 2] = ["token", "token-file"];
/// The values that turn a switch off.
const OFF: [&str; 4] = ["0", "false", "no", "off"];

/// Looks up a variable; an empty one counts as unset, since unit files can't unset variables.
pub fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Binds the flags of a command to environment variables. Commas separate the values of a repeatable
/// flag.
pub fn with_variables(command: Command) -> Command {
    let binds_all_flags = NODE_COMMANDS.contains(&command.get_name());
    command.mut_args(|flag| {
        let Some(long) = flag.get_long() else {
            return flag;
        };
        let has_variable = long == "data-dir" || (binds_all_flags && !SECRET_FLAGS.contains(&long));
        if !has_variable {
            return flag;
        }

        let name = format!("HAMSTER_{}", long.to_uppercase().replace('-', "_"));
        with_variable(flag, name)
    })
}

/// Adds a tip to an error about conflicting flags, because one of the flags may come from a variable.
pub fn with_tip(mut error: clap::Error, command: &OsStr) -> clap::Error {
    let binds_all_flags = NODE_COMMANDS.iter().any(|name| command == *name);
    if binds_all_flags && error.kind() == ErrorKind::ArgumentConflict {
        let tip = "a HAMSTER_* environment variable counts as its flag";
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    }
    error
}

fn with_variable(flag: Arg, name: String) -> Arg {
    let is_switch = matches!(flag.get_action(), ArgAction::SetTrue);
    if let Ok(value) = std::env::var(&name) {
        let is_off = is_switch && OFF.contains(&value.to_lowercase().as_str());
        // Do not bind the variable, because clap would count the flag as given, and report conflicts with other flags.
        if value.is_empty() || is_off {
            return flag;
        }
    }

    let flag = flag.env(name).hide_env_values(true);
    match flag.get_action() {
        ArgAction::SetTrue => flag.value_parser(BoolishValueParser::new()),
        ArgAction::Append => flag.value_delimiter(','),
        _ => flag,
    }
}
