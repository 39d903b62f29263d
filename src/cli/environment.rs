//! Flags from environment variables: `--data-dir` is `HAMSTER_DATA_DIR`, and so on. The command line wins.

use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction, Command};

/// The verbs that take all their flags from the environment. The others take only `--data-dir`: their `--node` means another node.
const NODE_VERBS: [&str; 4] = ["init", "join", "serve", "quickstart"];
/// These are secrets, and are read like the root credential.
const READ_ELSEWHERE: [&str; 2] = ["token", "token-file"];
/// The values that turn a switch off.
const OFF: [&str; 4] = ["0", "false", "no", "off"];

/// Looks up a variable; an empty one counts as unset, since unit files can't unset variables.
pub fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Lets the flags of a verb come from the environment. A variable lists the values of a repeatable flag with commas.
pub fn with_variables(verb: Command) -> Command {
    let takes_all = NODE_VERBS.contains(&verb.get_name());
    verb.mut_args(|flag| match flag.get_long() {
        Some(long) if long == "data-dir" || takes_all && !READ_ELSEWHERE.contains(&long) => {
            let name = format!("HAMSTER_{}", long.to_uppercase().replace('-', "_"));
            with_variable(flag, name)
        }
        _ => flag,
    })
}

fn with_variable(flag: Arg, name: String) -> Arg {
    let is_switch = matches!(flag.get_action(), ArgAction::SetTrue);
    // clap would count these as given, and report conflicts with other flags.
    let is_unset = |value: String| value.is_empty() || is_switch && OFF.contains(&&value.to_lowercase()[..]);
    if std::env::var(&name).is_ok_and(is_unset) {
        return flag;
    }
    let flag = flag.env(name).hide_env_values(true);
    match flag.get_action() {
        ArgAction::SetTrue => flag.value_parser(BoolishValueParser::new()),
        ArgAction::Append => flag.value_delimiter(','),
        _ => flag,
    }
}
