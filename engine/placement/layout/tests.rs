use proptest::prelude::*;

use super::*;
use crate::placement::generate::{domain, drive, layouts, nodes, profile, profiles, spread, with_role};

fn choose(layout: &Layout, partition: Partition, profile: Profile) -> DriveIds {
    layout.choose(partition, profile, |_| true)
}

#[test]
fn the_distance_is_a_logarithm() {
    for (partition, drive) in [(0, 1), (17, 2), (4095, 9), (3, 0x2_0001)] {
        let hash = mix64(mix64(u64::from(drive)) ^ u64::from(partition)) | 1;
        let exact = 64.0 - (hash as f64).log2();
        let found = distance(partition, DriveId(drive)) as f64 / f64::from(1 << 16) / f64::from(1 << 16);
        assert!((found - exact).abs() < 1e-6, "{found} for {exact}");
    }
}

/// Returns by how many percent the fullest or emptiest drive misses the share of its weight.
fn imbalance(drives: Vec<LayoutDrive>, profile: Profile) -> f64 {
    let layout = Layout::new(drives, None, None);
    let mut shards = vec![0.0; layout.drives().len()];
    for drive in (0..PARTITIONS).flat_map(|partition| choose(&layout, partition, profile)) {
        shards[layout.position(drive).expect("chosen from the layout")] += 1.0;
    }
    let total: f64 = layout.drives().iter().map(|drive| drive.weight as f64).sum();
    let share = |drive: &LayoutDrive| shards.iter().sum::<f64>() * drive.weight as f64 / total;
    let misses = layout.drives().iter().zip(&shards).map(|(drive, count)| (count / share(drive) - 1.0).abs());
    100.0 * misses.fold(0.0, f64::max)
}

fn weighted(mut drives: Vec<LayoutDrive>, weights: &[u64]) -> Vec<LayoutDrive> {
    drives.iter_mut().zip(weights.iter().cycle()).for_each(|(drive, weight)| drive.weight = weight << 40);
    drives
}

#[test]
fn shards_follow_the_weights() {
    let cases = [
        ("three unequal nodes", weighted(nodes(&[1; 3]), &[1, 2, 3]), profile(1, 0)),
        ("seven equal nodes", nodes(&[1; 7]), profile(4, 2)),
        ("eight equal drives", nodes(&[8]), profile(4, 2)),
        ("unequal drives in equal nodes", weighted(nodes(&[2; 3]), &[1, 2]), profile(2, 1)),
        ("six nodes with four drives", nodes(&[4; 6]), profile(4, 2)),
        ("twelve unequal nodes", weighted(nodes(&[1; 12]), &[1, 2]), profile(4, 2)),
        ("twelve unequal drives", weighted(nodes(&[12]), &[1, 2]), profile(4, 2)),
        ("four unequal nodes", weighted(nodes(&[1; 4]), &[2, 3]), profile(2, 1)),
        ("thirty unequal nodes", weighted(nodes(&[1; 30]), &[2, 3]), profile(4, 2)),
    ];
    let misses = cases.map(|(name, drives, profile)| (name, imbalance(drives, profile)));
    assert!(misses.iter().all(|(_, percent)| *percent < 10.0), "{misses:?}");
}

#[test]
fn a_joining_node_displaces_at_most_one_other() {
    let [six, seven] = [6, 7].map(|count| Layout::new(nodes(&vec![1; count]), None, None));
    for partition in 0..500 {
        let [before, after] = [&six, &seven].map(|layout| choose(layout, partition, profile(3, 1)));
        let kept = before.iter().filter(|drive| after.contains(drive)).count();
        assert_eq!(kept, if after.contains(&DriveId(7)) { 3 } else { 4 }, "{before:?} and {after:?}");
    }
}

#[test]
fn an_unusable_drive_is_skipped() {
    let layout = Layout::new(nodes(&[1; 6]), None, None);
    for partition in 0..500 {
        let all = choose(&layout, partition, profile(3, 2));
        let others = layout.choose(partition, profile(3, 1), |at| layout.drives()[at].id != all[1]);
        assert_eq!(others[..], [&all[..1], &all[2..]].concat()[..]);
        assert_eq!(layout.choose(partition, profile(3, 2), |at| at < 2).len(), 2);
    }
}

#[test]
fn the_profile_follows_the_nodes_that_stay_or_the_drives_of_a_single_node() {
    let of = |drives| Layout::new(drives, None, None).profile();
    assert_eq!(of(Vec::new()), profile(1, 0));
    assert_eq!([1, 2, 4, 5, 24].map(|drives| of(nodes(&[drives]))), [1, 2, 4, 5, 6].map(Profile::for_nodes));
    assert_eq!(of(nodes(&[24, 1])), profile(1, 1));
    assert_eq!(of(with_role(nodes(&[1; 6]), 2, Role::Out)), profile(4, 2));
    assert_eq!(of(with_role(nodes(&[1; 6]), 2, Role::Draining)), profile(3, 2));
    assert_eq!(of(with_role(nodes(&[4, 1]), 2, Role::Draining)), profile(2, 1));
}

