//! `hamster import`: copies buckets from another S3 server, and reports the progress and the
//! result.

mod progress;

use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;

use engine::io::{now, spawn_thread};
use flume::RecvTimeoutError;
use hamster_client::import::{Client, Event, Importer, Options, Summary};
use hamster_client::net::http::Signer;
use hamster_node::config;
use hamster_node::config::credentials;
use hamster_node::endpoint::Endpoint;
use hamster_node::error::{Error, Result};
use hamster_node::text::counted;
use progress::Progress;

use crate::cli::environment::environment;
use crate::cli::remote::{admin_key, ask, http_agent};
use crate::cli::values::parse_bucket;
use crate::cli::{Out, print_line};

/// The progress display is refreshed after this long without an event.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The import fails when no server has responded and no byte has moved for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);
/// The maximum number of events that wait to be printed.
const EVENTS_MAX: usize = 1024;

/// The flags of `import`.
#[derive(clap::Args)]
pub struct Flags {
    /// Buckets to copy [default: all buckets of the source]
    #[arg(value_name = "BUCKET")]
    buckets: Vec<String>,
    /// URL of the source's S3 port
    #[arg(long, value_name = "URL")]
    from: Endpoint,
    /// Region of the source
    #[arg(long, value_name = "NAME", default_value = config::REGION)]
    from_region: String,
    /// URL of Hamster's S3 port
    #[arg(long, value_name = "URL")]
    to: Endpoint,
    /// Region of Hamster
    #[arg(long, value_name = "NAME", default_value = config::REGION)]
    to_region: String,
    /// Name of the bucket in Hamster; needs exactly one BUCKET [default: its name at the source]
    #[arg(long, value_name = "NAME", value_parser = parse_bucket)]
    to_bucket: Option<String>,
    /// Copy only the keys with this prefix, and no bucket settings except versioning and Object Lock
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    prefix: String,
    /// CA certificates (PEM) for both servers [default: the system's]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Number of keys to copy in parallel
    #[arg(
        long,
        value_name = "N",
        default_value_t = 16,
        value_parser = clap::value_parser!(u16).range(1..=256)
    )]
    jobs: u16,
    /// Make the buckets match the source: delete the versions and settings that the source does not have, and weaken
    /// retention and legal holds to match it. This includes what clients have written to Hamster. If only Hamster has a
    /// public policy or expiry rules, remove them by hand first
    #[arg(long)]
    delete: bool,
    /// Copy the objects of each BUCKET, but not its settings, into a bucket that is already in use;
    /// newer objects replace those of the same name
    #[arg(long, requires = "buckets")]
    merge: bool,
    /// Do not ask for confirmation of --delete
    #[arg(long, requires = "delete")]
    yes: bool,
    /// Compare only the listings. This misses changed retention and legal holds, and also changed tags unless the
    /// source is MinIO or Hamster
    #[arg(long)]
    quick: bool,
    /// Change nothing, and report what would be copied, updated and deleted
    #[arg(long)]
    dry_run: bool,
    /// Print each finding, and then the totals, as one line of JSON
    #[arg(long)]
    json: bool,
}

fn importer(flags: &Flags, events: flume::Sender<Event>) -> Result<Importer> {
    const NAMES: [&str; 2] = [
        "HAMSTER_SOURCE_ACCESS_KEY_ID",
        "HAMSTER_SOURCE_SECRET_ACCESS_KEY",
    ];

    if flags.from == flags.to {
        return Err(Error::usage("--from and --to are the same server"));
    }
    if flags.to_bucket.is_some() && flags.buckets.len() != 1 {
        return Err(Error::usage(
            "--to-bucket renames one bucket: name exactly one BUCKET",
        ));
    }

    let source_key = credentials::read_credentials(&environment, NAMES)?.ok_or_else(|| {
        Error::usage(format!(
            "import needs an access key for the source: set {}",
            NAMES.join(" and ")
        ))
    })?;
    let token = credentials::variable_or_file(&environment, "HAMSTER_SOURCE_SESSION_TOKEN")?;
    let token = token.as_deref().map(String::as_str);

    let source_signer = Signer::new(&source_key, token, &flags.from_region);
    let target_signer = Signer::new(&admin_key("import")?, None, &flags.to_region);
    let ca = flags.ca.as_deref();
    let source = Client::new(flags.from.clone(), http_agent(ca)?, Some(source_signer));
    let target = Client::new(flags.to.clone(), http_agent(ca)?, Some(target_signer));

    let options = Options {
        buckets: flags.buckets.clone(),
        new_name: flags.to_bucket.clone(),
        prefix: flags.prefix.clone(),
        jobs: flags.jobs.into(),
        deletes: flags.delete,
        merges: flags.merge,
        is_quick: flags.quick,
        is_dry_run: flags.dry_run,
        counts_first: std::io::stderr().is_terminal(),
    };
    Ok(Importer::new(source, target, options, events))
}

