//! `hamster audit`: lists the changes made to keys, buckets and the cluster.

use std::collections::VecDeque;

use hamster_node::admin::api::{AuditEntry, AuditRequest, ListAudit};
use hamster_node::error::Result;
use hamster_node::text::counted;

use crate::cli::Out;
use crate::cli::remote::Remote;
use crate::cli::values::parse_time;

/// The flags of `audit`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// List only the changes made by this access key or role, given by its name or access key id
    #[arg(long, value_name = "NAME")]
    key: Option<String>,
    /// List only the changes to this bucket, access key, target or tenant ('alice-*')
    #[arg(long, value_name = "NAME")]
    about: Option<String>,
    /// List only the changes since this time, such as 2027-01-02T14:00:00Z or "12h ago"
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<u64>,
    /// List only the changes up to this time
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<u64>,
    /// Maximum number of records to list; if there are more, the latest are listed
    #[arg(long, value_name = "N", default_value_t = 1000)]
    limit: usize,
}

/// Prints the latest records that pass the filter, oldest first.
pub fn run(flags: Flags, out: Out<'_>) -> Result<()> {
    let mut request = AuditRequest {
        since_s: flags.since,
        until_s: flags.until,
        key: flags.key,
        about: flags.about,
        from_id: 0,
    };

    // The pages arrive oldest first, so read all of them and keep the last `--limit` records.
    let mut records = VecDeque::new();
    let mut omitted = 0;
    let removed = loop {
        let page = flags.remote.call::<ListAudit>(&request)?;
        records.extend(page.records);
        let excess = records.len().saturating_sub(flags.limit);
        records.drain(..excess);
        omitted += excess as u64;

        match page.next_id {
            Some(next_id) => request.from_id = next_id,
            None => break page.removed,
        }
    };

    let mut lines: Vec<String> = records.iter().map(line).collect();
    if omitted > 0 {
        let records = counted(omitted, "earlier record");
        lines.push(format!("--limit has left out {records}"));
    } else if records.is_empty() && request.key.is_some() {
        let advice =
            "a key that was revoked or rotated is found only by its name, not by its earlier id";
        lines.push(format!("no record was found: {advice}"));
    } else if records.is_empty() {
        lines.push("no record was found".to_owned());
    }
    if removed > 0 {
        lines.push(format!(
            "the audit log has removed {} to stay within `hamster tune --audit-limit`",
            counted(removed, "old record")
        ));
    }

    let report = serde_json::json!({ "records": records, "omitted": omitted, "removed": removed });
    flags.remote.print(out, &report, &lines.join("\n"))
}

fn line(record: &AuditEntry) -> String {
    let mut line = format!(
        "{}  {:<9}  {}: {}",
        record.time, record.route, record.caller, record.action
    );
    if !record.details.is_empty() {
        line += &format!("  {}", record.details);
    }
    if record.result != "ok" {
        line += &format!("  failed: {}", record.result);
    }
    printable(&line)
}

/// Escapes the characters that could end the line or control a terminal, because clients choose much of the text.
fn printable(text: &str) -> String {
    let mut printable = String::with_capacity(text.len());
    for character in text.chars() {
        if matches!(character, '"' | '\'' | '\\') {
            printable.push(character);
        } else {
            printable.extend(character.escape_debug());
        }
    }
    printable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_cannot_forge_a_line_or_control_the_terminal() {
        let record = AuditEntry {
            caller: "eve\n2027".into(),
            details: "{\"tag\":\"\u{9b}\u{202e}é\"}".into(),
            result: "ok".into(),
            ..AuditEntry::default()
        };
        assert!(line(&record).ends_with(r#"eve\n2027:   {"tag":"\u{9b}\u{202e}é"}"#));
    }
}
