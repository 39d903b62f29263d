//! Chooses the drives for the mirrors. This module does no I/O.
//!
//! The metadata on the drives alone must survive as many failures as the objects do, so a profile with m parity shards
//! needs m+1 mirrors. The data directory counts as one of those only if it is also a drive. Each class of drives gets
//! at least one mirror.

use engine::io::Instant;
use engine::placement::layout::DriveClass;

/// The inputs that determine how many mirrors a node needs.
#[derive(Clone, Debug, Default)]
pub struct Demand {
    /// The number of parity shards in the profile.
    pub parity: usize,
    /// The number of drives besides the data directory, working or not.
    pub drives: usize,
    /// Whether the data directory holds shards, and is not being drained.
    pub is_data_dir_a_drive: bool,
    /// The classes of the drives that hold shards. If the data directory is a drive, its class is left out.
    pub classes: Vec<DriveClass>,
}

impl Demand {
    /// The number of mirrors that the only voter's commits wait for.
    pub fn synchronous(&self) -> usize {
        self.parity.max(1).min(self.drives)
    }

    /// The number of mirrors that the profile needs. Giving each class a mirror may require more.
    fn total(&self) -> usize {
        let on_drives = self.parity + 1 - usize::from(self.is_data_dir_a_drive);
        on_drives.clamp(self.synchronous(), self.drives)
    }
}

/// A drive that can hold a mirror.
#[derive(Clone, Debug, Default)]
pub struct Candidate {
    pub number: u16,
    pub class: Option<DriveClass>,
    /// The numbers of the drives that share a disk with this one.
    pub shares_disk_with: Vec<u16>,
    pub shares_system_disk: bool,
    /// Whether the drive is under the data directory's parent directory. The volumes of a container may share a disk
    /// and still be lost one at a time, whereas sibling directories are lost together.
    pub is_beside_data_dir: bool,
    /// Whether a new mirror would take space that is kept for repair.
    pub takes_room_of_repair: bool,
    pub is_leaving: bool,
    /// Whether the drive is slow, unstable or corrupting.
    pub is_sick: bool,
    pub has_running_mirror: bool,
    /// Whether the manifest lists a mirror on the drive.
    pub is_listed: bool,
    /// Whether the manifest lists that mirror as current, and not as trailing.
    pub is_listed_as_current: bool,
    pub failed_at: Option<Instant>,
}

impl Candidate {
    /// Returns a sort key that is lower for a better drive, given the drives that are already `chosen`. In order of
    /// importance, a better drive:
    /// 1. fails independently of the data directory and the chosen drives,
    /// 2. has room, is not being drained, and is healthy,
    /// 3. is not a hard drive,
    /// 4. already has a mirror, and
    /// 5. has not failed as a mirror, or failed longer ago.
    fn rank(&self, chosen: &[Candidate]) -> impl Ord + use<> {
        let shares_with = |other: &Candidate| self.shares_disk_with.contains(&other.number);
        let shares_a_disk = self.shares_system_disk || chosen.iter().any(shares_with);
        (
            shares_a_disk,
            shares_a_disk && self.is_beside_data_dir,
            self.takes_room_of_repair,
            self.is_leaving,
            self.is_sick,
            self.class == Some(DriveClass::Hdd),
            !self.has_running_mirror,
            !self.is_listed,
            !self.is_listed_as_current,
            self.failed_at,
            self.number,
        )
    }
}

/// The drives that should hold the mirrors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// The drives' numbers. Commits wait for the first `synchronous` of them that keep up.
    pub drives: Vec<u16>,
    pub synchronous: usize,
    /// The number of mirrors that the node should have. It exceeds the length of `drives` if there are too few
    /// candidates.
    pub wanted: usize,
}

