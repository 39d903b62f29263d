use proptest::prelude::*;

use super::*;
use crate::placement::PARTITIONS;
use crate::placement::generate::{
    domain, drive, layout, layouts, layouts_of, nodes, pinned, profile, profiles, spread, with_role,
};

fn choose(layout: &Layout, partition: Partition, profile: Profile) -> DriveIds {
    layout.choose(partition, profile, |_| true)
}

/// Returns by how many percent the fullest or emptiest drive misses the share of its weight.
fn imbalance(drives: Vec<LayoutDrive>, profile: Profile) -> f64 {
    let layout = layout(drives);
    let mut shards = vec![0.0; layout.drives().len()];
    for drive in (0..PARTITIONS).flat_map(|partition| choose(&layout, partition, profile)) {
        shards[layout.position(drive).expect("chosen from the layout")] += 1.0;
    }
    let total: f64 = layout
        .drives()
        .iter()
        .map(|drive| drive.weight as f64)
        .sum();
    let share = |drive: &LayoutDrive| shards.iter().sum::<f64>() * drive.weight as f64 / total;
    let misses = layout
        .drives()
        .iter()
        .zip(&shards)
        .map(|(drive, count)| (count / share(drive) - 1.0).abs());
    100.0 * misses.fold(0.0, f64::max)
}

fn weighted(mut drives: Vec<LayoutDrive>, weights: &[u64]) -> Vec<LayoutDrive> {
    drives
        .iter_mut()
        .zip(weights.iter().cycle())
        .for_each(|(drive, weight)| drive.weight = weight << 40);
    drives
}

/// Puts each node into the zone that its letter names.
fn zoned(mut drives: Vec<LayoutDrive>, zones: &str) -> Vec<LayoutDrive> {
    for drive in &mut drives {
        drive.zone = zones[usize::from(drive.id.node()) - 1..][..1].to_owned();
    }
    drives
}

#[test]
fn shards_follow_the_weights() {
    let cases = [
        (
            "three unequal nodes",
            weighted(nodes(&[1; 3]), &[1, 2, 3]),
            profile(1, 0),
        ),
        ("seven equal nodes", nodes(&[1; 7]), profile(4, 2)),
        ("eight equal drives", nodes(&[8]), profile(4, 2)),
        (
            "unequal drives in equal nodes",
            weighted(nodes(&[2; 3]), &[1, 2]),
            profile(2, 1),
        ),
        ("six nodes with four drives", nodes(&[4; 6]), profile(4, 2)),
        (
            "twelve unequal nodes",
            weighted(nodes(&[1; 12]), &[1, 2]),
            profile(4, 2),
        ),
        (
            "twelve unequal drives",
            weighted(nodes(&[12]), &[1, 2]),
            profile(4, 2),
        ),
        (
            "four unequal nodes",
            weighted(nodes(&[1; 4]), &[2, 3]),
            profile(2, 1),
        ),
        (
            "thirty unequal nodes",
            weighted(nodes(&[1; 30]), &[2, 3]),
            profile(4, 2),
        ),
        (
            "two copies on four unequal nodes",
            weighted(nodes(&[1; 4]), &[2, 2, 2, 3]),
            profile(1, 1),
        ),
        (
            "three copies on seven unequal nodes",
            weighted(nodes(&[1; 7]), &[1, 2]),
            profile(1, 2),
        ),
        (
            "three copies on twelve unequal drives",
            weighted(nodes(&[12]), &[1, 3]),
            profile(1, 2),
        ),
        (
            "two shards on each of four unequal nodes",
            nodes(&[4, 4, 4, 5]),
            profile(4, 2),
        ),
        (
            "the same with two drives each",
            weighted(nodes(&[2; 4]), &[3, 3, 3, 3, 3, 3, 4, 4]),
            profile(4, 2),
        ),
        (
            "unequal drives in three nodes",
            weighted(nodes(&[4; 3]), &[1, 2]),
            profile(4, 2),
        ),
        (
            "one zone label",
            zoned(nodes(&[2; 9]), "aaaaaaaab"),
            profile(4, 2),
        ),
    ];
    let misses = cases.map(|(name, drives, profile)| (name, imbalance(drives, profile)));
    assert!(
        misses.iter().all(|(_, percent)| *percent < 10.0),
        "{misses:?}"
    );
    // A shard of every blob would be 117 % too much for the small zone.
    let percent = imbalance(zoned(nodes(&[1; 13]), "aaaabbbbccccd"), profile(4, 2));
    assert!(percent < 15.0, "{percent}");
}

