//! Exponential back-off.

use std::time::Duration;

/// A pause that doubles with each failure in a row, up to a limit.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// The pause after the first failure.
    pub first: Duration,
    /// The upper limit of the pause.
    pub longest: Duration,
}

impl Backoff {
    /// Creates a back-off from its first and its longest pause.
    pub const fn new(first: Duration, longest: Duration) -> Backoff {
        Backoff { first, longest }
    }

    /// Returns the pause after this many failures in a row. 0 counts as 1.
    pub fn pause(self, failures: u32) -> Duration {
        let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
        self.first.saturating_mul(factor).min(self.longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_up_to_the_limit_and_never_overflows() {
        let backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        let seconds =
            [0, 1, 2, 3, 4, 33, u32::MAX].map(|failures| backoff.pause(failures).as_secs());
        assert_eq!(seconds, [1, 1, 2, 4, 5, 5, 5]);
    }
}
