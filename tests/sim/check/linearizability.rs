//! Checks that every key's history is linearizable as a register: each operation takes effect at one moment between its
//! start and its end (Wing and Gong's search with Lowe's memoization).
//!
//! An operation of unknown outcome need not have happened, so the search may omit it, and places it only directly
//! before an operation that depends on the state. This pruning is safe: take a valid order with as few unknown
//! operations as possible. If an unknown operation is last, or the next operation overwrites its result, the order is
//! also valid without it, and so was not minimal. Likewise, a value that is never written again is not overwritten
//! until all operations that require it are placed.
//!
//! An operation that was answered with an error is over: if it happened, then before every operation that began later
//! (strict linearizability). Placing such a later operation therefore omits it for good.
//!
//! This implies that nothing acknowledged is lost, even by a crash: the reads after it are part of the history.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use engine::io::sim::Random;

use crate::history::{Action, Entry, History};
use crate::value::{ValueId, Values};

/// The most operations on one key that the search handles.
pub const ENTRIES_MAX: usize = 128;
/// Configurations after which the search gives up.
const TRIED_MAX: usize = 400_000;

/// Checks every key. Returns the number of keys that could not be decided.
///
/// # Errors
/// A key's history is not linearizable.
pub fn check(history: &History, values: &Values) -> Result<usize, String> {
    let mut undecided = 0;
    for (key, entries) in &history.keys {
        let entries = shortened(with_copies(history, entries, values));
        match decide(&entries) {
            Some(true) => {}
            Some(false) => return Err(describe(key, &entries)),
            None => undecided += 1,
        }
    }
    Ok(undecided)
}

/// Drops the last reads of a history that is too long. This weakens the check, but keeps it sound.
fn shortened(mut entries: Vec<Entry>) -> Vec<Entry> {
    while let Some(last) = entries
        .iter()
        .rposition(|entry| entry.action.is_read_only())
        && entries.len() > ENTRIES_MAX
    {
        entries.remove(last);
    }
    entries
}

/// Returns the values that some operation observed or tested for.
fn observed(entries: &[Entry]) -> BTreeSet<ValueId> {
    let mut found = BTreeSet::new();
    for entry in entries {
        match &entry.action {
            Action::Read(Some(value)) | Action::Replace(value, _) | Action::Remove(value) => {
                found.insert(*value);
            }
            Action::IsNot(value) | Action::HoldsAnother(value) => {
                found.insert(*value);
            }
            Action::HoldsOneOf(values) => found.extend(values),
            _ => {}
        }
    }
    found
}

/// Returns the values that a key may ever have had: written directly, or through copies with unknown outcome.
fn possible(history: &History, key: &str) -> BTreeSet<ValueId> {
    let mut keys = BTreeSet::new();
    let mut next = vec![key];
    let mut found = BTreeSet::new();
    while let Some(key) = next.pop() {
        if !keys.insert(key) {
            continue;
        }
        for entry in history.keys.get(key).into_iter().flatten() {
            match &entry.action {
                Action::CopyOf(source) => next.push(source),
                _ => found.extend(written(entry)),
            }
        }
    }
    found
}

/// Expands each copy with unknown outcome into writes of every value that its source ever had. One value represents all
/// values that were never observed at this key.
fn with_copies(history: &History, entries: &[Entry], values: &Values) -> Vec<Entry> {
    let observed = observed(entries);
    let mut all = Vec::new();
    for entry in entries {
        let Action::CopyOf(source) = &entry.action else {
            all.push(entry.clone());
            continue;
        };
        let copies: BTreeSet<ValueId> = possible(history, source)
            .into_iter()
            .flat_map(|value| values.copies(value))
            .collect();
        let (found, not_found): (Vec<_>, Vec<_>) = copies
            .into_iter()
            .partition(|value| observed.contains(value));
        let possible = found.into_iter().chain(not_found.into_iter().next());
        all.extend(possible.map(|value| Entry {
            action: Action::Write(value),
            ..entry.clone()
        }));
    }
    all.sort_by_key(|entry| entry.invoked);
    all
}

