//! Collects the metric families of one scrape, and encodes them in the Prometheus text format.

use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};
use prometheus::{Encoder, TextEncoder};

use super::table::{Sample, Subjects, Value};

/// The families of one scrape, in the order in which they were added.
#[derive(Default)]
pub(super) struct Families(Vec<Family>);

/// A metric and its samples.
pub(super) struct Family {
    /// The metric name.
    pub name: &'static str,
    /// The help text.
    pub help: &'static str,
    /// The names of the labels: first those of the subjects, then the row's own.
    pub labels: Vec<&'static str>,
    /// Counter, gauge or histogram.
    pub kind: MetricType,
    samples: Vec<Metric>,
}

impl Families {
    /// Adds a counter.
    pub fn counter(&mut self, name: &'static str, help: &'static str) -> &mut Family {
        self.add(name, help, MetricType::COUNTER)
    }

    /// Adds a gauge.
    pub fn gauge(&mut self, name: &'static str, help: &'static str) -> &mut Family {
        self.add(name, help, MetricType::GAUGE)
    }

    /// Adds a histogram.
    pub fn histogram(&mut self, name: &'static str, help: &'static str) -> &mut Family {
        self.add(name, help, MetricType::HISTOGRAM)
    }

    fn add(&mut self, name: &'static str, help: &'static str, kind: MetricType) -> &mut Family {
        self.0.push(Family {
            name,
            help,
            labels: Vec::new(),
            kind,
            samples: Vec::new(),
        });
        self.0.last_mut().expect("a family was just pushed")
    }

    /// Returns all families, including those without samples.
    #[cfg(test)]
    pub fn all(&self) -> &[Family] {
        &self.0
    }

    /// Encodes the families in the Prometheus text format, version 0.0.4.
    pub fn text(self) -> String {
        // The encoder rejects a family without samples.
        let families: Vec<MetricFamily> = self
            .0
            .into_iter()
            .filter(|family| !family.samples.is_empty())
            .map(Family::encoded)
            .collect();

        let mut out = Vec::new();
        match TextEncoder::new().encode(&families, &mut out) {
            Ok(()) => String::from_utf8_lossy(&out).into_owned(),
            Err(error) => format!("# {error}\n"),
        }
    }
}

impl Family {
    /// Adds one sample for each subject whose value is known.
    pub fn add_samples<'a, T, V: Value>(
        &mut self,
        subjects: &'a Subjects<T>,
        read: impl Fn(&'a T) -> V,
    ) {
        self.labels = subjects.labels.to_vec();
        for (subject_labels, subject) in &subjects.all {
            self.add_sample(subject_labels, [], read(subject).into_sample());
        }
    }

    /// Adds the samples that `read` returns for each subject. They differ in their values for `labels`.
    pub fn add_labelled_samples<'a, T, const N: usize, S, L, V>(
        &mut self,
        subjects: &'a Subjects<T>,
        labels: [&'static str; N],
        read: impl Fn(&'a T) -> S,
    ) where
        S: IntoIterator<Item = ([L; N], V)>,
        L: Into<String>,
        V: Value,
    {
        self.labels = [subjects.labels, labels.as_slice()].concat();
        for (subject_labels, subject) in &subjects.all {
            for (own_labels, value) in read(subject) {
                let own_labels: [String; N] = own_labels.map(Into::into);
                self.add_sample(subject_labels, own_labels, value.into_sample());
            }
        }
    }

    fn add_sample<const N: usize>(
        &mut self,
        subject_labels: &[String],
        own_labels: [String; N],
        sample: Option<Sample>,
    ) {
        let Some(sample) = sample else { return };
        debug_assert_eq!(
            matches!(sample, Sample::Histogram(_)),
            self.kind == MetricType::HISTOGRAM,
            "the value of {} does not match its kind",
            self.name
        );

        let values = subject_labels.iter().cloned().chain(own_labels);
        let labels = self.labels.iter().zip(values).map(|(name, value)| {
            let mut label = LabelPair::default();
            label.set_name((*name).to_owned());
            label.set_value(value);
            label
        });
        let mut metric = Metric::from_label(labels.collect());

        match sample {
            Sample::Number(value) if self.kind == MetricType::COUNTER => {
                let mut counter = Counter::default();
                counter.set_value(value);
                metric.set_counter(counter);
            }
            Sample::Number(value) => {
                let mut gauge = Gauge::default();
                gauge.set_value(value);
                metric.set_gauge(gauge);
            }
            Sample::Histogram(histogram) => metric.set_histogram(histogram),
        }
        self.samples.push(metric);
    }

    fn encoded(self) -> MetricFamily {
        let mut family = MetricFamily::default();
        family.set_name(self.name.to_owned());
        family.set_help(self.help.to_owned());
        family.set_field_type(self.kind);
        family.set_metric(self.samples);
        family
    }
}
