//! The [`metrics!`] macro, which declares a table of metrics, and the types that its rows use.

use std::time::Duration;

use prometheus::proto::Histogram;

/// Declares a table of metrics, and adds their samples to a scrape.
///
/// The first line names the scrape's `Families` and the [`Subjects`] that the table describes. Each row has a help
/// text, a kind (`counter`, `gauge` or `histogram`), a name, and a closure that reads a [`Value`] from one subject.
///
/// ```text
/// metrics! { out, cores;
///     /// Log segments compacted to reclaim their dead bytes
///     counter hamster_compactions_total = |core| core.store.compactions;
///     /// Entries waiting in each queue
///     gauge hamster_queue_depth[queue] = |core| core.queues.iter().map(|(name, depth)| ([*name], *depth));
/// }
/// ```
///
/// Every sample has the labels of its subject, here `core`. A row can list further labels in brackets. Its closure then
/// returns any number of pairs, each with the values of those labels and the value of the sample.
macro_rules! metrics {
    (@samples $family:ident, $subjects:ident, $read:expr) => {
        $family.add_samples($subjects, $read)
    };
    (@samples $family:ident, $subjects:ident, $read:expr, $($label:ident),+) => {
        $family.add_labelled_samples($subjects, [$(stringify!($label)),+], $read)
    };
    (
        $out:ident, $subjects:expr;
        $($(#[doc = $help:literal])+ $kind:ident $name:ident $([$($label:ident),+])? = $read:expr;)+
    ) => {{
        let subjects = $subjects;
        $(
            // Each line of a doc comment begins with a space, which separates it from the previous line.
            let family = $out.$kind(stringify!($name), concat!($($help),+).trim_start());
            metrics!(@samples family, subjects, $read $($(, $label)+)?);
        )+
    }};
}
pub(super) use metrics;

/// The things that a table of metrics describes, such as the cores or the drives, and the labels that tell them apart.
pub(super) struct Subjects<T> {
    /// The names of the labels.
    pub labels: &'static [&'static str],
    /// Each subject, with the values of its labels.
    pub all: Vec<(Vec<String>, T)>,
}

impl<T> Subjects<T> {
    /// Any number of subjects, each with its values for `labels`.
    pub fn labelled<const N: usize, L: Into<String>>(
        labels: &'static [&'static str; N],
        subjects: impl IntoIterator<Item = ([L; N], T)>,
    ) -> Self {
        let all = subjects
            .into_iter()
            .map(|(values, subject)| (Vec::from(values.map(Into::into)), subject))
            .collect();
        Subjects { labels, all }
    }

    /// One subject without labels.
    pub fn one(subject: T) -> Self {
        Self::optional(Some(subject))
    }

    /// One subject without labels, if it is known. Otherwise the table's metrics have no samples.
    pub fn optional(subject: Option<T>) -> Self {
        let all = subject.map(|subject| (Vec::new(), subject));
        Subjects {
            labels: &[],
            all: all.into_iter().collect(),
        }
    }
}

/// The value of one sample, in base units.
pub(super) enum Sample {
    /// The value of a counter or a gauge.
    Number(f64),
    /// The buckets of a histogram.
    Histogram(Histogram),
}

/// A type that the closure of a row can return. A `bool` becomes 0 or 1, a `Duration` becomes seconds, and `None` omits
/// the sample.
pub(super) trait Value {
    fn into_sample(self) -> Option<Sample>;
}

macro_rules! integer_values {
    ($($integer:ty),+) => {$(
        impl Value for $integer {
            fn into_sample(self) -> Option<Sample> {
                Some(Sample::Number(self as f64))
            }
        }
    )+};
}
integer_values!(i32, u32, u64, usize);

impl Value for f64 {
    fn into_sample(self) -> Option<Sample> {
        Some(Sample::Number(self))
    }
}

impl Value for bool {
    fn into_sample(self) -> Option<Sample> {
        Some(Sample::Number(self.into()))
    }
}

impl Value for Duration {
    fn into_sample(self) -> Option<Sample> {
        Some(Sample::Number(self.as_secs_f64()))
    }
}

impl Value for Histogram {
    fn into_sample(self) -> Option<Sample> {
        Some(Sample::Histogram(self))
    }
}

impl<V: Value> Value for Option<V> {
    fn into_sample(self) -> Option<Sample> {
        self?.into_sample()
    }
}

/// Converts milliseconds to seconds.
pub(super) fn seconds_from_ms(ms: u64) -> f64 {
    ms as f64 / 1e3
}

/// Converts microseconds to seconds.
pub(super) fn seconds_from_us(us: u64) -> f64 {
    us as f64 / 1e6
}
