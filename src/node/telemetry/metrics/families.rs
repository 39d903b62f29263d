//! A builder of Prometheus metric families, and their encoding in the text format.

use ::prometheus::proto::{
    Bucket, Counter, Gauge, Histogram as Buckets, LabelPair, Metric, MetricFamily, MetricType,
};
use ::prometheus::{Encoder, TextEncoder};
use hdrhistogram::Histogram;

/// The families of one scrape, in the order in which they were added.
#[derive(Default)]
pub struct Families(Vec<Family>);

/// A metric and its samples.
pub struct Family {
    /// The metric name.
    pub name: &'static str,
    /// The help text.
    pub help: &'static str,
    /// The names of its labels; samples give the values in the same order.
    pub labels: &'static [&'static str],
    /// Counter, gauge or histogram.
    pub kind: MetricType,
    samples: Vec<Metric>,
}

impl Families {
    /// Adds a counter.
    pub fn counter(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &'static [&'static str],
    ) -> &mut Family {
        self.add(name, help, labels, MetricType::COUNTER)
    }

    /// Adds a gauge.
    pub fn gauge(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &'static [&'static str],
    ) -> &mut Family {
        self.add(name, help, labels, MetricType::GAUGE)
    }

    /// Adds a histogram.
    pub fn histogram(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &'static [&'static str],
    ) -> &mut Family {
        self.add(name, help, labels, MetricType::HISTOGRAM)
    }

    fn add(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &'static [&'static str],
        kind: MetricType,
    ) -> &mut Family {
        self.0.push(Family {
            name,
            help,
            labels,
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
        // The encoder refuses a family without samples.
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
    /// Adds a sample of a counter or gauge.
    pub fn sample(&mut self, labels: &[&str], value: f64) {
        let kind = self.kind;
        let sample = self.add_sample(labels);
        if kind == MetricType::COUNTER {
            let mut counter = Counter::default();
            counter.set_value(value);
            sample.set_counter(counter);
        } else {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            sample.set_gauge(gauge);
        }
    }

    /// Adds a sample of a counter or gauge, unless its value is unknown.
    pub fn sample_if_known(&mut self, labels: &[&str], value: Option<f64>) {
        if let Some(value) = value {
            self.sample(labels, value);
        }
    }

    /// Adds a sample of a histogram. `bounds` are the upper bounds of its buckets, in the recorded
    /// unit. `per_unit` is the number of recorded units per base unit, such as 1e6 for
    /// microseconds.
    pub fn buckets(
        &mut self,
        labels: &[&str],
        recorded: &Histogram<u64>,
        bounds: &[u64],
        per_unit: f64,
    ) {
        let mut counts = vec![0; bounds.len()];
        let mut sum = 0.0;
        for value in recorded.iter_recorded() {
            sum += value.value_iterated_to() as f64 * value.count_at_value() as f64 / per_unit;
            // A recorded value stands for a range, by the histogram's precision. Its lower end
            // selects the bucket.
            let low = recorded.lowest_equivalent(value.value_iterated_to());
            if let Some(bucket) = bounds.iter().position(|bound| low <= *bound) {
                counts[bucket] += value.count_at_value();
            }
        }
        let mut cumulative = 0;
        let buckets = bounds.iter().zip(counts).map(|(bound, count)| {
            cumulative += count;
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(*bound as f64 / per_unit);
            bucket.set_cumulative_count(cumulative);
            bucket
        });
        let mut histogram = Buckets::default();
        histogram.set_bucket(buckets.collect());
        histogram.set_sample_count(recorded.len());
        histogram.set_sample_sum(sum);
        self.add_sample(labels).set_histogram(histogram);
    }

    fn add_sample(&mut self, values: &[&str]) -> &mut Metric {
        assert_eq!(
            values.len(),
            self.labels.len(),
            "wrong number of labels for {}",
            self.name
        );
        let labels = self.labels.iter().zip(values).map(|(name, value)| {
            let mut label = LabelPair::default();
            label.set_name((*name).to_owned());
            label.set_value((*value).to_owned());
            label
        });
        self.samples.push(Metric::from_label(labels.collect()));
        self.samples.last_mut().expect("a sample was just pushed")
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
