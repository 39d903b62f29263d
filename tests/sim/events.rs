//! Writes the event log of the simulated nodes into the readable trace.

use std::fmt::{Debug, Write};

use engine::io::sim::control;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// Traces all events from now on; openraft's events only if `verbose`.
pub fn trace(verbose: bool) {
    tracing::subscriber::set_global_default(Tracer { verbose })
        .expect("no other subscriber is set");
}

struct Tracer {
    verbose: bool,
}

impl Subscriber for Tracer {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_wanted = self.verbose || !metadata.target().starts_with("openraft");
        is_wanted && metadata.is_event() && *metadata.level() <= Level::INFO
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = format!("EVENT {}", event.metadata().level());
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = write!(line, " {field}={value:?}");
        });
        control::trace(|| line);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
