//! `hamster history --changes`: lists who changed what and when, summarises the changes, and suggests a rewind.
//!
//! A *burst* is a series of deletes and overwrites by one caller without a long pause. The suggested rewind goes back
//! to just before the burst that looks most like damage.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use hamster_node::admin::api::{
    ChangeCount, HistoryChange, HistoryReport, ListHistory, ListHistoryRequest, RewindReport,
};
use hamster_node::error::Result;
use hamster_node::text::{counted, quoted};
use s3::http::time::iso8601_seconds;
use serde::Serialize;

use super::rewind;
use crate::cli::Out;
use crate::cli::cluster::status::page::Page;
use crate::cli::remote::Remote;
use crate::cli::values::parse_time;

/// The longest pause within a burst, in seconds.
const BURST_PAUSE_MAX_S: u64 = 60;

/// The maximum number of bursts in the summary.
const BURSTS_MAX: usize = 4;

/// In a burst's weight, an older object counts this many times as much as a short-lived one.
const OLDER_OBJECT_WEIGHT: u64 = 10;

/// The flags that filter the changes.
#[derive(clap::Args, Default)]
pub struct Filter {
    /// List only the changes to keys with this prefix
    #[arg(long, value_name = "TEXT", requires = "changes")]
    prefix: Option<String>,
    /// List only the changes to the object with this key
    #[arg(
        long,
        value_name = "KEY",
        requires = "changes",
        conflicts_with = "prefix"
    )]
    key: Option<String>,
    /// List only the changes made by the access key, role, person or lifecycle rule with this name
    #[arg(long, value_name = "NAME", requires = "changes")]
    caller: Option<String>,
    /// List only the changes since this time, such as 2027-01-02T14:00:00Z or "12h ago"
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
    /// The changes in chronological order. Empty with `--summary`.
    changes: Vec<HistoryChange>,
    /// The counts by minute and caller.
    summary: Vec<ChangeCount>,
    /// The burst of deletes and overwrites that is most likely the damage.
    burst: Option<Burst>,
    /// The next most likely bursts.
    other_bursts: Vec<Burst>,
    /// The command that undoes `burst`, and all changes after it.
    rewind: Option<String>,
}

/// The deletes and overwrites that one caller has made without a long pause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Burst {
    caller: String,
    /// The second of the burst's first change. The view of that second shows the bucket just before the burst.
    from_s: u64,
    until_s: u64,
    deleted: u64,
    overwritten: u64,
    /// How many of the deleted and overwritten objects had existed for less than a minute.
    short_lived: u64,
    /// Whether the caller is a rewind.
    is_rewind: bool,
    /// Whether a rewind has changed objects since the burst, and so may have undone it already.
    precedes_rewind: bool,
    /// Whether the bucket's latest rewind has undone the burst.
    is_undone: bool,
}

/// Counts of changes, keyed by the first second of their interval and then by caller.
#[derive(Default)]
struct Counts(BTreeMap<(u64, String), ChangeCount>);

/// Prints the changes of a bucket that pass the filter.
pub fn run(remote: &Remote, history: &HistoryReport, filter: &Filter, out: Out<'_>) -> Result<()> {
    let bucket = history.bucket.as_str();
    let (changes, mut by_second) = read(remote, bucket, filter)?;

    let mut by_minute = Counts::default();
    by_second.0.values().for_each(|it| by_minute.add(it, 60));

    // Ignore the seconds in a span that `--drop-after` has destroyed, because they have no view to rewind to.
    for span in &history.dropped_spans {
        let dropped = span.after_s + 1..=span.until_s;
        by_second
            .0
            .retain(|(second, _), _| !dropped.contains(second));
    }

    let prefix = filter.key.as_deref().or(filter.prefix.as_deref());
    let prefix = prefix.unwrap_or_default();
    let completed = history
        .rewind
        .as_ref()
        .filter(|it| has_restored(it, prefix));
    let mut bursts = likely_damage(&by_second, completed)
        .into_iter()
        .take(BURSTS_MAX);
    let burst = bursts.next();

    let command = |burst: &Burst| rewind::command(bucket, burst.from_s, prefix);
    let report = Report {
        changes,
        summary: by_minute.0.into_values().collect(),
        rewind: burst.as_ref().filter(|it| !it.is_undone).map(command),
        burst,
        other_bursts: bursts.collect(),
    };
    remote.print(out, &report, &report.text(filter))
}