fn written(entry: &Entry) -> Option<ValueId> {
    match entry.action {
        Action::Write(value) | Action::Create(value) | Action::Replace(_, value) => Some(value),
        _ => None,
    }
}

/// Whether the entries are linearizable; `None` if undecided. First tries without the writes of unknown outcome whose
/// value was never observed: they need not have happened, and they make the search slow.
fn decide(entries: &[Entry]) -> Option<bool> {
    let observed = observed(entries);
    let telling = |entry: &&Entry| {
        entry.returned.is_some() || written(entry).is_none_or(|value| observed.contains(&value))
    };
    let telling: Vec<Entry> = entries.iter().filter(telling).cloned().collect();
    if search(&telling) == Some(true) {
        Some(true)
    } else {
        search(entries)
    }
}

fn is_unknown(entry: &Entry) -> bool {
    entry.returned.is_none()
}

fn is_unanswered(entry: &Entry) -> bool {
    is_unknown(entry) && entry.failed.is_none()
}

/// Returns the entries that were answered with an error before `time`.
fn failed_before(entries: &[Entry], time: u64) -> Entries {
    let failed = entries
        .iter()
        .enumerate()
        .filter(|(_, entry)| entry.failed.is_some_and(|at| at < time));
    failed.fold(0, |all, (at, _)| all | (1 << at))
}

/// Returns the state that an entry produces, if it changes the key.
fn produced(entry: &Entry) -> Option<Option<ValueId>> {
    (!entry.action.is_read_only()).then(|| written(entry))
}

/// Returns the single state that an entry with known outcome requires, if there is one.
fn required(entry: &Entry) -> Option<Option<ValueId>> {
    match &entry.action {
        _ if is_unknown(entry) => None,
        Action::Read(found) => Some(*found),
        Action::Replace(expected, _) | Action::Remove(expected) => Some(Some(*expected)),
        Action::Create(_) => Some(None),
        _ => None,
    }
}

/// A set of entries: bit *n* is entry *n*.
type Entries = u128;

/// The entries that produce a state, and the entries that require it.
#[derive(Clone, Copy, Default)]
struct Related {
    producers: Entries,
    consumers: Entries,
}

/// Lookup tables that the search uses at every step.
struct Relations {
    /// The end times of the entries with a known outcome, earliest first.
    ends: Vec<(u64, Entries)>,
    by_state: BTreeMap<Option<ValueId>, Related>,
    /// For each entry without an answer, the earlier entries that are equal to it.
    twins: Vec<Entries>,
    /// For each entry, those that had failed before it began.
    failed_before: Vec<Entries>,
}

impl Relations {
    fn of(entries: &[Entry]) -> Relations {
        let mut by_state: BTreeMap<_, Related> = BTreeMap::new();
        let mut ends = Vec::new();
        for (at, entry) in entries.iter().enumerate() {
            if let Some(state) = produced(entry) {
                by_state.entry(state).or_default().producers |= 1 << at;
            }
            if let Some(state) = required(entry) {
                by_state.entry(state).or_default().consumers |= 1 << at;
            }
            if let Some(end) = entry.returned {
                ends.push((end, 1 << at));
            }
        }
        ends.sort_unstable();
        let twins = (0..entries.len()).map(|at| {
            let is_twin = |other: &usize| {
                let other = &entries[*other];
                let entry = &entries[at];
                is_unanswered(other) && is_unanswered(entry) && other.action == entry.action
            };
            (0..at)
                .filter(is_twin)
                .fold(0, |twins, other| twins | (1 << other))
        });
        let failed_before = entries
            .iter()
            .map(|entry| failed_before(entries, entry.invoked))
            .collect();
        Relations {
            ends,
            by_state,
            twins: twins.collect(),
            failed_before,
        }
    }

    fn to(&self, state: Option<ValueId>) -> Related {
        self.by_state.get(&state).copied().unwrap_or_default()
    }

