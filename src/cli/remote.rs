//! The parts that all commands which call a running node share: connection flags, output, confirmation prompts and
//! progress reports.

use std::cell::OnceCell;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::thread::park_timeout;
use std::time::Duration;

use engine::io::now;
use hamster_client::net::http;
use hamster_client::net::http::Signer;
use hamster_node::admin::api::{Operation, Progress, ProgressState, ScrubReport};
use hamster_node::config;
use hamster_node::config::credentials;
use hamster_node::config::credentials::Credentials;
use hamster_node::data_dir::files;
use hamster_node::data_dir::files::Secrecy;
use hamster_node::endpoint::Endpoint;
use hamster_node::error::{Error, Result};
use hamster_node::text::{bytes, counted, duration};
use serde::Serialize;

use super::environment::environment;
use super::{Out, print_line};
use crate::cli::admin_client;
use crate::cli::admin_client::HttpClient;

/// The interval at which progress is polled.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two lines of progress.
pub(super) const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// Stop watching an operation that has been blocked, without progress, for this long.
pub(super) const STUCK_TIMEOUT: Duration = Duration::from_secs(30);
/// Stop watching when the node has been unreachable for this long.
pub(super) const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The flags that select the node to call.
#[derive(clap::Args)]
pub struct Connection {
    /// Data directory of the node
    #[arg(long, value_name = "DIR", default_value = config::DATA_DIR, global = true, help_heading = "Connection")]
    pub data_dir: PathBuf,
    /// URL of a node's admin port, instead of --data-dir
    ///
    /// This needs an admin key in HAMSTER_ACCESS_KEY_ID and HAMSTER_SECRET_ACCESS_KEY. Operations that can destroy data
    /// or reveal the cluster's keys are not allowed through the admin port.
    #[arg(long, value_name = "URL", global = true, help_heading = "Connection")]
    pub endpoint: Option<Endpoint>,
    /// CA certificates (PEM) for an https --endpoint [default: the system's]
    #[arg(
        long,
        value_name = "FILE",
        requires = "endpoint",
        global = true,
        help_heading = "Connection"
    )]
    ca: Option<PathBuf>,
    #[arg(skip)]
    client: OnceCell<Result<HttpClient>>,
}

impl Connection {
    /// Runs an operation at the node.
    pub fn call<O: Operation>(&self, request: &O::Request) -> Result<O::Response> {
        let Some(endpoint) = &self.endpoint else {
            return admin_client::call::<O>(&self.data_dir, request);
        };
        match self.client.get_or_init(|| self.connect(endpoint)) {
            Ok(client) => client.call::<O>(request),
            Err(error) => Err(error.clone()),
        }
    }

    fn connect(&self, endpoint: &Endpoint) -> Result<HttpClient> {
        let signer = Signer::new(&admin_key("--endpoint")?, None, config::REGION);
        Ok(HttpClient {
            endpoint: endpoint.clone(),
            agent: http_agent(self.ca.as_deref())?,
            signer,
        })
    }

    /// Returns the flag that another command needs in order to reach the same node, or `None` if the defaults reach it.
    pub fn required_flag(&self) -> Option<&'static str> {
        if self.endpoint.is_some() {
            return Some("--endpoint");
        }
        let default = environment("HAMSTER_DATA_DIR");
        let default = Path::new(default.as_deref().unwrap_or(config::DATA_DIR));
        (self.data_dir != default).then_some("--data-dir")
    }

    /// Whether no process listens at the node's address.
    pub fn is_stopped(&self) -> bool {
        match &self.endpoint {
            Some(endpoint) => endpoint.refuses_connections(),
            None => admin_client::is_stopped(&self.data_dir),
        }
    }
}

/// Reads the admin key from the environment. `needed_by` names a flag or a command, for the error.
pub fn admin_key(needed_by: &str) -> Result<Credentials> {
    credentials::from_environment(environment)?.ok_or_else(|| {
        Error::usage(format!(
            "{needed_by} needs an admin key: set HAMSTER_ACCESS_KEY_ID and \
             HAMSTER_SECRET_ACCESS_KEY"
        ))
    })
}

/// Returns an HTTP client that trusts the CA certificates in a file, or those of the system.
pub fn http_agent(ca: Option<&Path>) -> Result<ureq::Agent> {
    let pem = match ca {
        Some(path) => files::read(path, Secrecy::Public)?,
        None => Default::default(),
    };
    http::client(&String::from_utf8_lossy(&pem)).map_err(Error::usage)
}

/// The flags that select the node to call, and the format of the output.
#[derive(clap::Args)]
pub struct Remote {
    #[command(flatten)]
    pub connection: Connection,
    /// Print the result as JSON
    #[arg(long, global = true)]
    pub json: bool,
}

impl Remote {
    /// Returns a connection to the node of a data directory, with all other flags at their defaults.
    pub fn local(data_dir: PathBuf) -> Remote {
        let connection = Connection {
            data_dir,
            endpoint: None,
            ca: None,
            client: OnceCell::new(),
        };
        Remote {
            connection,
            json: false,
        }
    }

    /// Runs an operation at the node. If the node rejects an argument, such as a name, the exit
    /// code is that of a failure, not of a wrong command line.
    pub fn call<O: Operation>(&self, request: &O::Request) -> Result<O::Response> {
        self.connection
            .call::<O>(request)
            .map_err(|error| match error {
                Error::Usage(cause) => Error::Failed(cause),
                other => other,
            })
    }