/// Describes how many objects each caller created, overwrote and deleted from `since_s` to `until_s`, or until now.
pub(super) fn describe_span(
    remote: &Remote,
    bucket: &str,
    since_s: u64,
    until_s: Option<u64>,
) -> Result<String> {
    let filter = Filter {
        since: Some(since_s),
        until: until_s,
        summary: true,
        ..Filter::default()
    };
    let (_, by_second) = read(remote, bucket, &filter)?;

    // With an endless interval, all seconds of a caller fall into one count.
    let mut by_caller = Counts::default();
    by_second
        .0
        .values()
        .for_each(|it| by_caller.add(it, u64::MAX));
    let lines = by_caller.0.values().map(|count| {
        format!(
            "\n  {} created {}, overwrote {} and deleted {}",
            count.caller,
            counted(count.created, "object"),
            count.overwritten,
            count.deleted
        )
    });
    Ok(lines.collect())
}

/// Returns the changes that pass the filter, in chronological order, and their counts by second.
fn read(remote: &Remote, bucket: &str, filter: &Filter) -> Result<(Vec<HistoryChange>, Counts)> {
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
    Ok((changes, by_second))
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
            short_lived: count.short_lived + more.short_lived,
            ..more.clone()
        };
    }
}

/// Whether a rewind has restored all keys with a prefix.
fn has_restored(rewind: &RewindReport, prefix: &str) -> bool {
    let has_finished = !rewind.is_running && !rewind.is_cancelled && !rewind.is_halted;
    has_finished && rewind.failed + rewind.skipped == 0 && prefix.starts_with(&rewind.prefix)
}

/// Returns the bursts of deletes and overwrites, with the most likely damage first. `completed` is the latest rewind,
/// if that succeeded.
fn likely_damage(by_second: &Counts, completed: Option<&RewindReport>) -> Vec<Burst> {
    let mut by_caller: BTreeMap<&str, Vec<&ChangeCount>> = BTreeMap::new();
    for count in by_second
        .0
        .values()
        .filter(|it| it.deleted + it.overwritten > 0)
    {
        by_caller.entry(&count.caller).or_default().push(count);
    }

    let runs = by_caller
        .values()
        .flat_map(|counts| counts.chunk_by(is_without_pause));
    let mut bursts: Vec<Burst> = runs.flat_map(bursts_in_run).collect();

    let last_rewind = by_second.0.values().rfind(|it| it.is_rewind);
    for burst in &mut bursts {
        burst.precedes_rewind = last_rewind.is_some_and(|it| it.from_s > burst.until_s);
        burst.is_undone =
            completed.is_some_and(|it| it.to_s <= burst.from_s && burst.until_s < it.started_s);
    }

    // Rewinds and bursts that have been undone come last. Within each group, the highest weight comes first.
    bursts.sort_by_key(|it| (it.is_rewind, it.is_undone, Reverse(it.weight())));
    bursts
}

fn is_without_pause(earlier: &&ChangeCount, later: &&ChangeCount) -> bool {
    later.from_s - earlier.from_s <= BURST_PAUSE_MAX_S
}

/// Returns the bursts in a *run*: a series of one caller's per-second counts without a long pause.
///
/// An application that keeps replacing its temporary files produces one endless run. A long run is therefore reduced to
/// the seconds in which older objects were destroyed.
fn bursts_in_run(run: &[&ChangeCount]) -> Vec<Burst> {
    let whole = Burst::of(run);
    let mut with_older = run.to_vec();
    with_older.retain(|count| count.deleted + count.overwritten > count.short_lived);
    if whole.is_brief() || with_older.is_empty() {
        return vec![whole];
    }

    // The damage may have begun with a few short-lived objects, so extend the first burst back to the start of the run
    // if that is close.
    let mut bursts: Vec<Burst> = with_older
        .chunk_by(is_without_pause)
        .map(Burst::of)
        .collect();
    if bursts[0].from_s - whole.from_s <= BURST_PAUSE_MAX_S {
        bursts[0].from_s = whole.from_s;
    }
    bursts
}

impl Burst {
    /// Sums one caller's counts, which must be in chronological order and must not be empty.
    fn of(counts: &[&ChangeCount]) -> Burst {
        Burst {
            caller: counts[0].caller.clone(),
            from_s: counts[0].from_s,
            until_s: counts[counts.len() - 1].from_s,
            deleted: counts.iter().map(|it| it.deleted).sum(),
            overwritten: counts.iter().map(|it| it.overwritten).sum(),
            short_lived: counts.iter().map(|it| it.short_lived).sum(),
            is_rewind: counts[0].is_rewind,
            precedes_rewind: false,
            is_undone: false,
        }
    }