#[test]
fn a_joining_node_displaces_at_most_one_other() {
    let [six, seven] = [6, 7].map(|count| layout(nodes(&vec![1; count])));
    for partition in 0..500 {
        let [before, after] = [&six, &seven].map(|layout| choose(layout, partition, profile(3, 1)));
        let kept = before.iter().filter(|drive| after.contains(drive)).count();
        assert_eq!(
            kept,
            if after.contains(&DriveId(7)) { 3 } else { 4 },
            "{before:?} and {after:?}"
        );
    }
}

#[test]
fn an_unusable_drive_is_skipped() {
    let layout = layout(nodes(&[1; 6]));
    for partition in 0..500 {
        let all = choose(&layout, partition, profile(3, 2));
        let others = layout.choose(partition, profile(3, 1), |at| {
            layout.drives()[at].id != all[1]
        });
        assert_eq!(others[..], [&all[..1], &all[2..]].concat()[..]);
        assert_eq!(
            layout.choose(partition, profile(3, 2), |at| at < 2).len(),
            2
        );
    }
}

#[test]
fn the_profile_follows_the_nodes_that_stay_or_the_drives_of_a_single_node() {
    let of = |drives| layout(drives).profile();
    assert_eq!(of(Vec::new()), profile(1, 0));
    assert_eq!(
        [1, 2, 4, 5, 24].map(|drives| of(nodes(&[drives]))),
        [1, 2, 4, 5, 6].map(Profile::for_nodes)
    );
    assert_eq!(of(nodes(&[24, 1])), profile(1, 1));
    assert_eq!(of(with_role(nodes(&[1; 6]), 2, Role::Out)), profile(4, 2));
    assert_eq!(
        of(with_role(nodes(&[1; 6]), 2, Role::Draining)),
        profile(3, 2)
    );
    assert_eq!(
        of(with_role(nodes(&[4, 1]), 2, Role::Draining)),
        profile(2, 1)
    );
}

#[test]
fn the_default_takes_two_parity_shards_if_they_cost_no_space_and_no_tolerance() {
    let table = [
        (nodes(&[2, 2]), profile(2, 2)),
        (nodes(&[2, 2, 2]), profile(4, 2)),
        (nodes(&[12, 12, 12]), profile(4, 2)),
        (nodes(&[12, 12, 1]), profile(2, 1)),
        (nodes(&[2, 2, 1, 1]), profile(4, 2)),
        (zoned(nodes(&[2, 2, 2, 1]), "aabc"), profile(2, 1)),
        (nodes(&[4; 5]), profile(3, 2)),
    ];
    for (row, (drives, expected)) in table.into_iter().enumerate() {
        assert_eq!(layout(drives).profile(), expected, "row {row}");
    }
    assert_eq!(layout(nodes(&[2; 3])).required_parity(), 1);
    assert_eq!(pinned(nodes(&[2; 3]), profile(4, 2)).required_parity(), 2);
}

#[test]
fn growth_keeps_the_earlier_profile_if_the_default_would_tolerate_less() {
    let keeps = |before, after| {
        let before = layout(before);
        layout(after).must_keep(before.profile(), &before)
    };
    assert!(keeps(nodes(&[6]), nodes(&[6, 1])), "4+2 would become 1+1");
    assert!(
        keeps(nodes(&[2, 2]), nodes(&[2, 2, 1])),
        "2+2 would become 2+1"
    );
    assert!(
        keeps(
            zoned(nodes(&[1; 4]), "abca"),
            zoned(nodes(&[1; 5]), "abcaa")
        ),
        "3+2 tolerates no zone"
    );
    assert!(!keeps(
        zoned(nodes(&[1; 4]), "abca"),
        zoned(nodes(&[1; 5]), "abcab")
    ));
    assert!(
        !keeps(zoned(nodes(&[1; 2]), "ab"), zoned(nodes(&[1; 3]), "abb")),
        "two zones have no quorum to keep"
    );
    for count in 1..9 {
        for drives in [1, 2, 8] {
            assert!(
                !keeps(nodes(&vec![drives; count]), nodes(&vec![drives; count + 1])),
                "{count} of {drives}"
            );
        }
    }
    let kept = Policy {
        kept: Some(profile(4, 2)),
        ..Policy::default()
    };
    assert_eq!(
        Layout::new(nodes(&[6, 1, 1]), kept).profile(),
        profile(2, 2)
    );
}