    /// Prints an informational line. With `--json` the line goes to standard error, so that standard output contains
    /// only the result.
    pub fn say(&self, out: Out<'_>, line: &str) -> Result<()> {
        let out = if self.json {
            &mut std::io::stderr()
        } else {
            out
        };
        print_line(out, format_args!("{line}"))
    }

    /// Prints the result: `value` with `--json`, otherwise `text`.
    pub fn print(&self, out: Out<'_>, value: &impl Serialize, text: &str) -> Result<()> {
        if !self.json {
            return print_line(out, format_args!("{}", text.trim_end()));
        }
        let json = serde_json::to_string_pretty(value)
            .map_err(|error| Error::failed(format!("cannot encode the result: {error}")))?;
        print_line(out, format_args!("{json}"))
    }

    /// Polls an operation and shows its progress, until it stops running or is stuck. Returns the last response.
    pub fn watch<R: ProgressReport>(
        &self,
        out: Out<'_>,
        poll: impl Fn() -> Result<R>,
    ) -> Result<R> {
        let mut answered_at = now();
        let mut last_progress_at = now();
        let mut shown_at = None;
        let mut previous_left = None;

        loop {
            match poll() {
                Ok(response) => {
                    let progress = response.as_ref();
                    answered_at = now();
                    if previous_left != Some(progress.left) || progress.obstacle.is_empty() {
                        last_progress_at = now();
                    }
                    previous_left = Some(progress.left);

                    let is_stuck = last_progress_at.elapsed() > STUCK_TIMEOUT;
                    if progress.state != ProgressState::Running || is_stuck {
                        return Ok(response);
                    }

                    let is_line_due = shown_at.is_none_or(|time| now() - time >= LINE_INTERVAL);
                    if progress.left.blobs > 0 && is_line_due {
                        self.say(out, &progress_line(&response))?;
                        shown_at = Some(now());
                    }
                }
                // The node may be restarting.
                Err(Error::Refused(_)) if answered_at.elapsed() < UNREACHABLE_TIMEOUT => {}
                Err(Error::Refused(cause)) => {
                    return Err(Error::refused(format!(
                        "{cause}; the operation continues in the cluster"
                    )));
                }
                Err(error) => return Err(error),
            }
            park_timeout(POLL_INTERVAL);
        }
    }

    /// Prints the result of a watched operation. Fails unless the operation is done.
    pub fn conclude(
        &self,
        out: Out<'_>,
        value: &impl Serialize,
        report: &impl ProgressReport,
        operation: &str,
        success_text: &str,
    ) -> Result<()> {
        let progress = report.as_ref();
        if self.json || progress.state == ProgressState::Done {
            self.print(out, value, success_text)?;
        }

        let remaining_work = if progress.left.blobs > 0 {
            format!(" with {} left", report.remaining_work())
        } else {
            String::new()
        };
        match progress.state {
            ProgressState::Done => Ok(()),
            ProgressState::Cancelled => Err(Error::failed(format!(
                "{operation} was cancelled by another command{remaining_work}"
            ))),
            ProgressState::Running => Err(Error::failed(format!(
                "{operation} is stuck{remaining_work}, and will continue when it can. Cause: {}",
                progress.obstacle
            ))),
        }
    }

    /// Asks the operator, unless `yes` is set. If the answer is no, prints `report` as the JSON
    /// result and fails.
    pub fn confirm(
        &self,
        out: Out<'_>,
        report: &impl Serialize,
        question: &str,
        yes: bool,
    ) -> Result<()> {
        let answer = if yes { Ok(()) } else { ask(question) };
        if answer.is_err() && self.json {
            self.print(out, report, "")?;
        }
        answer
    }
}

/// Asks a question at the terminal, and fails unless the answer is yes.
pub(super) fn ask(question: &str) -> Result<()> {
    let input = std::io::stdin();
    let mut answer = String::new();
    if !input.is_terminal() {
        return Err(Error::failed(format!(
            "{question} Nothing was changed: to confirm without a terminal, pass --yes"
        )));
    }

    let asked =
        write!(std::io::stderr(), "{question} [y/N] ").and_then(|()| input.read_line(&mut answer));
    asked.map_err(|error| Error::failed(format!("cannot read the answer: {error}")))?;
    match &answer.trim().to_lowercase()[..] {
        "y" | "yes" => Ok(()),
        _ => Err(Error::failed("nothing was changed")),
    }
}

/// A response that contains the progress of an operation.
pub trait ProgressReport: AsRef<Progress> {
    /// Describes the work that is left, such as "3 blobs (6.0 MiB)".
    fn remaining_work(&self) -> String;
}

impl ProgressReport for Progress {
    fn remaining_work(&self) -> String {
        self.left.to_string()
    }
}

impl ProgressReport for ScrubReport {
    fn remaining_work(&self) -> String {
        let left = self.progress.left;
        format!(
            "about {} ({})",
            counted(left.blobs, "shard"),
            bytes(left.bytes)
        )
    }
}

fn progress_line(report: &impl ProgressReport) -> String {
    let progress = report.as_ref();
    let rate = bytes(progress.bytes_per_second as u64);
    let mut line = format!("{} left, {rate}/s", report.remaining_work());
    if let Some(eta) = progress.eta_seconds {
        line.push_str(&format!(", about {}", duration(Duration::from_secs(eta))));
    }
    if !progress.obstacle.is_empty() {
        line.push_str(&format!("; waiting: {}", progress.obstacle));
    }
    line
}
