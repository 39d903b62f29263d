//! Formats the health verdict. Each cause appears once, with its consequences and one next step.

use hamster_node::health::report::json_name;
use hamster_node::health::{Check, Health, Severity};

use super::page::Page;

/// The maximum number of checks of one kind that a finding shows, so that many faulty drives cannot push an error off
/// the screen.
const CHECKS_PER_KIND: usize = 3;

pub(super) fn write_health(page: &mut Page, health: &Health) {
    let verdict = json_name(health.status());
    let start = page.text.len();
    page.paragraph("health", &verdict);
    page.highlight(start, &verdict, health.status());

    for finding in &health.findings {
        let severity = finding.status();
        let name = match severity {
            Severity::Ok => "note".to_owned(),
            Severity::Warn | Severity::Error => json_name(severity),
        };

        let start = page.text.len();
        let mut label = format!("  {name}");
        for cause in messages(&health.checks_at(&finding.causes)) {
            page.paragraph(&label, &cause);
            label = "  and".to_owned();
        }
        if severity != Severity::Ok {
            page.highlight(start, &name, severity);
        }

        for consequence in messages(&health.checks_at(&finding.consequences)) {
            page.item("-", &consequence);
        }
        page.item("next:", &finding.next_step);
    }
}

/// Returns the messages of the checks. Beyond [`CHECKS_PER_KIND`] checks of one kind, a count replaces the rest.
fn messages(checks: &[&Check]) -> Vec<String> {
    let mut messages = Vec::new();
    for same_kind in checks.chunk_by(|first, second| first.name == second.name) {
        let shown = same_kind.iter().take(CHECKS_PER_KIND);
        messages.extend(shown.map(|check| check.message.clone()));
        if same_kind.len() > CHECKS_PER_KIND {
            let hidden = same_kind.len() - CHECKS_PER_KIND;
            messages.push(format!("{hidden} more of this kind, which --json lists"));
        }
    }
    messages
}

#[cfg(test)]
mod tests;
