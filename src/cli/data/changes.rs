//! `hamster history --changes`: lists who has changed what and when, sums that up, and suggests a rewind.

use std::collections::BTreeMap;

use hamster_node::admin::api::{ChangeCount, HistoryChange, ListHistory, ListHistoryRequest};
use hamster_node::error::Result;
use hamster_node::text::{counted, quoted};
use s3::http::time::iso8601_seconds;
use serde::Serialize;

use super::rewind;
use crate::cli::Out;
use crate::cli::cluster::status::page::Page;
use crate::cli::remote::Remote;
use crate::cli::values::parse_time;

/// A caller's deletes and overwrites form one burst while no pause between them is longer than this, seconds.
const BURST_PAUSE_MAX_S: u64 = 60;

/// The flags that choose among the changes.
#[derive(clap::Args)]
pub struct Filter {
    /// List only the changes of keys with this prefix
    #[arg(long, value_name = "TEXT", requires = "changes")]
    prefix: Option<String>,
    /// List only the changes of the object with this key
    #[arg(
        long,
        value_name = "KEY",
        requires = "changes",
        conflicts_with = "prefix"
    )]
    key: Option<String>,
    /// List only the changes by the access key, role, person or lifecycle rule with this name
    #[arg(long, value_name = "NAME", requires = "changes")]
    caller: Option<String>,
    /// List only the changes from this time on, such as 2027-01-02T14:00:00Z or "12h ago"
    #[arg(long, value_name = "TIME", requires = "changes", value_parser = parse_time)]
    since: Option<u64>,
    /// List only the changes up to this time
    #[arg(long, value_name = "TIME", requires = "changes", value_parser = parse_time)]
    until: Option<u64>,
    /// Print only the summary, and not each change
    #[arg(long, requires = "changes")]
    summary: bool,
}

/// The result with `--json`.
#[derive(Serialize)]
struct Report {
    /// In the order of time; none with `--summary`.
    changes: Vec<HistoryChange>,
    /// By minute and caller.
    summary: Vec<ChangeCount>,
    /// The largest burst of deletes and overwrites.
    burst: Option<Burst>,
    /// The command that undoes that burst, and all changes after it.
    rewind: Option<String>,
}

/// The deletes and overwrites that one caller has made without a long pause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Burst {
    caller: String,
    /// The second of the first. Its view shows the bucket just before.
    from_s: u64,
    until_s: u64,
    deleted: u64,
    overwritten: u64,
}

/// Counts by the first second of their interval, and then by caller.
#[derive(Default)]
struct Counts(BTreeMap<(u64, String), ChangeCount>);

/// Prints the changes of a bucket that pass the filter.
pub fn run(remote: &Remote, bucket: &str, filter: &Filter, out: Out<'_>) -> Result<()> {
    let prefix = filter.key.as_ref().or(filter.prefix.as_ref());
    let mut request = ListHistoryRequest {
        bucket: bucket.to_owned(),
        prefix: prefix.cloned().unwrap_or_default(),
        is_whole_key: filter.key.is_some(),
        since_s: filter.since,
        until_s: filter.until,
        caller: filter.caller.clone(),
        interval_s: filter.summary.into(),
        cursor: Vec::new(),
    };

    let mut changes = Vec::new();
    let mut by_second = Counts::default();
    loop {
        let page = remote.call::<ListHistory>(&request)?;
        changes.extend(page.changes);
        page.counts.iter().for_each(|it| by_second.add(it, 1));
        if page.cursor.is_empty() {
            break;
        }
        request.cursor = page.cursor;
    }
    changes.sort_by_key(|change| change.at_s);

    let mut by_minute = Counts::default();
    by_second.0.values().for_each(|it| by_minute.add(it, 60));
    let burst = largest_burst(&by_second);
    let report = Report {
        changes,
        summary: by_minute.0.into_values().collect(),
        rewind: burst
            .as_ref()
            .map(|burst| rewind::command(bucket, burst.from_s, &request.prefix)),
        burst,
    };
    remote.print(out, &report, &report.text(filter))
}