/// Regression: a pinned 8+4 became 2+1 as soon as one drive was gone.
#[test]
fn a_profile_that_does_not_fit_keeps_its_parity() {
    assert_eq!(
        pinned(nodes(&[4, 4, 3]), profile(8, 4)).profile(),
        profile(7, 4)
    );
    let full = pinned(nodes(&[4; 3]), profile(8, 4));
    let placed = |working: [u16; 3]| {
        let works = |id: DriveId| id.number() < working[usize::from(id.node()) - 1];
        full.place(7, full.profile(), works)
            .map(|(profile, _)| profile)
    };
    assert_eq!(placed([4, 4, 3]), Some(profile(7, 4)));
    assert_eq!(placed([4, 4, 0]), Some(profile(4, 4)));
    assert_eq!(placed([4, 1, 0]), Some(profile(1, 4)));
    assert_eq!(placed([2, 1, 1]), Some(profile(1, 3)));
    assert_eq!(placed([4, 0, 0]), None);
}

/// Regression: a node with two drives acknowledged single copies while one was full.
#[test]
fn a_write_has_no_parity_only_if_the_profile_has_none() {
    let on_first = |layout: Layout| layout.place(7, layout.profile(), |id| id.number() == 0);
    assert_eq!(on_first(layout(nodes(&[2]))), None);
    assert!(on_first(pinned(nodes(&[2]), profile(1, 0))).is_some());
}

/// Regression: spreading over two zones, of which neither may fail, put two shards on one node.
#[test]
fn one_zone_label_costs_no_tolerance() {
    let layout = layout(zoned(nodes(&[2; 5]), "aaaab"));
    for partition in 0..100 {
        let [.., per_node] = spread(&layout, &choose(&layout, partition, layout.profile()));
        assert_eq!(per_node, [1; 5]);
    }
}

#[test]
fn the_legacy_profile_is_neither_widened_nor_narrowed() {
    let chosen = |pinned| {
        let policy = Policy {
            pinned,
            is_legacy: true,
            ..Policy::default()
        };
        Layout::new(nodes(&[2; 3]), policy).profile()
    };
    assert_eq!(chosen(None), profile(2, 1));
    assert_eq!(chosen(Some(profile(4, 2))), profile(4, 2));
    assert_eq!(chosen(Some(profile(5, 2))), profile(2, 1));
}

#[test]
fn a_pinned_profile_applies_only_if_it_fits_and_survives_the_loss_of_a_node() {
    let applies = |counts: &[u16], k, m| {
        let layout = pinned(nodes(counts), profile(k, m));
        assert!(!layout.allows(profile(k, m)) || layout.profile() == profile(k, m));
        layout.allows(profile(k, m))
    };
    assert!(
        applies(&[2, 2, 2], 4, 2)
            && applies(&[12], 8, 4)
            && applies(&[4], 1, 0)
            && applies(&[8; 3], 16, 8)
    );
    assert!(!applies(&[4, 1, 1], 4, 2) && !applies(&[9, 9], 4, 2) && !applies(&[11], 8, 4));
    assert!(
        !applies(&[1, 1], 1, 0)
            && !applies(&[4], 2, 0)
            && !applies(&[30], 17, 1)
            && !applies(&[4], 0, 1)
    );
}

