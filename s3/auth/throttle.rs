//! Limits the rate at which one address can try wrong credentials. The admin port and the S3 port
//! each have a [`Throttle`].
//!
//! The limit always applies per address, so that an attacker at another address cannot lock out the
//! owner of a key.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use engine::io::Instant;

/// The maximum number of sources that are remembered. Beyond it, the half with the fewest recent
/// failures is forgotten.
const SOURCES_MAX: usize = 16_384;

/// The attempts that are counted together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Source {
    network: IpAddr,
    credential: Option<u64>,
}

impl Source {
    /// The attempts of an address. One IPv6 client can use any address of its /64.
    pub fn of(address: IpAddr) -> Source {
        let network = match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits((address.to_bits() >> 64) << 64).into(),
            address => address,
        };
        Source {
            network,
            credential: None,
        }
    }

    /// Counts the attempts on the credential with this hash separately from the address's other
    /// attempts.
    pub fn on(self, credential: Option<u64>) -> Source {
        Source { credential, ..self }
    }
}

/// A leaky bucket of failures for each source.
pub struct Throttle {
    burst: u32,
    interval: Duration,
    /// For each source, the time at which its last failure will be forgotten.
    sources: BTreeMap<Source, Instant>,
}

impl Throttle {
    /// Allows each source `burst` failures at once, and then one in each `interval`.
    pub fn new(burst: u32, interval: Duration) -> Throttle {
        Throttle {
            burst,
            interval,
            sources: BTreeMap::new(),
        }
    }

    /// Returns how long a source must wait before its next attempt.
    pub fn delay(&self, source: Source, now: Instant) -> Duration {
        let debt = self
            .sources
            .get(&source)
            .map_or(Duration::ZERO, |expiry| *expiry - now);
        debt.saturating_sub(self.interval * (self.burst - 1))
    }

    /// Counts a failure.
    pub fn fail(&mut self, source: Source, now: Instant) {
        if self.sources.len() >= SOURCES_MAX {
            let mut expiry_times: Vec<Instant> = self.sources.values().copied().collect();
            let (_, &mut median, _) = expiry_times.select_nth_unstable(SOURCES_MAX / 2);
            self.sources.retain(|_, expiry| *expiry > median);
        }
        let expiry = self.sources.entry(source).or_insert(now);
        *expiry = now.max(*expiry) + self.interval;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(6);

    fn source(address: &str) -> Source {
        Source::of(address.parse().unwrap())
    }

    #[test]
    fn ten_failures_block_a_network_for_a_while_whatever_other_addresses_do() {
        let mut throttle = Throttle::new(10, INTERVAL);
        let now = engine::io::now();
        for host in 0..10 {
            assert_eq!(
                throttle.delay(source("2001:db8::ffff"), now),
                Duration::ZERO
            );
            throttle.fail(source(&format!("2001:db8::{host}")), now);
        }
        for other in 0..3 * SOURCES_MAX as u32 {
            throttle.fail(Source::of(IpAddr::V4(other.into())), now);
        }
        assert!(throttle.sources.len() <= SOURCES_MAX);
        assert_eq!(throttle.delay(source("2001:db8::ffff"), now), INTERVAL);
        assert_eq!(
            throttle.delay(source("2001:db8::ffff").on(Some(1)), now),
            Duration::ZERO
        );
        assert_eq!(
            throttle.delay(source("2001:db8:0:1::1"), now),
            Duration::ZERO
        );
        assert_eq!(
            throttle.delay(source("2001:db8::ffff"), now + INTERVAL),
            Duration::ZERO
        );
    }
}
