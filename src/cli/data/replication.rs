//! `hamster replication`: shows how far replicas are behind, and compares them with their buckets.

use std::collections::BTreeMap;
use std::thread::park_timeout;
use std::time::Duration;

use engine::io::now;
use hamster_node::admin::api::{
    FailedCopiesRequest, ListFailedCopies, ListRules, RulesRequest, VerifyReplicas, VerifyRequest,
};
use hamster_node::error::{Error, Result};
use hamster_node::health::report::{FailedCopy, Rule, RuleState, Verification, json_name};
use hamster_node::text::{counted, quoted};

use crate::cli::Out;
use crate::cli::cluster::status::page::Page;
use crate::cli::cluster::status::rules::{describe_scan, write_rules};
use crate::cli::remote::{
    LINE_INTERVAL, POLL_INTERVAL, Remote, STUCK_TIMEOUT, UNREACHABLE_TIMEOUT,
};

/// The lag is computed from the clocks of two nodes, and may be too short by this much.
const CLOCK_MARGIN: Duration = Duration::from_secs(10);

/// The flags of `replication`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Show the progress of each rule; with a bucket, also list the versions that cannot be copied
    Status {
        /// Bucket to show [default: all]
        bucket: Option<String>,
        /// Maximum number of failed versions to list
        #[arg(long, value_name = "N", default_value_t = 100)]
        limit: usize,
    },
    /// Wait until the replicas have all changes made so far
    Wait {
        /// Bucket to wait for
        bucket: String,
    },
    /// Compare a bucket with its replicas, and copy what they are missing
    Verify {
        /// Bucket to compare
        bucket: String,
        /// Return immediately; `hamster replication status` shows the result
        #[arg(long)]
        no_wait: bool,
        /// Exit with 0 even if the replica's current objects differ, as they do after a failover
        #[arg(long)]
        allow_differing: bool,
        /// Cancel the running verification
        #[arg(long)]
        cancel: bool,
    },
}

/// Runs an action.
pub fn run(Flags { remote, action }: Flags, out: Out<'_>) -> Result<()> {
    match action {
        Action::Status { bucket, limit } => status(&remote, bucket, limit, out),
        Action::Wait { bucket } => wait_for_changes(&remote, &bucket, out),
        Action::Verify {
            bucket,
            no_wait,
            allow_differing,
            cancel,
        } => {
            let started = remote.call::<VerifyReplicas>(&VerifyRequest {
                bucket: bucket.clone(),
                cancel,
            })?;

            if cancel {
                return remote.print(
                    out,
                    &started,
                    "No verification of the bucket is running now.",
                );
            }
            if no_wait {
                return remote.print(out, &started, "The verification runs in the background.");
            }

            let rules = wait_for_verification(&remote, &bucket, out)?;
            conclude(&remote, &bucket, &rules, allow_differing, out)
        }
    }
}

/// Returns the rules from all pages, sorted by bucket.
pub(crate) fn all_rules(remote: &Remote, mut request: RulesRequest) -> Result<Vec<Rule>> {
    let mut rules: Vec<Rule> = Vec::new();
    loop {
        let page = remote.call::<ListRules>(&request)?;
        rules.extend(page.rules);
        match rules.last() {
            Some(last) if page.is_truncated => request.after = last.number,
            _ => break,
        }
    }
    rules.sort_by(|first, second| first.bucket.cmp(&second.bucket));
    Ok(rules)
}

fn replication_rules(remote: &Remote, bucket: Option<String>) -> Result<Vec<Rule>> {
    let mut rules = all_rules(
        remote,
        RulesRequest {
            bucket,
            ..RulesRequest::default()
        },
    )?;
    rules.retain(|rule| rule.replication.is_some());
    Ok(rules)
}

fn name_of(rule: &Rule) -> String {
    match &rule.replication {
        Some(replication) => format!(
            "{}/{} -> {}/{}",
            rule.bucket,
            replication.prefix.escape_debug(),
            rule.target,
            replication.replica
        ),
        None => format!("{} -> {}", rule.bucket, rule.target),
    }
}

/// Writes a line for each rule that is scanning its bucket, and for each rule whose target fails or rejects a
/// notification.
pub(crate) fn write_details(page: &mut Page, rules: &[Rule]) {
    for rule in rules {
        if let Some(scan) = describe_scan(rule) {
            page.text += &format!("\n{}: {scan}\n", name_of(rule));
        }
        if let Some(error) = &rule.last_error {
            page.text += &format!("\n{}: {error}\n", name_of(rule));
        }
        if let Some(refused) = &rule.refused {
            page.text += &format!(
                "\n{} does not accept {} of {}: {}\n",
                name_of(rule),
                refused.event.as_deref().unwrap_or_default(),
                quoted(&refused.key),
                refused.error
            );
        }
    }
}