#[test]
fn a_write_is_narrowed_before_it_uses_a_draining_drive_and_never_lands_on_one_node_of_several() {
    let place = |drives, down: &[u16]| {
        let layout = layout(drives);
        let placed = layout.place(7, layout.profile(), |drive| !down.contains(&drive.node()));
        placed.map(|(profile, drives)| (profile, drives.iter().any(|drive| drive.node() == 1)))
    };
    let draining = |count| with_role(nodes(&vec![1; count]), 1, Role::Draining);
    assert_eq!(place(nodes(&[1; 6]), &[1]), Some((profile(3, 2), false)));
    assert_eq!(place(draining(4), &[2]), Some((profile(1, 1), false)));
    assert_eq!(place(draining(3), &[2]), Some((profile(1, 1), true)));
    assert_eq!(place(nodes(&[4, 4, 4]), &[2, 3]), None);
    assert_eq!(place(nodes(&[4]), &[1]), None);
}

/// Regression: three nodes on one machine tolerated the loss of a host, because their zones differed.
#[test]
fn hosts_of_the_same_name_are_one_machine_in_every_zone() {
    let on_host = |node, zone| LayoutDrive {
        host: "same".to_owned(),
        ..drive(node, 0, zone)
    };
    let layout = layout(vec![on_host(1, "a"), on_host(2, "b"), on_host(3, "c")]);
    assert_eq!([0, 1, 2].map(|at| layout.domains(at)[HOST]), [0; 3]);
}

/// The zones, hosts, nodes and file systems that may fail, given the names of each shard's domains.
fn tolerated(shards: &[&[String; LEVELS]], parity: u8) -> [usize; LEVELS] {
    std::array::from_fn(|level| {
        let mut sizes = BTreeMap::new();
        for domains in shards {
            *sizes.entry(&domains[level]).or_insert(0) += 1;
        }
        let mut sizes: Vec<u8> = sizes.into_values().collect();
        sizes.sort_by(|a, b| b.cmp(a));
        (1..=sizes.len())
            .take_while(|count| sizes[..*count].iter().sum::<u8>() <= parity)
            .count()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1500))]

    #[test]
    fn no_other_placement_tolerates_strictly_more(
        layout in layouts_of(7, 3, Just(true)),
        partition in 0..PARTITIONS,
        profile in profiles(),
        masks: [u32; 3],
    ) {
        let is_usable = |at: usize| at < 14 && (masks[0] | masks[1] | masks[2]) >> at & 1 == 1;
        let chosen = layout.choose(partition, profile, is_usable);
        let fits = layout.fits(profile, |drive| layout.position(drive.id).is_some_and(is_usable));
        prop_assert_eq!(chosen.len() == profile.shards(), fits);
        let names = |id: DriveId| std::array::from_fn(|level| domain(&layout, id, level));
        let all: Vec<[String; LEVELS]> = layout.drives().iter().map(|drive| names(drive.id)).collect();
        let usable: Vec<usize> = (0..all.len()).filter(|at| is_usable(*at)).collect();
        let own: Vec<_> = chosen.iter().filter_map(|id| layout.position(*id)).map(|at| &all[at]).collect();
        let own = tolerated(&own, profile.m);
        for set in (0_u32..1 << usable.len()).filter(|set| set.count_ones() as usize == profile.shards()) {
            let shards = usable.iter().enumerate().filter(|(bit, _)| set >> bit & 1 == 1);
            let other = tolerated(&shards.map(|(_, at)| &all[*at]).collect::<Vec<_>>(), profile.m);
            // A placement must survive the loss of a node. Comparing wider levels first is stricter than comparing all
            // at once.
            let is_allowed = other[NODE] > 0 || !layout.has_several_nodes();
            prop_assert!(!is_allowed || other <= own, "{other:?} beats {own:?} of {chosen:?}");
        }
    }
}

fn count_file_systems(layout: &Layout, is_counted: impl Fn(&LayoutDrive) -> bool) -> usize {
    let drives = layout.drives().iter().filter(|drive| is_counted(drive));
    let file_systems: BTreeSet<String> = drives
        .map(|drive| domain(layout, drive.id, FILE_SYSTEM))
        .collect();
    file_systems.len()
}