    /// Returns the earliest end time among some entries.
    fn first_end(&self, among: Entries) -> Option<u64> {
        self.ends
            .iter()
            .find(|(_, entry)| among & entry != 0)
            .map(|(end, _)| *end)
    }
}

/// A configuration of the search: the operations placed so far, and the resulting state.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SearchState {
    /// The entries placed.
    done: Entries,
    held: Option<ValueId>,
    /// The last entry placed has an unknown outcome, so the next entry must depend on its result.
    unknown: bool,
}

/// Searches for a linearization of the entries, which are sorted by start time; `None` if undecided.
fn search(entries: &[Entry]) -> Option<bool> {
    if entries.len() > ENTRIES_MAX {
        return None;
    }
    let relations = Relations::of(entries);
    let certain = relations.ends.iter().fold(0, |all, (_, entry)| all | entry);
    let mut tried: BTreeSet<SearchState> = BTreeSet::new();
    let mut open = vec![SearchState {
        done: 0,
        held: None,
        unknown: false,
    }];
    while let Some(place) = open.pop() {
        let SearchState {
            done,
            held,
            unknown,
        } = place;
        if done & certain == certain {
            return Some(true);
        }
        if !tried.insert(place) {
            continue;
        }
        if tried.len() > TRIED_MAX {
            return None;
        }
        let left = !done;
        let end = relations.first_end(left).unwrap_or(u64::MAX);
        let Related {
            producers: making,
            consumers: needing,
        } = relations.to(held);
        // A state that no remaining entry produces must be kept for the entries that require it.
        let must_wait = |at: usize| left & making == 0 && left & needing & !(1 << at) != 0;
        let may_be_next = |at: &usize| {
            // Of equal operations of unknown outcome, the one that began first is placed first.
            let is_useless =
                (unknown && entries[*at].action.overwrites()) || relations.twins[*at] & left != 0;
            left & (1 << at) != 0 && !is_useless
        };
        let begun = (0..entries.len()).take_while(|at| entries[*at].invoked < end);
        let mut next: Vec<usize> = begun.filter(may_be_next).collect();
        // A read that matches the current state can be placed here without ruling out any order, unless that omits a
        // failed write.
        let looks = |at: &&usize| {
            let action = &entries[**at].action;
            action.is_read_only()
                && action.after(held).is_some()
                && relations.failed_before[**at] & left == 0
        };
        if let Some(at) = next.iter().find(looks) {
            open.push(SearchState {
                done: done | (1 << at),
                held,
                unknown: false,
            });
            continue;
        }
        // The most urgent entry is tried first, so pushed last: it ended first, or its effect was observed first.
        let urgency = |at: &usize| {
            let finding = relations.to(written(&entries[*at])).consumers;
            relations
                .first_end((left & finding) | (1 << at))
                .unwrap_or(u64::MAX)
        };
        next.retain(|at| entries[*at].action.is_read_only() || !must_wait(*at));
        next.sort_by_cached_key(|at| Reverse(urgency(at)));
        for at in next {
            if let Some(held) = entries[at].action.after(held) {
                let done = done | (1 << at) | relations.failed_before[at];
                open.push(SearchState {
                    done,
                    held,
                    unknown: is_unknown(&entries[at]),
                });
            }
        }
    }
    Some(false)
}

fn describe(key: &str, entries: &[Entry]) -> String {
    let lines = entries.iter().map(|entry| {
        let unknown = entry.failed.map_or("?".to_owned(), |at| format!("{at}?"));
        let returned = entry.returned.map_or(unknown, |at| at.to_string());
        format!(
            "  {:>5} .. {:>5}  client {}  {:?}",
            entry.invoked, returned, entry.client, entry.action
        )
    });
    let lines: Vec<String> = lines.collect();
    format!(
        "the history of key {key:?} is not linearizable:\n{}",
        lines.join("\n")
    )
}