fn confirm_deletes(flags: &Flags) -> Result<()> {
    let mut place = match (&flags.to_bucket, flags.buckets.as_slice()) {
        (Some(name), _) => name.clone(),
        (None, []) => "every bucket that the source has".to_owned(),
        (None, names) => names.join(", "),
    };
    if !flags.prefix.is_empty() {
        place += &format!(", under {}", flags.prefix);
    }

    ask(&format!(
        "--delete permanently deletes everything that {} does not have from {} (in {place}), including what clients \
         have written there; --dry-run lists what would be deleted. Continue?",
        flags.from, flags.to
    ))
}

/// Shows the events until the import ends, and returns the totals.
fn follow(events: &flume::Receiver<Event>, is_json: bool, out: Out<'_>) -> Result<Summary> {
    let mut summary = Summary::default();
    let mut progress = Progress::new();
    let mut last_progress_at = now();
    loop {
        let event = match events.recv_timeout(IDLE_INTERVAL) {
            Err(RecvTimeoutError::Disconnected) => return Ok(summary),
            received => received.ok(),
        };

        if !matches!(event, None | Some(Event::Retrying(_))) {
            last_progress_at = now();
        } else if last_progress_at.elapsed() > STALL_TIMEOUT {
            return Err(Error::failed(format!(
                "the import has made no progress for {}s{}: check both servers, and run it again to resume",
                STALL_TIMEOUT.as_secs(),
                progress.retry_note()
            )));
        }

        if let Some(event) = &event {
            summary.add(event);
            progress.add(event);
        }
        if let Some(Event::Finding(finding)) = event {
            let line = if is_json {
                serde_json::json!(finding).to_string()
            } else {
                finding.to_string()
            };
            progress.suspend(|| print_line(out, format_args!("{line}")))?;
        }
        progress.show(&summary);
    }
}

/// Runs the import.
pub fn run(flags: Flags, out: Out<'_>) -> Result<()> {
    let (sender, events) = flume::bounded(EVENTS_MAX);
    let importer = importer(&flags, sender)?;
    if flags.delete && !flags.yes && !flags.dry_run {
        confirm_deletes(&flags)?;
    }
    if flags.dry_run {
        hamster_node::error::note(format_args!(
            "this is a dry run: the lines below say what would be done"
        ));
    }

    let (result_sender, result) = flume::bounded(1);
    spawn_thread("import", move || {
        let _ = result_sender.send(importer.run());
    })
    .map_err(|error| Error::refused(format!("cannot start a thread: {error}")))?;

    let summary = follow(&events, flags.json, out)?;
    let text = if flags.json {
        serde_json::json!({ "totals": summary, "dry_run": flags.dry_run }).to_string()
    } else if flags.dry_run {
        format!("dry run, nothing was changed: {summary}")
    } else {
        summary.to_string()
    };
    print_line(out, format_args!("{text}"))?;

    let Ok(outcome) = result.recv() else {
        return Err(Error::failed(
            "the import stopped unexpectedly: run it again",
        ));
    };
    outcome?;
    match summary.failures {
        0 => Ok(()),
        count => Err(Error::failed(format!(
            "the import is incomplete, with {}: correct them, and run it again",
            counted(count, "failure")
        ))),
    }
}
