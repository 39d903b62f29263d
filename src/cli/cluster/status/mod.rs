//! `hamster status`: prints the cluster's status, fetched from a running node.

mod findings;
pub mod page;
pub mod rules;
pub mod table;
mod traffic;

use std::io::IsTerminal;
use std::thread::park_timeout;
use std::time::Duration;

use engine::io::unix_ms;
use hamster_node::admin::api;
use hamster_node::error::{Error, Result};
use hamster_node::health::Severity;
use hamster_node::health::report::{Member, Status};
use hamster_node::text::quoted;
use s3::http::time::iso8601_string;
use serde::Serialize;

use self::page::{Page, WIDTH};
use self::table::ListedRows;
use crate::cli::Out;
use crate::cli::environment::environment;
use crate::cli::remote::Remote;

/// The interval at which `--watch` refreshes.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The value of `--cores` that selects every node.
const ALL_NODES: &str = "*";

/// The flags of `status`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// Refresh every second until Ctrl-C; with --json, print one line per refresh
    #[arg(long)]
    watch: bool,
    /// Also show the load of each core of the named node, or of all nodes if no name is given
    #[arg(long, value_name = "NODE", num_args = 0..=1, default_missing_value = ALL_NODES)]
    cores: Option<String>,
    /// Also show the current traffic of the N busiest buckets and access keys; N is 10 if omitted
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "10")]
    busiest: Option<u32>,
}

/// What the command shows.
#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    status: Status,
    /// The busiest buckets and access keys, with `--busiest`.
    #[serde(skip_serializing_if = "Option::is_none")]
    traffic: Option<api::TrafficReport>,
}

impl Report {
    fn fetch(remote: &Remote, busiest: Option<u32>) -> Result<Report> {
        let status = remote.call::<api::GetStatus>(&api::StatusRequest::default())?;

        let mut traffic = None;
        if busiest.is_some() {
            let request = api::TrafficRequest {
                count: busiest,
                local_only: false,
            };
            traffic = Some(remote.call::<api::GetTraffic>(&request)?);
        }

        Ok(Report { status, traffic })
    }
}

/// Shows the status.
pub fn run(
    Flags {
        remote,
        watch,
        cores,
        busiest,
    }: &Flags,
    out: Out<'_>,
) -> Result<()> {
    let report = Report::fetch(remote, *busiest)?;
    let cores = cores.as_deref();
    if let Some(name) = cores
        && selected_nodes(&report.status, name).is_empty()
    {
        return Err(Error::usage(format!(
            "--cores: no node is called {}; `hamster status` lists the nodes",
            quoted(name)
        )));
    }

    if !watch {
        let mut text = render(&report, TerminalSize::of_output(), ListedRows::All, cores);
        if report.status.health.status() != Severity::Ok
            && text.contains("`hamster")
            && let Some(flag) = remote.connection.required_flag()
        {
            let table = text.trim_end();
            text = format!("{table}\n\nRun the suggested commands with the same {flag}.");
        }
        return remote.print(out, &report, &text);
    }

    let mut latest = Ok(report);
    loop {
        // The window may have been resized.
        let window = TerminalSize::of_output();
        let listed = if window.is_some() {
            ListedRows::Faulty
        } else {
            ListedRows::All
        };

        let text = match latest {
            Ok(report) if remote.json => serde_json::json!(report).to_string(),
            Ok(report) => frame(&render(&report, window, listed, cores), window),
            // Show the failure: the previous status might look healthier than the cluster is.
            Err(Error::Refused(cause)) if remote.json => {
                serde_json::json!({ "error": cause }).to_string()
            }
            Err(Error::Refused(cause)) => {
                let mut page = page_for(window);
                page.paragraph("", &format!("no status: {cause}"));
                frame(page.text.trim_start(), window)
            }
            Err(error) => return Err(error),
        };

        if !crate::cli::write_unless_closed(out, &format!("{text}\n"))? {
            return Ok(());
        }
        park_timeout(WATCH_INTERVAL);
        latest = Report::fetch(remote, *busiest);
    }
}

/// Returns the nodes that a value of `--cores` selects.
fn selected_nodes<'a>(status: &'a Status, name: &str) -> Vec<&'a Member> {
    let is_selected = |member: &&Member| name == ALL_NODES || member.name == name;
    status.members.iter().filter(is_selected).collect()
}

/// The size of a terminal, in characters.
#[derive(Clone, Copy)]
struct TerminalSize {
    rows: usize,
    columns: usize,
}

impl TerminalSize {
    /// Returns the window of the standard output, if that is a terminal.
    fn of_output() -> Option<TerminalSize> {
        let output = std::io::stdout();
        if !output.is_terminal() {
            return None;
        }
        Some(match rustix::termios::tcgetwinsize(&output) {
            Ok(size) if size.ws_row > 2 && size.ws_col > 1 => TerminalSize {
                rows: size.ws_row.into(),
                columns: size.ws_col.into(),
            },
            _ => TerminalSize {
                rows: usize::MAX,
                columns: usize::MAX,
            },
        })
    }
}

fn page_for(window: Option<TerminalSize>) -> Page {
    // Leave the last column empty, because erasing the rest of a line would also erase a character in that column.
    Page::with_width(window.map_or(WIDTH, |window| window.columns - 1))
}

/// Formats the status. Output to a terminal is coloured, unless the user has turned colours off
/// (<https://no-color.org>).
fn render(
    Report { status, traffic }: &Report,
    window: Option<TerminalSize>,
    listed: ListedRows,
    cores: Option<&str>,
) -> String {
    let mut page = page_for(window);
    table::write_status(&mut page, status, listed);
    if let Some(name) = cores {
        table::write_cores(&mut page, status, &selected_nodes(status, name));
    }
    if let Some(traffic) = traffic {
        traffic::write_traffic(&mut page, traffic);
    }

    let is_declined =
        environment("NO_COLOR").is_some() || environment("TERM").as_deref() == Some("dumb");
    if window.is_some() && !is_declined {
        page.coloured()
    } else {
        page.text
    }
}

/// Builds one frame of `--watch`: the current time, followed by the text. On a terminal, the frame is truncated to the
/// window, and overwrites the previous frame.
fn frame(text: &str, window: Option<TerminalSize>) -> String {
    let text = format!("{}\n{}", iso8601_string(unix_ms()), text.trim_end());
    let Some(window) = window else {
        return format!("{text}\n");
    };

    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    // Keep the last row free for the cursor.
    if lines.len() >= window.rows {
        let hidden = lines.split_off(window.rows - 2).len();
        lines.push(format!("({hidden} more lines without --watch)"));
    }

    // Move the cursor to the top, turn off line wrapping, and erase the rest of each line and of the screen.
    format!("\x1b[H\x1b[?7l{}\x1b[J\x1b[?7h", lines.join("\x1b[K\n"))
}
