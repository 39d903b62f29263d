//! Generates the book's reference of the commands from the table that also drives `hamster help`.

use clap::{Arg, ArgAction};

use super::commands::{self, Command, GROUPS, is_table};
use hamster_node::generated_docs::{assert_current, escape};

const INTRODUCTION: &str = "\
# Commands

This page has the same texts as `hamster help COMMAND`. For example, this asks the node that runs in a data directory for the health of its cluster:

```sh
hamster status --data-dir /var/lib/hamster
```

A flag can be written with two dashes or with one. Where a flag has an environment variable, the flag takes precedence.
[Configuration](configuration.md) describes the other variables and the exit codes.
";

fn overview() -> String {
    let mut text = String::from("\n| Group | Command | Purpose |\n|---|---|---|\n");
    for (group, commands) in GROUPS {
        for Command { name, summary, .. } in commands {
            let summary = escape(summary);
            text.push_str(&format!(
                "| {group} | [`{name}`](#hamster-{name}) | {summary} |\n"
            ));
        }
    }
    text
}

/// Converts a help text, in which an indented paragraph is a table or a list.
fn paragraphs(help: &str) -> String {
    let mut text = String::new();
    for paragraph in help.split("\n\n") {
        if is_table(paragraph) {
            text.push_str(&format!("\n```text\n{paragraph}\n```\n"));
        } else {
            text.push_str(&format!("\n{}\n", escape(paragraph)));
        }
    }
    text
}

fn flag_row(flag: &Arg) -> String {
    let takes_value = matches!(flag.get_action(), ArgAction::Set | ArgAction::Append);
    let mut words = Vec::new();
    if let Some(long) = flag.get_long() {
        words.push(format!("--{long}"));
    }
    if takes_value {
        words.push(match flag.get_value_names() {
            Some([name, ..]) => name.replace('|', "\\|"),
            _ => flag.get_id().as_str().to_uppercase(),
        });
    }
    let help = flag.get_long_help().or(flag.get_help());
    let help = help.map(ToString::to_string).unwrap_or_default();
    let mut meaning = escape(help.replace('\n', " ").trim_end_matches('.')) + ".";
    if takes_value {
        let choices = flag.get_possible_values();
        let choices: Vec<&str> = choices.iter().map(|choice| choice.get_name()).collect();
        if !choices.is_empty() {
            meaning.push_str(&format!(" Values: `{}`.", choices.join("`, `")));
        }
        if let [default, ..] = flag.get_default_values() {
            meaning.push_str(&format!(" Default: `{}`.", default.display()));
        }
    }
    if let Some(variable) = flag.get_env() {
        meaning.push_str(&format!(" Variable: `{}`.", variable.display()));
    }
    format!("| `{}` | {meaning} |\n", words.join(" "))
}

fn flag_table(command: &clap::Command) -> String {
    let rows: String = command
        .get_arguments()
        .filter(|flag| !flag.is_hide_set())
        .map(flag_row)
        .collect();
    if rows.is_empty() {
        return rows;
    }
    format!("\n| Argument | Meaning |\n|---|---|\n{rows}")
}

fn section(command: &Command) -> String {
    let parser = command.parser();
    let mut text = format!(
        "\n## hamster {}\n\n{}.\n",
        command.name,
        escape(command.summary)
    );
    text.push_str(&format!("\n```sh\n{}\n```\n", command.examples.join("\n")));
    text.push_str(&paragraphs(command.description));
    text.push_str(&flag_table(&parser));
    for action in parser.get_subcommands() {
        let about = action.get_long_about().or(action.get_about());
        let about = about.expect("every action has a help text").to_string();
        text.push_str(&format!(
            "\n### hamster {} {}\n",
            command.name,
            action.get_name()
        ));
        text.push_str(&paragraphs(&format!("{}.", about.trim_end_matches('.'))));
        text.push_str(&flag_table(action));
    }
    text
}

#[test]
fn the_reference_of_the_commands_is_current() {
    let sections: String = commands::all().map(section).collect();
    let page = format!("{INTRODUCTION}{}{sections}", overview());
    assert_current("docs/reference/commands.md", &page);
}
