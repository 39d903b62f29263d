//! Drive classes: SSDs and hard drives in one cluster. Does no I/O.
//!
//! A blob's class only changes the order in which drives are considered: the drives of that class come first. Shards
//! are still spread over all drives by the same rule as without classes. So a shard goes to the other class if that
//! lets the blob tolerate more failures, or if the drives of its own class are full or down.

use std::fmt;

use super::{Layout, LayoutDrive, Policy, is_staying};
use crate::limits::SMALL_BLOB_BYTES;
use crate::placement::group::Group;
use crate::placement::spread::LEVELS;
use crate::placement::{DriveId, Profile};

/// The kind of a drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DriveClass {
    /// A solid-state drive.
    Ssd,
    /// A hard drive.
    Hdd,
}

impl DriveClass {
    /// Both classes, in order.
    pub const ALL: [DriveClass; 2] = [DriveClass::Ssd, DriveClass::Hdd];

    /// The class of a blob for which no class was chosen.
    pub const fn default_for(is_small: bool) -> DriveClass {
        if is_small {
            DriveClass::Ssd
        } else {
            DriveClass::Hdd
        }
    }

    /// Returns the opposite class.
    pub const fn other(self) -> DriveClass {
        match self {
            DriveClass::Ssd => DriveClass::Hdd,
            DriveClass::Hdd => DriveClass::Ssd,
        }
    }

    /// The name on the command line, in `status` and in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            DriveClass::Ssd => "ssd",
            DriveClass::Hdd => "hdd",
        }
    }
}

impl fmt::Display for DriveClass {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

impl LayoutDrive {
    /// The class for which the drive is used. A drive of unknown class counts as a hard drive.
    pub fn effective_class(&self) -> DriveClass {
        self.class.unwrap_or(DriveClass::Hdd)
    }
}

/// The layout that places the blobs of one class.
#[derive(Clone, Debug)]
pub(super) struct ClassView {
    /// The same drives, with those of the class first.
    layout: Layout,
    /// Whether the drives of the class alone can hold large blobs. If they cannot, large blobs ignore classes, because
    /// the few drives of the class would otherwise get a shard of every blob.
    holds_large_blobs: bool,
}

impl Layout {
    /// Whether the drives that are not draining include both an SSD and a hard drive.
    pub fn has_both_classes(&self) -> bool {
        DriveClass::ALL.into_iter().all(|class| {
            let mut staying = self.drives.iter().filter(|drive| is_staying(drive));
            staying.any(|drive| drive.class == Some(class))
        })
    }

    /// Whether classes decide where blobs go. They do not if a host has nodes in several zones, because the order of
    /// the drives could then cost fault tolerance.
    pub fn uses_classes(&self) -> bool {
        self.policy.uses_classes && self.is_nested && self.has_both_classes()
    }

    /// The layout that places a new blob. `size` is its length in bytes, if that is known; `class` is `None` if the
    /// size decides.
    pub fn for_blob(&self, class: Option<DriveClass>, size: Option<u64>) -> &Layout {
        let is_small = size.is_some_and(|size| size <= SMALL_BLOB_BYTES as u64);
        self.for_class(class.unwrap_or(DriveClass::default_for(is_small)), is_small)
    }

    /// The layout that places the blobs of a group.
    pub fn for_group(&self, group: &Group) -> &Layout {
        self.for_class(group.class(), group.is_small)
    }

    /// The layout that places the small or the large blobs of a class. This is `self` unless [`Layout::uses_classes`].
    pub fn for_class(&self, class: DriveClass, is_small: bool) -> &Layout {
        let Some(views) = self.class_views.get_or_init(|| self.new_class_views()) else {
            return self;
        };

        let view = &views[class as usize];
        if is_small || view.holds_large_blobs {
            &view.layout
        } else {
            self
        }
    }

    /// The profile of the large blobs of a class; `None` if classes are not used, or if the class alone cannot hold
    /// large blobs.
    pub fn class_profile(&self, class: DriveClass) -> Option<Profile> {
        let layout = self.for_class(class, false);
        layout.preferred_class.map(|_| layout.profile)
    }

    /// The profile that the blobs of a group get when they are written again.
    pub fn wanted_profile(&self, group: &Group) -> Profile {
        group.variant_of(self.for_group(group).profile)
    }

    /// Whether a new blob of `size` bytes gets this profile in some class while all drives work.
    pub fn is_usual_profile(&self, profile: Profile, size: u64) -> bool {
        DriveClass::ALL.into_iter().any(|class| {
            let layout = self.for_blob(Some(class), Some(size));
            layout.profile.for_size(size) == profile
        })
    }

    /// Whether the drive at a position has the preferred class, or no class is preferred.
    pub(in crate::placement) fn is_preferred(&self, position: usize) -> bool {
        self.preferred_class
            .is_none_or(|class| self.drives[position].effective_class() == class)
    }

    /// Counts the `drives` that are in the layout, but not of the preferred class.
    pub fn count_outside_class(&self, drives: &[DriveId]) -> usize {
        let positions = drives.iter().filter_map(|id| self.position(*id));
        positions
            .filter(|position| !self.is_preferred(*position))
            .count()
    }

    /// Returns how many shards of a profile must be outside the preferred class for the sake of fault tolerance, even
    /// if all drives that are not draining work and have room.
    pub fn min_outside_class(&self, profile: Profile) -> usize {
        if self.preferred_class.is_none() {
            return 0;
        }
        let mut cache = self.min_outside_class.borrow_mut();
        *cache.entry(profile).or_insert_with(|| {
            let stays = |position: usize| is_staying(&self.drives[position]);
            let (_, thresholds) = self.search(profile, stays);

            let mut candidates: Vec<usize> =
                (0..self.drives.len()).filter(|at| stays(*at)).collect();
            candidates.sort_by_key(|position| !self.is_preferred(*position));
            let spread = self.spread(profile, thresholds);
            let chosen = spread.choose(candidates.iter().copied(), profile.shards());
            let inside = chosen.iter().filter(|at| self.is_preferred(**at)).count();
            profile.shards() - inside
        })
    }

    fn new_class_views(&self) -> Option<Box<[ClassView; 2]>> {
        self.uses_classes()
            .then(|| Box::new(DriveClass::ALL.map(|class| self.new_class_view(class))))
    }

    fn new_class_view(&self, class: DriveClass) -> ClassView {
        let policy = Policy {
            uses_classes: false,
            ..self.policy
        };
        let mut layout = Layout::new(self.drives.clone(), policy);
        layout.preferred_class = Some(class);

        let profile = layout.widest_profile_within_class();
        layout.profile = profile.unwrap_or(self.profile);
        ClassView {
            layout,
            holds_large_blobs: profile.is_some(),
        }
    }

    /// Returns the profile with the most data shards that has the same parity as the cluster's profile, fits on the
    /// preferred class, and tolerates every failure that the cluster's profile tolerates.
    fn widest_profile_within_class(&self) -> Option<Profile> {
        let needed = self.best_tolerance(self.profile);
        let mut narrowed = (1..=self.profile.k)
            .rev()
            .map(|k| Profile { k, ..self.profile });
        narrowed.find(|profile| {
            let tolerated = self.best_tolerance(*profile);
            self.min_outside_class(*profile) == 0
                && (0..LEVELS).all(|level| tolerated[level] >= needed[level])
        })
    }
}