#[test]
fn a_pinned_profile_applies_only_if_it_fits_and_survives_the_loss_of_a_node() {
    let applies = |counts: &[u16], k, m| {
        let layout = Layout::new(nodes(counts), Some(profile(k, m)), None);
        assert_eq!(layout.allows(profile(k, m)), layout.profile() == profile(k, m));
        layout.allows(profile(k, m))
    };
    assert!(
        applies(&[2, 2, 2], 4, 2) && applies(&[12], 8, 4) && applies(&[4], 1, 0) && applies(&[8; 3], 16, 8)
    );
    assert!(!applies(&[4, 1, 1], 4, 2) && !applies(&[9, 9], 4, 2) && !applies(&[11], 8, 4));
    assert!(
        !applies(&[1, 1], 1, 0) && !applies(&[4], 2, 0) && !applies(&[30], 17, 1) && !applies(&[4], 0, 1)
    );
}

#[test]
fn a_write_is_narrowed_before_it_uses_a_draining_drive_and_never_lands_on_one_node_of_several() {
    let place = |drives, down: &[u16]| {
        let placed = Layout::new(drives, None, None).place(7, |drive| !down.contains(&drive.node()));
        placed.map(|(profile, drives)| (profile, drives.iter().any(|drive| drive.node() == 1)))
    };
    let draining = |count| with_role(nodes(&vec![1; count]), 1, Role::Draining);
    assert_eq!(place(nodes(&[1; 6]), &[1]), Some((profile(3, 2), false)));
    assert_eq!(place(draining(4), &[2]), Some((profile(1, 1), false)));
    assert_eq!(place(draining(3), &[2]), Some((profile(1, 1), true)));
    assert_eq!(place(nodes(&[4, 4, 4]), &[2, 3]), None);
    assert_eq!(place(nodes(&[4]), &[1]), None);
}

#[test]
fn hosts_of_the_same_name_in_different_zones_are_different_machines() {
    let on_host = |node, zone| LayoutDrive { host: "same".to_owned(), ..drive(node, 0, zone) };
    let layout = Layout::new(vec![on_host(1, "a"), on_host(2, "b"), on_host(3, "a")], None, None);
    let [first, second, third] = [0, 1, 2].map(|at| layout.domains(at)[1]);
    assert!(first == third && first != second);
}

proptest! {
    #[test]
    fn shards_are_spread_over_zones_then_hosts_then_nodes(
        layout in layouts(),
        partition in 0..PARTITIONS,
        profile in profiles(),
    ) {
        let chosen = choose(&layout, partition, profile);
        prop_assert_eq!(chosen.len() == profile.shards(), layout.fits(profile, |_| true));
        for (at, drive) in chosen.iter().enumerate() {
            let crowding = |drive: DriveId| [0, 1, 2, 3].map(|level| {
                let own = domain(&layout, drive, level);
                chosen[..at].iter().filter(|other| domain(&layout, **other, level) == own).count()
            });
            let has_room = |[.., node, drive]: &[usize; 4]| {
                *drive == 0 && (!layout.has_several_nodes() || *node < profile.m.max(1).into())
            };
            let least = layout.drives().iter().map(|drive| crowding(drive.id)).filter(has_room).min();
            prop_assert_eq!(Some(crowding(*drive)), least);
        }
    }

    #[test]
    fn every_write_that_is_placed_survives_the_loss_of_a_node(
        layout in layouts(),
        partition in 0..PARTITIONS,
        masks: [u64; 2],
    ) {
        let is_writable = |id| (masks[0] | masks[1]) >> layout.position(id).expect("a drive") & 1 == 1;
        let mut writable: Vec<u16> =
            layout.drives().iter().filter(|drive| is_writable(drive.id)).map(|drive| drive.id.node()).collect();
        writable.dedup();
        let placed = layout.place(partition, is_writable);
        prop_assert_eq!(placed.is_some(), writable.len() > usize::from(layout.has_several_nodes()));
        if let Some((profile, drives)) = placed {
            prop_assert!(drives.len() == profile.shards() && drives.iter().all(|drive| is_writable(*drive)));
            prop_assert!((1..drives.len()).all(|at| !drives[..at].contains(&drives[at])));
            // A small blob has its copies on the first drives.
            for profile in [profile, profile.for_small()].into_iter().filter(|_| layout.has_several_nodes()) {
                let [.., per_node] = spread(&layout, &drives[..profile.shards()]);
                prop_assert!(per_node[0] <= profile.m.into(), "{profile} on {drives:?}");
            }
        }
    }

    #[test]
    fn the_order_of_the_drives_does_not_matter(layout in layouts(), partition in 0..PARTITIONS) {
        let reversed = Layout::new(layout.drives().iter().rev().cloned().collect(), Some(layout.profile()), None);
        prop_assert_eq!(layout.place(partition, |_| true), reversed.place(partition, |_| true));
    }
}