fn status(remote: &Remote, bucket: Option<String>, limit: usize, out: Out<'_>) -> Result<()> {
    let is_detailed = bucket.is_some();
    let rules = replication_rules(remote, bucket)?;

    let mut page = Page::default();
    write_rules(&mut page, &rules);
    write_details(&mut page, &rules);
    if rules.is_empty() {
        page.text.push_str("No replication rule is enabled.");
    }

    let mut all_failed = Vec::new();
    for rule in rules.iter().filter(|_| is_detailed) {
        if let Some(verification) = verification_of(rule) {
            page.text += &format!("\n{}\n", describe(rule, verification));
        }

        let failed = failed_copies(remote, rule, limit)?;
        if !failed.is_empty() {
            page.text += &format!("\n{} cannot copy:\n", name_of(rule));
        }
        for FailedCopy {
            key,
            version_id,
            error,
            ..
        } in &failed
        {
            page.text += &format!("  \"{}\" {version_id}: {error}\n", key.escape_debug());
        }
        all_failed.extend(failed);
    }

    remote.print(
        out,
        &serde_json::json!({"rules": rules, "failed": all_failed}),
        page.text.trim_start(),
    )
}

fn failed_copies(remote: &Remote, rule: &Rule, limit: usize) -> Result<Vec<FailedCopy>> {
    let mut request = FailedCopiesRequest {
        rule: rule.number,
        start: None,
    };
    let mut copies = Vec::new();
    loop {
        let page = remote.call::<ListFailedCopies>(&request)?;
        copies.extend(page.copies);
        request.start = page.next;
        if request.start.is_none() || copies.len() >= limit {
            copies.truncate(limit);
            return Ok(copies);
        }
    }
}

fn verification_of(rule: &Rule) -> Option<&Verification> {
    rule.replication.as_ref()?.verification.as_ref()
}

fn describe(rule: &Rule, verification: &Verification) -> String {
    let Verification {
        compared,
        repaired,
        failed,
        surplus,
        ..
    } = *verification;

    let opening = if verification.is_done {
        "the last verification compared"
    } else {
        "the verification has so far compared"
    };
    let mut text = format!(
        "{}: {opening} {}, repaired {repaired}, and failed on {failed}.",
        name_of(rule),
        counted(compared, "version")
    );

    for (count, keys, finding) in [
        (
            verification.differing,
            &verification.differing_keys,
            "the replica has a different current version, or none",
        ),
        (
            surplus,
            &verification.surplus_keys,
            "only the replica has an object",
        ),
    ] {
        if count > 0 {
            let examples: Vec<String> = keys.iter().map(|key| quoted(key)).collect();
            text += &format!(
                "\nFor {}, {finding}. These keys were left unchanged: {}",
                counted(count, "key"),
                examples.join(", ")
            );
        }
    }
    text
}

/// Polls a bucket's replication rules until all are done, and returns them. `progress` returns a description of a rule
/// that is not done yet, and `None` for one that is.
fn poll(
    remote: &Remote,
    bucket: &str,
    out: Out<'_>,
    mut progress: impl FnMut(&Rule) -> Result<Option<String>>,
) -> Result<Vec<Rule>> {
    let mut answered_at = now();
    let mut worked_at = now();
    let mut shown_at = now();
    let mut numbers = None;

    loop {
        let mut rules = match replication_rules(remote, Some(bucket.to_owned())) {
            Err(Error::Refused(_)) if answered_at.elapsed() < UNREACHABLE_TIMEOUT => {
                park_timeout(POLL_INTERVAL);
                continue;
            }
            result => result?,
        };
        answered_at = now();

        rules.retain(|rule| rule.state() != RuleState::Removed);
        let present: Vec<u64> = rules.iter().map(|rule| rule.number).collect();
        if present.is_empty() || *numbers.get_or_insert_with(|| present.clone()) != present {
            return Err(Error::failed(format!(
                "the bucket {bucket} has no replication rule that is enabled, or its rules have just changed"
            )));
        }

        let mut lines = Vec::new();
        for rule in &rules {
            let Some(text) = progress(rule)? else {
                continue;
            };
            let waiting = rule
                .last_error
                .as_ref()
                .map(|error| format!("; waiting: {error}"));
            if waiting.is_none() {
                worked_at = now();
            }
            lines.push(format!(
                "{}: {text}{}",
                name_of(rule),
                waiting.unwrap_or_default()
            ));
        }

        let Some(first) = lines.first() else {
            return Ok(rules);
        };
        if worked_at.elapsed() > STUCK_TIMEOUT {
            return Err(Error::failed(format!(
                "replication is stuck, and will continue when it can. {first}"
            )));
        }

        if shown_at.elapsed() >= LINE_INTERVAL {
            shown_at = now();
            remote.say(out, &lines.join("\n"))?;
        }
        park_timeout(POLL_INTERVAL);
    }
}

