//! Formats the busiest buckets and access keys for `status --busiest`.

use hamster_node::admin::api::{TrafficRates, TrafficReport};
use hamster_node::health::Severity;
use hamster_node::text::bytes;

use super::page::Page;

/// Writes the table of buckets and the table of keys, and lists the nodes whose traffic is missing from them.
pub fn write_traffic(page: &mut Page, report: &TrafficReport) {
    for (noun, all_rates) in [("bucket", &report.buckets), ("key", &report.keys)] {
        if all_rates.is_empty() {
            page.text.push('\n');
            page.paragraph(
                "busiest",
                &format!("no {noun} had a request in the last 5s"),
            );
        } else {
            let heads = [noun, "req/s", "4xx/s", "5xx/s", "in/s", "out/s"];
            page.table(heads, all_rates.iter().map(row));
        }
    }

    for reason in &report.missing {
        let start = page.text.len();
        page.paragraph("missing", &format!("these rates leave out {reason}"));
        page.highlight(start, "missing", Severity::Warn);
    }
}

fn row(rates: &TrafficRates) -> [String; 6] {
    [
        rates.name.clone(),
        format!("{:.1}", rates.requests_per_second),
        format!("{:.1}", rates.client_errors_per_second),
        format!("{:.1}", rates.server_errors_per_second),
        bytes(rates.bytes_in_per_second as u64),
        bytes(rates.bytes_out_per_second as u64),
    ]
}