/// Tests the search on histories that it must accept and histories that it must reject.
pub fn self_test() {
    let mut values = Values::default();
    let mut random = Random::new(1);
    let a = values.make(16, &mut random);
    let b = values.make(16, &mut random);
    let write = Action::Write;
    let read = Action::Read;
    // A stale read, a lost write, and a value from nowhere.
    assert_eq!(
        decide(&[entry(write(a), 1, Some(2)), entry(read(None), 3, Some(4))]),
        Some(false)
    );
    assert_eq!(
        decide(&[
            entry(write(a), 1, Some(2)),
            entry(write(b), 3, Some(4)),
            entry(read(Some(a)), 5, Some(6))
        ]),
        Some(false)
    );
    assert_eq!(decide(&[entry(read(Some(a)), 1, Some(2))]), Some(false));
    // Two creates of one key.
    assert_eq!(
        decide(&[
            entry(Action::Create(a), 1, Some(4)),
            entry(Action::Create(b), 2, Some(3))
        ]),
        Some(false)
    );
    // An operation without a response may have happened, even late, but not before it began.
    assert_eq!(
        decide(&[
            entry(write(a), 1, None),
            entry(read(None), 2, Some(3)),
            entry(read(Some(a)), 4, Some(5))
        ]),
        Some(true)
    );
    assert_eq!(
        decide(&[entry(read(Some(a)), 1, Some(2)), entry(write(a), 3, None)]),
        Some(false)
    );
    // This also holds if its value was never read: some write created the key or replaced its value.
    assert_eq!(
        decide(&[entry(write(a), 1, None), entry(Action::Exists, 2, Some(3))]),
        Some(true)
    );
    assert_eq!(
        decide(&[
            entry(write(a), 1, Some(2)),
            entry(write(b), 3, None),
            entry(Action::IsNot(a), 4, Some(5))
        ]),
        Some(true)
    );
    assert_eq!(
        decide(&[entry(Action::Exists, 1, Some(2)), entry(write(a), 3, None)]),
        Some(false)
    );
    assert_eq!(
        decide(&[
            entry(write(a), 1, Some(5)),
            entry(write(b), 2, Some(6)),
            entry(read(Some(a)), 7, Some(8))
        ]),
        Some(true)
    );
    test_unknown_outcomes(a, b);
    test_failed_writes(a, b);
    compare_with_exhaustive(&[a, b], &mut random);
    // Copies of copies, all without a response.
    let mut history = History::default();
    let copy = |source: &str, invoked| entry(Action::CopyOf(source.to_owned()), invoked, None);
    history.add("first", entry(write(a), 1, Some(2)));
    history.add("second", copy("first", 3));
    history.add("second", copy("third", 4));
    history.add("third", copy("second", 5));
    history.add("third", entry(read(Some(a)), 6, Some(7)));
    assert_eq!(check(&history, &values), Ok(0));
    history.add("third", entry(read(Some(b)), 8, Some(9)));
    assert!(
        check(&history, &values).is_err(),
        "no client wrote the value that was read"
    );
}

fn entry(action: Action, invoked: u64, returned: Option<u64>) -> Entry {
    Entry {
        action,
        invoked,
        returned,
        failed: None,
        client: 0,
    }
}

/// A write that was answered with an error may have happened, but not after a later write or read.
fn test_failed_writes(a: ValueId, b: ValueId) {
    let failed = Entry {
        failed: Some(2),
        ..entry(Action::Write(a), 1, None)
    };
    let found = entry(Action::Read(Some(a)), 5, Some(6));
    assert_eq!(decide(&[failed.clone(), found.clone()]), Some(true));
    assert_eq!(
        decide(&[
            failed.clone(),
            entry(Action::Write(b), 3, Some(4)),
            found.clone()
        ]),
        Some(false)
    );
    assert_eq!(
        decide(&[failed, entry(Action::Read(None), 3, Some(4)), found]),
        Some(false)
    );
}

