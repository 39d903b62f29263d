//! Limits the rate at which one address can try wrong credentials: 10 at once, then 10 a minute.
//!
//! The limit is per address and not per key, so that a stranger cannot lock the owner of a key out.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use engine::io::Instant;

/// The time after which one failure is forgotten.
const FAILURE_COST: Duration = Duration::from_secs(6);
/// The number of failures that blocks an address.
const FAILURES_MAX: u32 = 10;
/// The maximum number of addresses that are remembered.
const ADDRESSES_MAX: usize = 16_384;

/// For each address, when all of its failures are forgotten.
#[derive(Default)]
pub struct Throttle(BTreeMap<IpAddr, Instant>);

/// One IPv6 client can use any address of its /64.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

impl Throttle {
    /// Returns how long an address must wait before its next attempt.
    pub fn delay(&self, address: IpAddr, now: Instant) -> Duration {
        let debt = self.0.get(&network(address)).map_or(Duration::ZERO, |until| *until.max(&now) - now);
        debt.saturating_sub(FAILURE_COST * (FAILURES_MAX - 1))
    }

    /// Counts a failure.
    pub fn fail(&mut self, address: IpAddr, now: Instant) {
        if self.0.len() >= ADDRESSES_MAX {
            let mut ends: Vec<Instant> = self.0.values().copied().collect();
            let median = *ends.select_nth_unstable(ADDRESSES_MAX / 2).1;
            self.0.retain(|_, until| *until > median);
        }
        let until = self.0.entry(network(address)).or_insert(now);
        *until = now.max(*until) + FAILURE_COST;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_failures_block_a_network_for_a_while_whatever_other_addresses_do() {
        let (mut throttle, now, ip) =
            (Throttle::default(), engine::io::now(), |text: &str| text.parse().unwrap());
        for host in 0..10 {
            assert_eq!(throttle.delay(ip("2001:db8::ffff"), now), Duration::ZERO);
            throttle.fail(ip(&format!("2001:db8::{host}")), now);
        }
        (0..3 * ADDRESSES_MAX as u32).for_each(|other| throttle.fail(IpAddr::V4(other.into()), now));
        assert!(throttle.0.len() <= ADDRESSES_MAX);
        assert_eq!(throttle.delay(ip("2001:db8::ffff"), now), FAILURE_COST);
        assert_eq!(throttle.delay(ip("2001:db8:0:1::1"), now), Duration::ZERO);
        assert_eq!(throttle.delay(ip("2001:db8::ffff"), now + FAILURE_COST), Duration::ZERO);
    }
}
