//! Chooses the nodes for the shards of a new blob. Does no I/O.
//!
//! The nodes of a partition are ordered by weighted rendezvous hashing (Thaler and Ravishankar 1998; with weights:
//! Schindelhauer and Schomaker 2005): each node has a pseudo-random distance from the partition, and a node of twice
//! the weight is nearest twice as often. So a node that joins takes its share from all others, and nothing else
//! changes. Only integer arithmetic is used, so every node computes the same order.
//!
//! Shards are spread over zones first, then over hosts. Each blob's record lists its nodes, so a change of layout moves
//! no data.

use std::cmp::Ordering;

use smallvec::SmallVec;

use crate::ids::mix64;
use crate::placement::Partition;

/// A node that can hold shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayoutNode {
    /// Its number in the cluster.
    pub number: u16,
    /// Its share of the shards, relative to that of others: its capacity in bytes.
    pub weight: u64,
    /// The node's zone, the widest failure domain.
    pub zone: String,
    /// The node's machine, a failure domain within the zone.
    pub host: String,
    /// A draining node gets shards only if no other node can take them.
    pub draining: bool,
}

/// The nodes that new shards go to.
#[derive(Clone, Debug, Default)]
pub struct Layout(Vec<LayoutNode>);

/// The numbers of some nodes.
pub type Nodes = SmallVec<[u16; 8]>;

impl Layout {
    /// Creates a layout of these nodes.
    pub fn new(nodes: Vec<LayoutNode>) -> Layout {
        Layout(nodes)
    }

    /// How many nodes there are.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the layout has no nodes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the numbers of the nodes.
    pub fn numbers(&self) -> impl Iterator<Item = u16> {
        self.0.iter().map(|node| node.number)
    }

    /// Chooses `shards` of the `reachable` nodes for a blob in this partition, in shard order; all of them if there are
    /// fewer.
    pub fn choose(&self, partition: Partition, shards: usize, reachable: impl Fn(u16) -> bool) -> Nodes {
        let reachable = self.0.iter().filter(|node| reachable(node.number));
        let mut left: SmallVec<[_; 16]> =
            reachable.map(|node| (distance(partition, node.number), node)).collect();
        left.sort_unstable_by(nearer);
        let mut chosen: SmallVec<[&LayoutNode; 8]> = SmallVec::new();
        while chosen.len() < shards {
            let crowding = |node: &LayoutNode| {
                let in_zone = chosen.iter().filter(|other| other.zone == node.zone);
                let on_host = in_zone.clone().filter(|other| other.host == node.host).count();
                (node.draining, in_zone.count(), on_host)
            };
            let best = left.iter().enumerate().min_by_key(|(_, (_, node))| crowding(node));
            let Some(at) = best.map(|(at, _)| at) else { break };
            chosen.push(left.remove(at).1);
        }
        chosen.iter().map(|node| node.number).collect()
    }
}

/// Orders two nodes by distance divided by weight, then by number.
fn nearer(a: &(u64, &LayoutNode), b: &(u64, &LayoutNode)) -> Ordering {
    let ((a_distance, a), (b_distance, b)) = (a, b);
    let a_scaled = u128::from(*a_distance) * u128::from(b.weight);
    let b_scaled = u128::from(*b_distance) * u128::from(a.weight);
    a_scaled.cmp(&b_scaled).then(a.number.cmp(&b.number))
}

/// Fractional bits of a fixed-point distance.
const FRACTION_BITS: u32 = 32;

