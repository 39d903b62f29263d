//! Selects the faster of two equivalent implementations at run time.
//!
//! The winner may depend on the load of the sibling hardware thread, which shares the core's execution units. So both
//! variants are timed continually on real work.

use std::cell::Cell;
use std::time::Instant;

/// The slower variant runs once in this many calls, to keep its timing current.
const PROBE_EVERY: u32 = 64;
/// Weight of a new sample in the exponential moving average.
const SMOOTHING: f32 = 1.0 / 8.0;

/// The measured cost of each variant.
#[derive(Default)]
pub struct Autotuner {
    /// Nanoseconds per unit of work, averaged; 0 before the first run.
    costs: [Cell<f32>; 2],
    calls: Cell<u32>,
}

impl Autotuner {
    /// Calls `work` with the chosen variant, 0 or 1, and records its time per unit.
    pub fn run(&self, units: usize, work: impl FnOnce(usize)) {
        let variant = self.next();
        #[allow(clippy::disallowed_methods, reason = "the simulator runs no kernels")]
        let began = Instant::now();
        work(variant);
        let cost = began.elapsed().as_nanos() as f32 / units.max(1) as f32;
        self.record(variant, cost);
    }

    fn next(&self) -> usize {
        let call = self.calls.get();
        self.calls.set(call.wrapping_add(1));
        let [first, second] = &self.costs;
        let faster = usize::from(second.get() < first.get());
        if call.is_multiple_of(PROBE_EVERY) {
            1 - faster
        } else {
            faster
        }
    }

    fn record(&self, variant: usize, cost: f32) {
        let average = self.costs[variant].get();
        // Cap the sample: a preempted run is an outlier.
        let new_average = average + (cost.min(2.0 * average) - average) * SMOOTHING;
        self.costs[variant].set(if average == 0.0 { cost } else { new_average });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_faster_variant_is_chosen_even_after_the_costs_change() {
        let ways = Autotuner::default();
        for costs in [[2.0, 1.0], [2.0, 3.0], [4.0, 3.0]] {
            let mut turns = [0; 2];
            for turn in 0..2000 {
                let way = ways.next();
                ways.record(way, costs[way] * if turn % 100 == 7 { 1000.0 } else { 1.0 });
                // The first half is warm-up.
                turns[way] += usize::from(turn >= 1000);
            }
            let faster = usize::from(costs[1] < costs[0]);
            assert!(turns[faster] > 900, "{costs:?}: {turns:?}");
        }
    }
}