fn test_unknown_outcomes(a: ValueId, b: ValueId) {
    let write = Action::Write;
    let read = Action::Read;
    // One delete of unknown outcome explains one absence, and the value is still there before it.
    let found_gone_found = [
        entry(write(a), 1, Some(2)),
        entry(Action::Delete, 3, None),
        entry(Action::Delete, 4, None),
        entry(read(Some(a)), 5, Some(6)),
        entry(read(None), 7, Some(8)),
        entry(Action::Create(a), 9, Some(10)),
        entry(read(None), 11, Some(12)),
    ];
    assert_eq!(decide(&found_gone_found), Some(true));
    let once_deleted: Vec<Entry> = [&found_gone_found[..2], &found_gone_found[3..]].concat();
    assert_eq!(decide(&once_deleted), Some(false));
    // Conditional operations of unknown outcome explain each other.
    assert_eq!(
        decide(&[
            entry(Action::Create(a), 1, None),
            entry(Action::Replace(a, b), 2, None),
            entry(read(Some(b)), 3, Some(4)),
            entry(read(Some(a)), 5, Some(6)),
        ]),
        Some(false)
    );
    assert_eq!(
        decide(&[
            entry(Action::Create(a), 1, None),
            entry(Action::Replace(a, b), 2, None),
            entry(read(Some(a)), 3, Some(4)),
            entry(read(Some(b)), 5, Some(6)),
        ]),
        Some(true)
    );
}

/// Compares the search with an exhaustive search on short random histories.
fn compare_with_exhaustive(values: &[ValueId], random: &mut Random) {
    let mut verdicts = [0; 2];
    for _ in 0..1000 {
        let entries = random_history(values, random);
        let explained = is_linearizable(&entries, 0, None);
        assert_eq!(
            decide(&entries),
            Some(explained),
            "{}",
            describe("random", &entries)
        );
        verdicts[usize::from(explained)] += 1;
    }
    assert!(
        verdicts.iter().all(|count| *count > 50),
        "too few accepted or rejected histories: {verdicts:?}"
    );
}

/// Draws up to six overlapping operations.
fn random_history(values: &[ValueId], random: &mut Random) -> Vec<Entry> {
    let mut entries: Vec<Entry> = (0..2 + random.index(5))
        .map(|client| {
            let value = values[random.index(values.len())];
            let other = values[random.index(values.len())];
            let action = match random.index(12) {
                0 | 1 => Action::Write(value),
                2 => Action::Delete,
                3 => Action::Create(value),
                4 => Action::Replace(other, value),
                5 => Action::Exists,
                6 => Action::IsNot(value),
                7 => Action::Read(None),
                8 => Action::HoldsAnother(value),
                9 => Action::HoldsOneOf(vec![value, other]),
                10 => Action::Remove(value),
                _ => Action::Read(Some(value)),
            };
            let unknown = !action.is_read_only() && random.one_in(2);
            // No two of these times are equal.
            let invoked = random.below(8) * 32 + client as u64 * 2;
            let returned = (!unknown).then(|| invoked + 1 + random.below(4) * 32);
            let failed = (unknown && random.one_in(2)).then(|| invoked + 1 + random.below(4) * 32);
            Entry {
                action,
                invoked,
                returned,
                failed,
                client,
            }
        })
        .collect();
    entries.sort_by_key(|entry| entry.invoked);
    entries
}

/// Tries every order of the entries that are not `done`.
fn is_linearizable(entries: &[Entry], done: u32, held: Option<ValueId>) -> bool {
    let left = |at: &usize| done & (1 << at) == 0;
    let end = (0..entries.len())
        .filter(left)
        .filter_map(|at| entries[at].returned)
        .min();
    let Some(end) = end else { return true };
    (0..entries.len())
        .filter(left)
        .filter(|at| entries[*at].invoked < end)
        .any(|at| {
            let after = entries[at].action.after(held);
            let omitted = failed_before(entries, entries[at].invoked) as u32;
            after.is_some_and(|after| is_linearizable(entries, done | (1 << at) | omitted, after))
        })
}