proptest! {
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
        let placed = layout.place(partition, layout.profile(), is_writable);
        let drive_count = layout.drives().iter().filter(|drive| is_writable(drive.id)).count();
        let has_parity = layout.profile().m > 0;
        let places = if layout.has_several_nodes() {
            writable.len()
        } else if count_file_systems(&layout, is_staying) > 1 {
            count_file_systems(&layout, |drive| is_writable(drive.id))
        } else {
            drive_count
        };
        prop_assert_eq!(placed.is_some(), places > usize::from(has_parity));
        if let Some((profile, drives)) = placed {
            prop_assert!(drives.len() == profile.shards() && drives.iter().all(|drive| is_writable(*drive)));
            prop_assert!((1..drives.len()).all(|at| !drives[..at].contains(&drives[at])));
            prop_assert_eq!(profile.m > 0, has_parity);
            if layout.has_several_nodes() {
                let [.., per_node] = spread(&layout, &drives);
                prop_assert!(per_node[0] <= profile.m.into(), "{profile} on {drives:?}");
            }
        }
    }

    #[test]
    fn the_order_of_the_drives_does_not_matter(layout in layouts(), partition in 0..PARTITIONS) {
        let reversed = Layout::new(layout.drives().iter().rev().cloned().collect(), layout.policy());
        let place = |layout: &Layout| layout.place(partition, layout.profile(), |_| true);
        prop_assert_eq!(place(&layout), place(&reversed));
    }
}

/// Regression: a second directory on one of two disks raised the profile to 2+1, which tolerated the loss of only the
/// other disk.
#[test]
fn the_directories_of_a_single_node_on_one_of_its_file_systems_count_as_one_drive() {
    let mut drives = nodes(&[3]);
    drives[..2]
        .iter_mut()
        .for_each(|drive| drive.file_system = Some(1));
    let two_disks = layout(drives.clone());
    assert_eq!(two_disks.profile(), profile(1, 1));
    assert!(!two_disks.allows(profile(2, 1)));
    assert_eq!(
        two_disks.place(0, profile(1, 1), |id| id != drives[2].id),
        None,
        "both copies on one disk"
    );
    drives[2].file_system = Some(1);
    assert_eq!(layout(drives).profile(), profile(2, 1));
    let mut seven = nodes(&[7]);
    seven[..6]
        .iter_mut()
        .for_each(|drive| drive.file_system = Some(1));
    let one_disk = layout(seven[..6].to_vec());
    assert!(
        !layout(seven).must_keep(one_disk.profile(), &one_disk),
        "4+2 would become 1+2"
    );
}

#[test]
fn a_write_examines_about_as_many_of_1200_drives_as_it_has_shards() {
    let layout = layout(nodes(&[24; 50]));
    let wanted = profile(8, 4);
    for (nodes_down, examined_per_write) in [(0, 12), (1, 13), (5, 14)] {
        let examined = std::cell::Cell::new(0);
        let is_up = |drive: DriveId| drive.node() > nodes_down;
        for partition in 0..200 {
            let placed = layout.place(partition, wanted, |drive| {
                examined.update(|count| count + 1);
                is_up(drive)
            });
            assert_eq!(placed, layout.place_among_all(partition, wanted, is_up));
        }
        assert!(examined.get() <= 200 * examined_per_write, "{examined:?}");
    }
}

proptest! {
    #[test]
    fn examining_few_drives_gives_as_safe_a_placement_as_examining_all(
        layout in layouts(),
        partition in 0..PARTITIONS,
        is_writable in prop::collection::vec(prop::bool::weighted(0.85), 64),
    ) {
        let writable = |id| is_writable[layout.position(id).unwrap() % 64];
        let wanted = layout.profile();
        // The two may break ties differently, because only the second adapts its thresholds to the writable drives.
        match (layout.place(partition, wanted, writable), layout.place_among_all(partition, wanted, writable)) {
            (Some((profile, drives)), Some((best_profile, best_drives))) => {
                prop_assert_eq!(profile, best_profile);
                prop_assert!(drives.iter().copied().all(writable));
                // Where the spread is not optimal, fewer drives can give a better result than all drives do.
                let is_optimal = layout.is_nested && profile.m <= 4;
                let is_as_usual = layout
                    .usual_placement(partition, wanted)
                    .is_some_and(|(usual_profile, usual)| {
                        layout.is_as_safe((profile, &drives), (usual_profile, &usual))
                    });
                let is_as_safe_as_best = layout.is_as_safe((profile, &drives), (profile, &best_drives));
                prop_assert!(is_as_safe_as_best || (!is_optimal && is_as_usual));
            }
            (placed, best) => prop_assert_eq!(placed, best),
        }
    }
}
