//! Generates the book's reference of the commands from the table that also drives `hamster help`.

use clap::{Arg, ArgAction, Args};

use super::commands::{self, Command, GROUPS, is_table};
use super::remote::Remote;
use hamster_node::generated_docs::{assert_current, escape};

const INTRODUCTION: &str = "\
# Commands

This page has the same texts as `hamster help COMMAND`. For example, this asks the node that runs in a data
directory for the health of its cluster:

```sh
hamster status --data-dir /var/lib/hamster
```

A flag can be written with two dashes or with one. Each flag of `serve`, `quickstart`, `init` and `join` has a
variable, such as `HAMSTER_TLS_CERT` for `--tls-cert`. The other commands take only `HAMSTER_DATA_DIR`.
[Configuration](configuration.md) describes the variables, sizes, durations and exit codes.
";

/// A section refers to an earlier one, instead of repeating it, if they share this many flags.
const SHARED_FLAGS_MIN: usize = 3;

/// A row of a table of flags.
#[derive(PartialEq)]
struct Flag {
    name: String,
    /// The name with the placeholder of the value.
    usage: String,
    meaning: String,
}

/// The page so far.
struct Page {
    text: String,
    /// The heading of each section, and the flags that it describes.
    sections: Vec<(String, Vec<Flag>)>,
}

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

/// Restores the full stop that clap removes.
fn sentence(text: &str) -> String {
    format!("{}.", text.trim_end_matches('.'))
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

fn describe(flag: &Arg) -> Flag {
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
    let help = help.expect("every flag has a help text").to_string();
    let sentences: Vec<String> = help.split("\n\n").map(sentence).collect();
    let mut meaning = escape(&sentences.join(" "));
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
    Flag {
        name: words[0].clone(),
        usage: words.join(" "),
        meaning,
    }
}

impl Page {
    fn add_command(&mut self, command: &Command) {
        let parser = command.parser();
        let heading = format!("hamster {}", command.name);
        let summary = escape(command.summary);
        let examples = command.examples.join("\n");
        self.text += &format!("\n## {heading}\n\n{summary}.\n\n```sh\n{examples}\n```\n");
        self.text += &paragraphs(command.description);
        self.add_flags(heading, &parser);
        for action in parser.get_subcommands() {
            let heading = format!("hamster {} {}", command.name, action.get_name());
            let about = action.get_long_about().or(action.get_about());
            let about = about.expect("every action has a help text").to_string();
            self.text += &format!("\n### {heading}\n");
            self.text += &paragraphs(&sentence(&about));
            self.add_flags(heading, action);
        }
    }

    fn add_flags(&mut self, heading: String, parser: &clap::Command) {
        let visible = parser.get_arguments().filter(|flag| !flag.is_hide_set());
        let mut flags: Vec<Flag> = visible.map(describe).collect();
        let mut references = String::new();
        for (earlier, described) in &self.sections {
            let shared = described.iter().filter(|flag| flags.contains(flag));
            let names: Vec<&str> = shared.map(|flag| flag.name.as_str()).collect();
            if names.len() >= SHARED_FLAGS_MIN {
                let anchor = earlier.to_lowercase().replace(' ', "-");
                references += &format!(
                    "\nSee [{earlier}](#{anchor}) for `{}`.\n",
                    names.join("`, `")
                );
                flags.retain(|flag| !described.contains(flag));
            }
        }
        if !flags.is_empty() {
            self.text += "\n| Argument | Meaning |\n|---|---|\n";
        }
        for Flag { usage, meaning, .. } in &flags {
            self.text += &format!("| `{usage}` | {meaning} |\n");
        }
        self.text += &references;
        self.sections.push((heading, flags));
    }
}

#[test]
fn the_reference_of_the_commands_is_current() {
    let mut page = Page {
        text: format!("{INTRODUCTION}{}", overview()),
        sections: Vec::new(),
    };
    page.text += "\n## Common flags\n\nThe commands that call a running node share these flags.\n";
    let remote = Remote::augment_args(clap::Command::new("remote"));
    page.add_flags("Common flags".to_owned(), &remote);
    for command in commands::all() {
        page.add_command(command);
    }
    assert_current("docs/reference/commands.md", &page.text);
}