    fn is_brief(&self) -> bool {
        self.until_s - self.from_s <= BURST_PAUSE_MAX_S
    }

    /// Scores how much the burst looks like damage. A short-lived object counts a tenth as much as an older one, and
    /// does not count at all in a long burst.
    fn weight(&self) -> u64 {
        let older = (self.deleted + self.overwritten).saturating_sub(self.short_lived);
        let short_lived = if self.is_brief() { self.short_lived } else { 0 };
        OLDER_OBJECT_WEIGHT * older + short_lived
    }

    fn text(&self) -> String {
        let mut text = format!(
            "by {}, which deleted {} and overwrote {} between {} and {}",
            self.caller,
            counted(self.deleted, "object"),
            self.overwritten,
            iso8601_seconds(self.from_s),
            iso8601_seconds(self.until_s)
        );
        if self.is_undone {
            text += ". The latest rewind has undone it";
        } else if self.precedes_rewind {
            text += ". A rewind has run since, and may have undone it already";
        }
        text
    }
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

        let Some(burst) = &self.burst else {
            return format!(
                "{}\n\nNone of these changes is recorded as a delete or an overwrite. Version 0.4 \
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

        text = format!("{}\n\n", text.trim());
        for other in &self.other_bursts {
            text += &format!("Another burst of changes was made {}.\n", other.text());
        }
        text += &format!("The most likely damage was done {}.", burst.text());

        let Some(command) = &self.rewind else {
            return text;
        };
        format!(
            "{text}\n\
             The following command previews a rewind to the moment before, and asks before it changes anything.\n\
             {scope}Add --keep-new to keep later uploads.\n\
             {command}"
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

    fn of_new_objects(count: ChangeCount) -> ChangeCount {
        ChangeCount {
            short_lived: count.deleted,
            ..count
        }
    }

    /// Returns the first second and the size of each burst, the most likely damage first.
    fn bursts(
        all: impl IntoIterator<Item = ChangeCount>,
        completed: Option<&RewindReport>,
    ) -> Vec<(u64, u64)> {
        let mut counts = Counts::default();
        all.into_iter().for_each(|count| counts.add(&count, 1));

        let bursts = likely_damage(&counts, completed);
        bursts.iter().map(|it| (it.from_s, it.deleted)).collect()
    }

    #[test]
    fn a_burst_lasts_until_its_caller_pauses() {
        let counts = [
            deletes("thief", 100, 9),
            deletes("app", 1010, 30),
            deletes("thief", 1000, 1),
            deletes("thief", 1055, 20),
            deletes("thief", 1110, 20),
        ];

        assert_eq!(bursts(counts, None), [(1000, 41), (1010, 30), (100, 9)]);
    }

    #[test]
    fn only_a_rewind_that_has_undone_a_burst_puts_it_behind_smaller_ones() {
        let counts = [
            deletes("thief", 100, 500),
            deletes("rewind", 200, 900),
            deletes("thief", 300, 5),
        ];
        let completed = RewindReport {
            to_s: 100,
            started_s: 200,
            ..RewindReport::default()
        };

        assert_eq!(
            bursts(counts.clone(), None),
            [(100, 500), (300, 5), (200, 900)]
        );
        assert_eq!(
            bursts(counts, Some(&completed)),
            [(300, 5), (100, 500), (200, 900)]
        );
    }

    #[test]
    fn the_temporary_files_of_an_application_do_not_hide_damage() {
        let temporary = (0..1000).map(|second| of_new_objects(deletes("app", second, 2)));

        let by_itself = temporary.clone().chain([deletes("app", 700, 61)]);
        assert_eq!(bursts(by_itself, None), [(700, 63)]);
        let by_another = temporary.chain([deletes("thief", 700, 61)]);
        assert_eq!(bursts(by_another, None), [(700, 61), (0, 2000)]);
    }

    #[test]
    fn damage_to_new_objects_counts_too() {
        let counts = [
            deletes("app", 10, 1),
            of_new_objects(deletes("thief", 100, 30)),
            of_new_objects(deletes("script", 500, 1)),
            deletes("script", 501, 10),
            deletes("script", 561, 10),
            deletes("script", 562, 10),
        ];

        assert_eq!(bursts(counts, None), [(500, 30), (100, 30), (10, 1)]);
    }
}
