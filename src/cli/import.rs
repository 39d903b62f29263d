//! `hamster import`: copies buckets from another S3 server, and reports the progress and the
//! result.

use std::path::PathBuf;
use std::time::Duration;

use engine::io::{now, spawn_thread};
use flume::RecvTimeoutError;

use super::environment::environment;
use super::remote::{admin_key, http_agent};
use super::{Out, print_line};
use crate::config::{self, credentials};
use crate::error::{Error, Result, note};
use crate::import::{Client, Event, Importer, Summary};
use crate::net::http::{Endpoint, Signer};
use crate::text::{bytes, counted};

/// The interval between lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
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
    /// CA certificates (PEM) for both servers [default: those of the system]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Number of keys that are copied at the same time
    #[arg(
        long,
        value_name = "N",
        default_value_t = 16,
        value_parser = clap::value_parser!(u16).range(1..=256)
    )]
    jobs: u16,
    /// Make the buckets mirror the source: delete versions and settings that it lacks, and weaken
    /// locks to match it, even those that clients created in Hamster
    #[arg(long)]
    delete: bool,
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
    let source_key = credentials::read_pair(&environment, NAMES)?.ok_or_else(|| {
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
    Ok(Importer {
        source: Client::new(
            flags.from.clone(),
            http_agent(ca)?,
            source_signer,
            events.clone(),
        ),
        target: Client::new(
            flags.to.clone(),
            http_agent(ca)?,
            target_signer,
            events.clone(),
        ),
        jobs: flags.jobs.into(),
        deletes: flags.delete,
        events,
    })
}

/// Runs the import.
pub fn run(flags: Flags, out: Out<'_>) -> Result<()> {
    let (sender, events) = flume::bounded(EVENTS_MAX);
    let importer = importer(&flags, sender)?;
    let buckets = flags.buckets;
    let (result_sender, result) = flume::bounded(1);
    spawn_thread("import", move || {
        let _ = result_sender.send(importer.run(buckets));
    })
    .map_err(|error| Error::refused(format!("cannot start a thread: {error}")))?;
    let mut summary = Summary::default();
    let mut bucket = "all buckets".to_owned();
    let mut shown_at = now();
    let mut shown_bytes = 0;
    let mut last_progress_at = now();
    let mut retry_note = String::new();
    loop {
        let event = match events.recv_timeout(PROGRESS_INTERVAL) {
            Err(RecvTimeoutError::Disconnected) => break,
            received => received.ok(),
        };
        if let Some(event) = &event {
            summary.add(event);
        }
        if !matches!(event, None | Some(Event::Retrying(_))) {
            last_progress_at = now();
        } else if last_progress_at.elapsed() > STALL_TIMEOUT {
            let cause = format!(
                "the import has made no progress for {}s{retry_note}",
                STALL_TIMEOUT.as_secs()
            );
            return Err(Error::failed(format!(
                "{cause}: check both servers, and run it again to resume"
            )));
        }
        match event {
            Some(Event::Retrying(why)) => {
                retry_note = format!(" (retrying: {})", why.escape_debug())
            }
            Some(Event::Bucket(name)) => {
                note(format_args!("importing {}", name.escape_debug()));
                bucket = name;
            }
            Some(Event::Finding(finding)) if flags.json => {
                print_line(out, format_args!("{}", serde_json::json!(finding)))?
            }
            Some(Event::Finding(finding)) => print_line(out, format_args!("{finding}"))?,
            _ => {}
        }
        if shown_at.elapsed() >= PROGRESS_INTERVAL {
            let rate = (summary.bytes - shown_bytes) as f64 / shown_at.elapsed().as_secs_f64();
            note(format_args!(
                "{}: {summary}; {}/s{retry_note}",
                bucket.escape_debug(),
                bytes(rate as u64)
            ));
            shown_at = now();
            shown_bytes = summary.bytes;
            if last_progress_at.elapsed() < PROGRESS_INTERVAL {
                retry_note.clear();
            }
        }
    }
    let text = if flags.json {
        serde_json::json!({ "totals": summary }).to_string()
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