fn wait_for_verification(remote: &Remote, bucket: &str, out: Out<'_>) -> Result<Vec<Rule>> {
    poll(remote, bucket, out, |rule| {
        let verification = verification_of(rule)
            .ok_or_else(|| Error::failed("another command has cancelled the verification"))?;
        Ok((!verification.is_done)
            .then(|| format!("{} compared", counted(verification.compared, "version"))))
    })
}

/// Waits until the replicas have every change that was made before this command began. Fails if versions cannot be
/// copied, if a replica has lost objects, or if a rule has missed changes.
fn wait_for_changes(remote: &Remote, bucket: &str, out: Out<'_>) -> Result<()> {
    let began = now();
    let mut failing_since = BTreeMap::new();
    let rules = poll(remote, bucket, out, |rule| {
        let lag = rule.lag_ms.map(Duration::from_millis);
        let is_listing = matches!(
            rule.state(),
            RuleState::Scanning | RuleState::Resynchronising
        );

        // The oldest pending change predates this command if the lag exceeds the time since the command began. A scan
        // always has earlier versions to copy.
        let has_earlier_changes =
            lag.is_some_and(|lag| is_listing || lag + CLOCK_MARGIN > began.elapsed());
        let failed = rule
            .replication
            .as_ref()
            .map_or(0, |replication| replication.failed);

        // Keep waiting while the replica does not respond, because only a replica that responds can be checked for lost
        // objects.
        if !has_earlier_changes && failed == 0 && rule.last_error.is_none() {
            return Ok(None);
        }

        if failed > 0
            && failing_since
                .entry(rule.number)
                .or_insert_with(now)
                .elapsed()
                > LINE_INTERVAL
        {
            return Err(Error::failed(format!(
                "{} cannot be copied: see `hamster replication status {bucket}`",
                counted(failed, "version")
            )));
        }

        Ok(Some(format!(
            "{}, with a backlog of {}",
            describe_scan(rule).unwrap_or_else(|| json_name(rule.state())),
            counted(rule.backlog, "change")
        )))
    })?;

    if let Some(rule) = rules
        .iter()
        .find(|rule| rule.state() == RuleState::Incomplete)
    {
        return Err(Error::failed(format!(
            "{} has caught up, but the replica has lost objects: `hamster status` says what to do",
            name_of(rule)
        )));
    }
    if let Some(rule) = rules.iter().find(|rule| rule.missed > 0) {
        return Err(Error::failed(format!(
            "{} has caught up, but has missed {} that may have been deletions: see `hamster status`. If clients have \
             moved to the replica, do not run `verify` on this cluster: run `hamster target acknowledge {}`, and \
             wait again",
            name_of(rule),
            counted(rule.missed, "change"),
            rule.target
        )));
    }

    remote.print(
        out,
        &serde_json::json!({"rules": rules}),
        "The replicas have all changes that were made before this command.",
    )
}

fn conclude(
    remote: &Remote,
    bucket: &str,
    rules: &[Rule],
    allows_differing: bool,
    out: Out<'_>,
) -> Result<()> {
    let mut lines = Vec::new();
    let mut failed = 0;
    let mut differing = 0;
    for rule in rules {
        if let Some(verification) = verification_of(rule) {
            lines.push(describe(rule, verification));
            failed += verification.failed;
            differing += verification.differing;
        }
    }

    remote.print(out, &serde_json::json!({"rules": rules}), &lines.join("\n"))?;
    if failed > 0 {
        let count = counted(failed, "version");
        return Err(Error::failed(format!(
            "{count} could not be repaired: see `hamster replication status {bucket}`"
        )));
    }
    if differing > 0 && !allows_differing {
        return Err(Error::failed(format!(
            "{} would be different at the replica after a failover: write them again in this cluster, or delete \
             their newer versions at the replica",
            counted(differing, "object")
        )));
    }
    Ok(())
}