/// Chooses the best of the candidates.
pub fn select(demand: &Demand, mut candidates: Vec<Candidate>) -> Selection {
    let mut chosen = Vec::new();

    // Choose the synchronous mirrors regardless of the classes, so that no commit waits for a hard drive while there
    // is an SSD.
    for _ in 0..demand.synchronous() {
        take_best(&mut candidates, &mut chosen, |_| true);
    }

    // Give each class a mirror, unless it has one already.
    let mut unserved_classes = 0;
    for class in &demand.classes {
        let is_of_class = |drive: &Candidate| drive.class == Some(*class) && !drive.is_leaving;
        if !chosen.iter().any(is_of_class) && !take_best(&mut candidates, &mut chosen, is_of_class)
        {
            unserved_classes += 1;
        }
    }

    // Fill up to the number that the profile needs.
    for _ in chosen.len()..demand.total() {
        take_best(&mut candidates, &mut chosen, |_| true);
    }

    Selection {
        drives: chosen.iter().map(|drive| drive.number).collect(),
        synchronous: demand.synchronous(),
        wanted: demand.total().max(chosen.len() + unserved_classes),
    }
}

/// Moves the best eligible candidate to `chosen`. Returns false if no candidate is eligible.
fn take_best(
    candidates: &mut Vec<Candidate>,
    chosen: &mut Vec<Candidate>,
    is_eligible: impl Fn(&Candidate) -> bool,
) -> bool {
    let eligible = (0..candidates.len()).filter(|index| is_eligible(&candidates[*index]));
    let Some(best) = eligible.min_by_key(|index| candidates[*index].rank(chosen)) else {
        return false;
    };

    chosen.push(candidates.swap_remove(best));
    true
}

#[cfg(test)]
mod tests {
    use DriveClass::{Hdd, Ssd};

    use super::*;

    fn candidates(classes: &[DriveClass]) -> Vec<Candidate> {
        let numbered = (1..).zip(classes);
        numbered
            .map(|(number, class)| Candidate {
                number,
                class: Some(*class),
                ..Candidate::default()
            })
            .collect()
    }

    fn demand(parity: usize, drives: usize) -> Demand {
        Demand {
            parity,
            drives,
            ..Demand::default()
        }
    }

    #[test]
    fn the_drives_get_one_more_mirror_than_the_profile_has_parity_shards() {
        let counts = |demand: Demand| {
            let selection = select(&demand, candidates(&vec![Ssd; demand.drives]));
            (selection.synchronous, selection.drives.len())
        };
        let with_data_dir = Demand {
            is_data_dir_a_drive: true,
            ..demand(2, 5)
        };

        assert_eq!(counts(demand(0, 0)), (0, 0));
        assert_eq!(counts(demand(0, 1)), (1, 1));
        assert_eq!(counts(demand(1, 2)), (1, 2));
        assert_eq!(counts(demand(2, 6)), (2, 3));
        assert_eq!(counts(with_data_dir), (2, 2));
    }

    #[test]
    fn each_class_gets_a_mirror_but_commits_wait_only_for_ssds() {
        let demand = Demand {
            classes: vec![Ssd, Hdd],
            ..demand(1, 5)
        };

        let selection = select(&demand, candidates(&[Hdd, Hdd, Ssd, Ssd, Ssd]));
        assert_eq!(selection.drives, [3, 1]);
        assert_eq!(selection.wanted, 2);

        let with_full_hard_drives = select(&demand, candidates(&[Ssd, Ssd, Ssd]));
        assert_eq!(with_full_hard_drives.drives, [1, 2]);
        assert_eq!(with_full_hard_drives.wanted, 3);
    }

    #[test]
    fn mirrors_avoid_each_other_and_the_system_disk() {
        let mut candidates = candidates(&[Ssd; 4]);
        candidates[0].shares_system_disk = true;
        candidates[1].shares_disk_with = vec![3];
        candidates[2].shares_disk_with = vec![2];

        assert_eq!(select(&demand(1, 4), candidates).drives, [2, 4]);
    }
}
