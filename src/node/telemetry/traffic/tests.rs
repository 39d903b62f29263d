use super::*;

/// A table with a clock.
struct Bench {
    table: Table,
    now: Instant,
}

impl Bench {
    fn new() -> Bench {
        let now = Instant(0);
        Bench {
            table: Table::new(now),
            now,
        }
    }

    /// Hands in a number of requests for each name, as one core does.
    fn hand_in<N: AsRef<str>>(&mut self, traffic: impl IntoIterator<Item = (N, u64)>) {
        let mut tally = Tally::default();
        for (name, requests) in traffic {
            let counts = Counts {
                requests,
                ..Counts::default()
            };
            tally.add(name.as_ref(), counts);
        }
        self.table.add(&mut tally);
    }

    /// Lets a second with this traffic pass.
    fn second<N: AsRef<str>>(&mut self, traffic: impl IntoIterator<Item = (N, u64)>) {
        self.hand_in(traffic);
        self.wait(1);
    }

    fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            self.table.tick(self.now);
        }
    }

    /// Returns the requests of each series.
    fn series(&self) -> BTreeMap<String, u64> {
        let series = self.table.series().into_iter();
        series
            .map(|(name, counts)| (name, counts.requests))
            .collect()
    }

    /// Returns the requests per second of a name.
    fn rate(&self, wanted: &str) -> Option<f64> {
        let recent = self.table.recent();
        let (_, counts) = recent.named.iter().find(|(name, _)| name == wanted)?;
        Some(counts.requests as f64 / recent.duration.as_secs_f64())
    }
}

/// Returns one request for each of `count` names.
fn many(prefix: &str, count: usize) -> Vec<(String, u64)> {
    (0..count)
        .map(|number| (format!("{prefix}-{number}"), 1))
        .collect()
}

#[test]
fn names_beyond_the_limit_count_as_other_and_still_have_rates() {
    let mut bench = Bench::new();
    for _ in 0..20 {
        bench.second(many("bucket", SERIES_MAX + 50));
    }

    let series = bench.series();
    assert_eq!(series.len(), SERIES_MAX + 1);
    assert_eq!(series[OTHER], 20 * 50);
    assert_eq!(
        series.values().filter(|count| **count == 20).count(),
        SERIES_MAX
    );
    assert_eq!(bench.table.recent().named.len(), SERIES_MAX + 50);
}

#[test]
fn a_busy_name_takes_the_series_of_the_least_busy_one_without_moving_its_counts() {
    let mut bench = Bench::new();
    bench.hand_in([("steady", 5)]);
    bench.second(many("squatter", SERIES_MAX - 1));

    bench.second([("busy", 100)]);

    let series = bench.series();
    assert_eq!(series.len(), SERIES_MAX + 1);
    assert_eq!(
        [series["busy"], series["steady"], series[OTHER]],
        [100, 5, 0]
    );
}

#[test]
fn names_that_were_busy_long_ago_yield_to_a_single_request() {
    let mut bench = Bench::new();
    let squatters = many("squatter", SERIES_MAX).into_iter();
    bench.second(squatters.map(|(name, _)| (name, 100)));
    bench.second([("quiet", 1)]);
    assert_eq!(bench.series().get("quiet"), None);

    bench.wait(600);
    bench.second([("quiet", 1)]);

    let series = bench.series();
    assert_eq!([series["quiet"], series[OTHER]], [1, 1]);
}

#[test]
fn a_stream_of_new_names_begins_one_series_per_second_and_hides_no_steady_name() {
    let mut bench = Bench::new();
    let mut seen = std::collections::BTreeSet::new();
    let mut before = bench.series();

    for second in 0..120 {
        bench.hand_in([("old", 1)]);
        if second >= 60 {
            bench.hand_in([("new", 1)]);
        }
        bench.second(many(&format!("throwaway-{second}"), 200));

        // No counter falls, and the increases add up to the requests.
        let series = bench.series();
        let increases = series.iter().map(|(name, count)| {
            let earlier = before.get(name).copied().unwrap_or(0);
            count.checked_sub(earlier).expect("a counter has fallen")
        });
        assert_eq!(increases.sum::<u64>(), 201 + u64::from(second >= 60));
        assert!(series.len() <= SERIES_MAX + 1);

        seen.extend(series.keys().cloned());
        before = series;
    }

    assert!(seen.len() <= SERIES_MAX + 1 + 120, "{}", seen.len());
    assert_eq!(before["old"], 120);
    assert!(before["new"] >= 58, "{}", before["new"]);
    assert_eq!(bench.table.entries.len(), NAMES_KEPT);
}

#[test]
fn a_series_ends_only_after_its_last_request_could_be_scraped() {
    let mut bench = Bench::new();
    bench.second([("deleted", 7), ("revived", 7)]);
    bench.wait(LINGER.as_secs() - 1);
    assert!(bench.table.idle_series().is_empty());

    bench.wait(1);
    assert_eq!(bench.table.idle_series(), ["deleted", "revived"]);
    bench.hand_in([("revived", 1)]);
    bench.table.end_series("deleted");
    bench.table.end_series("revived");
    bench.wait(1);

    let expected = [(OTHER.to_owned(), 0), ("revived".to_owned(), 8)];
    assert_eq!(bench.series(), expected.into());
}

#[test]
fn rates_follow_the_last_ten_seconds() {
    let mut bench = Bench::new();
    for _ in 0..33 {
        bench.second([("bucket", 100)]);
        assert_eq!(bench.rate("bucket"), Some(100.0));
    }

    for _ in 0..10 {
        bench.second([("bucket", 3)]);
    }
    assert_eq!(bench.rate("bucket"), Some(3.0));

    bench.wait(10);
    assert_eq!(bench.rate("bucket"), None);
}

#[test]
fn a_flood_of_names_takes_bounded_memory_and_loses_no_request() {
    let mut bench = Bench::new();
    bench.hand_in([("busy", 50)]);
    for core in 0..3 {
        bench.hand_in(many(&format!("core-{core}"), 20_000));
    }
    assert_eq!(bench.table.entries.len(), NAMES_MAX);

    bench.wait(1);
    assert_eq!(bench.table.entries.len(), NAMES_KEPT);
    assert_eq!(bench.series().values().sum::<u64>(), 60_050);
    assert_eq!(bench.rate("busy"), Some(50.0));
    let recent = bench.table.recent();
    let named: u64 = recent.named.iter().map(|(_, counts)| counts.requests).sum();
    assert_eq!(named + recent.unnamed.requests, 60_050);

    bench.wait(2 * HALF_LIFE.as_secs());
    assert_eq!(bench.table.entries.len(), SERIES_MAX);
}