impl Counts {
    fn add(&mut self, more: &ChangeCount, interval_s: u64) {
        let from_s = more.from_s - more.from_s % interval_s;
        let count = self.0.entry((from_s, more.caller.clone())).or_default();

        *count = ChangeCount {
            from_s,
            created: count.created + more.created,
            overwritten: count.overwritten + more.overwritten,
            deleted: count.deleted + more.deleted,
            other: count.other + more.other,
            ..more.clone()
        };
    }
}

/// Returns the burst that has deleted and overwritten the most objects. Rewinds do not count, because they repair such damage.
fn largest_burst(by_second: &Counts) -> Option<Burst> {
    let mut bursts: Vec<Burst> = Vec::new();
    let mut latest_of_caller: BTreeMap<&str, usize> = BTreeMap::new();

    for count in by_second.0.values() {
        if count.is_rewind || count.deleted + count.overwritten == 0 {
            continue;
        }
        let latest = latest_of_caller.get(count.caller.as_str()).copied();
        let ongoing = latest.filter(|it| count.from_s - bursts[*it].until_s <= BURST_PAUSE_MAX_S);
        let index = ongoing.unwrap_or_else(|| {
            bursts.push(Burst {
                caller: count.caller.clone(),
                from_s: count.from_s,
                until_s: count.from_s,
                deleted: 0,
                overwritten: 0,
            });
            bursts.len() - 1
        });

        latest_of_caller.insert(&count.caller, index);
        let burst = &mut bursts[index];
        burst.until_s = count.from_s;
        burst.deleted += count.deleted;
        burst.overwritten += count.overwritten;
    }
    bursts
        .into_iter()
        .max_by_key(|burst| burst.deleted + burst.overwritten)
}

impl Report {
    fn text(&self, filter: &Filter) -> String {
        if self.summary.is_empty() {
            return "the history has no such change".to_owned();
        }

        let mut text = String::new();
        for change in &self.changes {
            let time = iso8601_seconds(change.at_s);
            let key = quoted(&change.key);
            text += &format!(
                "{time}  {:<11}  {key} by {}\n",
                change.change, change.caller
            );
        }

        let mut page = Page::default();
        let row = |count: &ChangeCount| {
            [
                iso8601_seconds(count.from_s),
                count.caller.clone(),
                count.created.to_string(),
                count.overwritten.to_string(),
                count.deleted.to_string(),
                count.other.to_string(),
            ]
        };
        let titles = [
            "minute",
            "caller",
            "created",
            "overwritten",
            "deleted",
            "other",
        ];
        page.table(titles, self.summary.iter().map(row));
        text += &page.text;

        let (Some(burst), Some(command)) = (&self.burst, &self.rewind) else {
            return format!(
                "{}\n\nNone of these changes is recorded as a client's delete or overwrite. Version 0.4 \
                 did not record the kind of a change, so its changes count as \"other\".",
                text.trim()
            );
        };
        let scope = if filter.key.is_some() {
            "It also rewinds the other keys that begin with this key.\n"
        } else if filter.caller.is_some() {
            "It also undoes the changes of all other callers since then.\n"
        } else {
            ""
        };
        format!(
            "{}\n\nThe largest burst is by {}, which deleted {} and overwrote {} between {} and {}.\n\
             The following command previews a rewind to the moment before, and asks before it changes anything.\n\
             {scope}Add --keep-new to keep later uploads.\n\
             {command}",
            text.trim(),
            burst.caller,
            counted(burst.deleted, "object"),
            burst.overwritten,
            iso8601_seconds(burst.from_s),
            iso8601_seconds(burst.until_s)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deletes(caller: &str, from_s: u64, deleted: u64) -> ChangeCount {
        ChangeCount {
            from_s,
            caller: caller.to_owned(),
            is_rewind: caller == "rewind",
            deleted,
            ..ChangeCount::default()
        }
    }

    #[test]
    fn the_suggested_time_is_the_start_of_the_largest_burst_that_is_not_a_rewind() {
        let mut counts = Counts::default();
        for count in [
            deletes("thief", 100, 9),
            deletes("app", 1010, 30),
            deletes("thief", 1000, 1),
            deletes("thief", 1055, 20),
            deletes("thief", 1110, 20),
            deletes("rewind", 2000, 500),
        ] {
            counts.add(&count, 1);
        }

        let burst = largest_burst(&counts).unwrap();
        assert_eq!((burst.from_s, burst.deleted), (1000, 41));
    }
}