/// The distance of a node from a partition: -log2 of a hash between 0 and 1, and so exponentially distributed.
fn distance(partition: Partition, node: u16) -> u64 {
    let hash = mix64(mix64(u64::from(node)) ^ u64::from(partition)) | 1;
    let whole = hash.leading_zeros();
    // In [1, 2), with 63 fractional bits. Squaring doubles the logarithm, whose next bit is 1 if the square reaches 2.
    let mut mantissa = hash << whole;
    let mut logarithm = 0;
    for _ in 0..FRACTION_BITS {
        let square = u128::from(mantissa) * u128::from(mantissa);
        let carry = (square >> 127) as u32;
        mantissa = (square >> (63 + carry)) as u64;
        logarithm = logarithm << 1 | u64::from(carry);
    }
    (u64::from(whole + 1) << FRACTION_BITS) - logarithm
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::placement::PARTITIONS;

    fn node(number: u16, weight: u64, zone: &str, host: &str) -> LayoutNode {
        LayoutNode { number, weight, zone: zone.to_owned(), host: host.to_owned(), draining: false }
    }

    /// Nodes of equal weight, each a machine in one zone.
    fn equal(numbers: std::ops::RangeInclusive<u16>) -> Vec<LayoutNode> {
        numbers.map(|number| node(number, 1 << 40, "a", &format!("h{number}"))).collect()
    }

    fn choose(nodes: Vec<LayoutNode>, partition: Partition, shards: usize) -> Nodes {
        Layout::new(nodes).choose(partition, shards, |_| true)
    }

    #[test]
    fn the_distance_is_a_logarithm() {
        for (partition, number) in [(0, 1), (17, 2), (4095, 9)] {
            let hash = mix64(mix64(u64::from(number)) ^ u64::from(partition)) | 1;
            let exact = 64.0 - (hash as f64).log2();
            let found = distance(partition, number) as f64 / f64::from(1 << 16) / f64::from(1 << 16);
            assert!((found - exact).abs() < 1e-6, "{found} for {exact}");
        }
    }

    #[test]
    fn shards_follow_the_weights() {
        let nodes = vec![node(1, 100, "a", "x"), node(2, 200, "a", "x"), node(3, 300, "a", "x")];
        let mut first = [0; 4];
        for partition in 0..PARTITIONS {
            first[usize::from(choose(nodes.clone(), partition, 1)[0])] += 1;
        }
        for (count, share) in first[1..].iter().zip([1, 2, 3]) {
            let expected = i32::from(PARTITIONS) * share / 6;
            assert!((count - expected).abs() < expected / 10, "{count} for {expected}");
        }
    }

    #[test]
    fn a_joining_node_displaces_at_most_one_other() {
        for partition in 0..500 {
            let (before, after) = (choose(equal(1..=6), partition, 4), choose(equal(1..=7), partition, 4));
            let kept = before.iter().filter(|node| after.contains(node)).count();
            assert_eq!(kept, if after.contains(&7) { 3 } else { 4 }, "{before:?} and {after:?}");
        }
    }

    #[test]
    fn an_unreachable_node_is_skipped() {
        for partition in 0..500 {
            let layout = Layout::new(equal(1..=6));
            let all = layout.choose(partition, 5, |_| true);
            let others = layout.choose(partition, 4, |node| node != all[1]);
            assert_eq!(others[..], [&all[..1], &all[2..]].concat()[..]);
            assert_eq!(layout.choose(partition, 5, |node| node < 3).len(), 2);
        }
    }

    proptest! {
        #[test]
        fn shards_are_spread_over_zones_then_hosts_and_draining_nodes_come_last(
            places in prop::collection::vec((0..3u8, 0..3u8, any::<bool>(), 1..u64::MAX), 1..12),
            partition in 0..PARTITIONS,
            shards in 1..8usize,
        ) {
            let nodes: Vec<LayoutNode> = (1..).zip(&places).map(|(number, (zone, host, draining, weight))| {
                let node = node(number, *weight, &zone.to_string(), &host.to_string());
                LayoutNode { draining: *draining, ..node }
            }).collect();
            let chosen = choose(nodes.clone(), partition, shards);
            prop_assert_eq!(chosen.len(), shards.min(nodes.len()));
            let by_number = |number: u16| &nodes[usize::from(number) - 1];
            for (at, number) in chosen.iter().enumerate() {
                prop_assert!(!chosen[..at].contains(number), "two shards on node {number}");
                let earlier: Vec<&LayoutNode> = chosen[..at].iter().map(|number| by_number(*number)).collect();
                let crowding = |node: &LayoutNode| {
                    let zone = earlier.iter().filter(|other| other.zone == node.zone).count();
                    let host =
                        earlier.iter().filter(|other| (&other.zone, &other.host) == (&node.zone, &node.host));
                    (node.draining, zone, host.count())
                };
                let free = nodes.iter().filter(|node| !chosen[..at].contains(&node.number));
                prop_assert_eq!(Some(crowding(by_number(*number))), free.map(crowding).min());
            }
        }
    }
}
