//! Finds the drives that share a disk, and so would fail together.

use std::collections::BTreeMap;

use super::{Drive, Drives, Volume};

impl Drives {
    /// Returns a sentence for each disk that several drives share.
    pub fn notes(&self) -> Vec<String> {
        let mut sharing: BTreeMap<u32, Vec<String>> = BTreeMap::new();
        for drive in self.all.iter().filter(|drive| !drive.is_retired) {
            let group = self.disk_group_of(drive);
            if group != 0 {
                sharing
                    .entry(group)
                    .or_default()
                    .push(drive.number.to_string());
            }
        }

        sharing
            .into_values()
            .filter(|numbers| numbers.len() > 1)
            .map(|numbers| {
                format!(
                    "the drives {} share a disk, so they would fail together",
                    numbers.join(", ")
                )
            })
            .collect()
    }

    /// Returns a group number that is the same for all drives on one disk; 0 for a drive that does not share its disk.
    pub fn disk_group_of(&self, drive: &Drive) -> u32 {
        let group = self.disk_sharers(drive);
        match group.keys().next() {
            Some(lowest) if group.len() > 1 => u32::from(*lowest) + 1,
            _ => 0,
        }
    }

    /// Returns the capacity in bytes to store in a drive's record; 0 if the drive is missing.
    ///
    /// The metadata divides this capacity by the number of drives on the disk, as if they all shared their space. That
    /// is true only of drives on the same file system. The size of a drive on a separate partition is therefore
    /// multiplied here, so that the division gives the right result.
    pub fn recorded_capacity(&self, drive: &Drive) -> u64 {
        let (Ok(size), Some(volume)) = (&drive.size, &drive.volume) else {
            return 0;
        };

        let group = self.disk_sharers(drive);
        let space_sharers = group
            .values()
            .filter(|other| other.device == volume.device)
            .count();
        let capacity = u128::from(*size) * group.len() as u128 / space_sharers.max(1) as u128;
        u64::try_from(capacity).unwrap_or(u64::MAX)
    }

    /// Returns the volumes of a drive and of all drives that share a disk with it, directly or through a third drive.
    /// The keys are drive numbers.
    fn disk_sharers<'a>(&'a self, drive: &'a Drive) -> BTreeMap<u16, &'a Volume> {
        let mut group = BTreeMap::new();
        let mut unvisited = Vec::from_iter(&drive.volume);
        while let Some(visited) = unvisited.pop() {
            for other in &self.all {
                if let Some(volume) = &other.volume
                    && !group.contains_key(&other.number)
                    && volume.shares_disk_with(visited)
                {
                    group.insert(other.number, volume);
                    unvisited.push(volume);
                }
            }
        }
        group
    }
}
