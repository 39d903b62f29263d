//! Checks shard placement. Each shard of a blob is on a different drive, and with several nodes the loss of any one
//! leaves k. In a healthy cluster every blob is fully redundant and spread over zones, hosts and nodes, and lies on its
//! class of drives unless that would cost tolerance. The rules are implemented again here, so that a bug in the
//! server's version cannot hide.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use engine::limits::SMALL_BLOB_BYTES;
use engine::placement::DriveId;
use engine::placement::layout::DriveClass;
use raft::state::kv::{Kv, MemoryKv};
use raft::state::read;
use raft::state::record::{BlobRecord, DriveRecord, DriveState, Member, MemberState};

use super::blobs::each_blob;

/// The non-empty blobs, by data id.
pub type Blobs = BTreeMap<[u8; 16], BlobRecord>;
/// The numbers of data and parity shards.
pub type Profile = (u32, u32);

/// The numbers of zones, hosts and nodes that may fail.
type Tolerated = [usize; 3];

/// The blobs that versions and parts refer to.
pub fn blobs(kv: &MemoryKv) -> Blobs {
    let mut blobs = Blobs::new();
    each_blob(kv, |blob| {
        if blob.size > 0 {
            blobs.insert(blob.data_id.to_bytes(), blob.clone());
        }
    })
    .expect("the rows are valid");
    blobs
}

/// The members, including removed ones.
pub fn members(kv: &MemoryKv) -> Vec<Member> {
    read::members(&kv.snapshot()).expect("the rows are valid")
}

/// The number of a blob's shards that are on these drives and not known to be damaged.
pub fn shards_on(blob: &BlobRecord, drives: &[DriveId]) -> u32 {
    blob.shards()
        .filter(|shard| !shard.is_damaged && drives.contains(&shard.drive))
        .count() as u32
}

/// The profiles that a settled blob may have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Profiles {
    /// Only that of new blobs, as after `optimize`.
    Current,
    /// Also an earlier one that has enough parity and still fits.
    AlsoEarlier,
}

/// A drive that was not removed, as the rows describe it.
#[derive(Clone, Debug)]
pub struct Site {
    pub id: DriveId,
    pub zone: String,
    pub host: String,
    pub is_out: bool,
    pub is_draining: bool,
    pub class: Option<DriveClass>,
}

impl Site {
    /// The number of failure domains, widest first, that it shares with another: zone, host and node.
    fn shared_domains(&self, other: &Site) -> usize {
        let shared = [
            self.zone == other.zone,
            self.host == other.host,
            self.id.node() == other.id.node(),
        ];
        shared
            .into_iter()
            .take_while(|is_shared| *is_shared)
            .count()
    }
}

/// The drives of a cluster, and the profile that an operator has pinned.
pub struct Topology {
    pub sites: Vec<Site>,
    pinned: Option<Profile>,
    kept: Option<Profile>,
    is_class_setting_on: bool,
    /// The results of [`Topology::best_tolerance`].
    best: RefCell<BTreeMap<(Profile, Vec<DriveId>), Tolerated>>,
}

impl Topology {
    /// Reads the topology from the rows.
    pub fn of(kv: &MemoryKv) -> Topology {
        let mut sites = Vec::new();
        for Member { number, mut record } in members(kv) {
            let state = record.state();
            if state == MemberState::Joining && record.is_replacement {
                let numbers = 0..record.expected_drives.max(1);
                record.drives.extend(numbers.map(|number| DriveRecord {
                    number,
                    ..DriveRecord::default()
                }));
            } else if !record.is_counted() {
                continue;
            }
            let present = record
                .drives
                .iter()
                .filter(|drive| drive.state() != DriveState::Removed);
            sites.extend(present.map(|drive| Site {
                id: DriveId::new(number, drive.number as u16),
                zone: record.zone.clone(),
                host: record.host.clone(),
                is_out: state == MemberState::Out || drive.state() == DriveState::Out,
                is_draining: state == MemberState::Draining
                    || drive.state() == DriveState::Draining,
                class: drive.class(),
            }));
        }
        let settings = read::settings(&kv.snapshot()).expect("the rows are valid");
        Topology {
            sites,
            kept: settings.kept_profile.map(|profile| (profile.k, profile.m)),
            is_class_setting_on: settings.uses_drive_classes,
            best: RefCell::default(),
            pinned: settings.profile.map(|profile| (profile.k, profile.m)),
        }
    }

    /// The drives that are not draining.
    pub fn staying(&self) -> Vec<DriveId> {
        self.sites
            .iter()
            .filter(|site| !site.is_draining)
            .map(|site| site.id)
            .collect()
    }

    /// Whether several nodes have drives that are not draining.
    pub fn has_several_nodes(&self) -> bool {
        node_count(&self.staying()) > 1
    }

    /// The maximum number of a blob's shards on one node.
    fn node_limit(&self, m: u32) -> usize {
        if self.has_several_nodes() {
            m.max(1) as usize
        } else {
            usize::MAX
        }
    }

    /// The number of shards that these drives can hold of a blob with `m` parity shards.
    fn room(&self, drives: &[DriveId], m: u32) -> u32 {
        let nodes = BTreeSet::from_iter(drives.iter().map(|drive| drive.node()));
        let on = |node: &u16| drives.iter().filter(|drive| drive.node() == *node).count();
        nodes
            .iter()
            .map(|node| on(node).min(self.node_limit(m)) as u32)
            .sum()
    }

    /// Whether the drives that stay can hold a profile.
    pub fn fits(&self, (k, m): Profile) -> bool {
        self.room(&self.staying(), m) >= k + m && (m > 0 || !self.has_several_nodes())
    }

    /// Whether a profile is pinned that does not fit.
    pub fn ignores_pin(&self) -> bool {
        self.pinned.is_some_and(|pinned| !self.fits(pinned))
    }

    /// The profile that follows from the number of nodes, or of a single node's drives.
    fn basic_profile(&self) -> Profile {
        let staying = self.staying();
        let steps = if self.has_several_nodes() {
            node_count(&staying)
        } else {
            staying.len()
        };
        [(1, 0), (1, 1), (2, 1), (2, 1), (3, 2), (4, 2)][steps.clamp(1, 6) - 1]
    }

    /// The profile with the most parity, and then the most data shards, that fits and has no more of either than this
    /// one.
    fn narrow(&self, (k, m): Profile) -> Option<Profile> {
        let mut narrower = (m.min(1)..=m)
            .rev()
            .flat_map(|m| (1..=k).rev().map(move |k| (k, m)));
        narrower.find(|profile| self.fits(*profile))
    }

    /// The profile of large blobs.
    pub fn profile(&self) -> Profile {
        let basic = self.basic_profile();
        if let Some(profile) = self
            .pinned
            .or(self.kept)
            .and_then(|profile| self.narrow(profile))
        {
            return profile;
        }
        let wide = (2 * basic.0, 2);
        if basic.1 != 1 || !self.has_several_nodes() || !self.fits(wide) {
            return basic;
        }
        if self.is_as_safe(wide, basic) {
            wide
        } else {
            basic
        }
    }

    /// Checks that new blobs tolerate no fewer failures of drives than they did `before`, unless an operator has agreed
    /// to that by giving up a drive, by confirming an undrain or by changing the profile. The drives of a node that is
    /// `replaced` are not given up.
    ///
    /// # Errors
    /// They do.
    pub fn check_parity_kept(
        &self,
        before: &Topology,
        replaced: Option<u16>,
    ) -> Result<(), String> {
        let staying = self.staying();
        let is_given_up =
            |drive: &DriveId| !staying.contains(drive) && Some(drive.node()) != replaced;
        // `profile auto` ends a kept profile.
        let has_changed_profile =
            self.pinned != before.pinned || (before.kept.is_some() && self.kept.is_none());
        let has_undrained = before
            .sites
            .iter()
            .any(|site| site.is_draining && staying.contains(&site.id));
        if has_changed_profile || has_undrained || before.staying().iter().any(is_given_up) {
            return Ok(());
        }
        let old = before.profile();
        let new = self.profile();
        // A second node cannot hold as many shards as a first one, but protects against the loss of a node.
        let is_second_node = self.has_several_nodes() && !before.has_several_nodes();
        let has_less_parity = new.1 < old.1 && !is_second_node;
        let has_narrowed = !self.fits(old) || (self.pinned.is_some() && new != old);
        if has_less_parity || (replaced.is_some() && has_narrowed) {
            return Err(format!(
                "the profile has fallen from {old:?} to {new:?} without consent"
            ));
        }
        Ok(())
    }

    /// The parity that every blob gets without `optimize`.
    fn required_parity(&self) -> u32 {
        let (_, m) = self.profile();
        let basic = self.basic_profile().1;
        match self.pinned {
            Some(pinned) if self.fits(pinned) => m,
            Some(_) => m.min(basic.max(1)),
            None => m.min(basic),
        }
    }

    /// Whether a profile tolerates as many failures of each kind as another.
    fn is_as_safe(&self, profile: Profile, other: Profile) -> bool {
        let staying = self.staying();
        let own = self.best_tolerance(profile, &staying);
        let other = self.best_tolerance(other, &staying);
        own.into_iter().zip(other).all(|(own, other)| own >= other)
    }

    /// Tries every distribution of a profile's shards over the nodes of these drives. Returns the best tolerance, zones
    /// first.
    fn best_tolerance(&self, (k, m): Profile, drives: &[DriveId]) -> Tolerated {
        let key = ((k, m), drives.to_vec());
        if let Some(known) = self.best.borrow().get(&key) {
            return *known;
        }
        let sites: Vec<&Site> = self
            .sites
            .iter()
            .filter(|site| drives.contains(&site.id))
            .collect();
        let mut placements: Vec<Vec<&Site>> = vec![Vec::new()];
        for node in sites.chunk_by(|one, other| one.id.node() == other.id.node()) {
            let counts = 0..=node.len().min(self.node_limit(m));
            let extend = |shards: &Vec<_>| {
                Vec::from_iter(
                    counts
                        .clone()
                        .map(|count| [shards, &node[..count]].concat()),
                )
            };
            placements = placements.iter().flat_map(extend).collect();
            placements.retain(|shards| shards.len() as u32 <= k + m);
        }
        placements.retain(|shards| shards.len() as u32 == k + m);
        let best = placements
            .iter()
            .map(|shards| tolerated(shards, m))
            .max()
            .unwrap_or_default();
        self.best.borrow_mut().insert(key, best);
        best
    }

    /// The drives of a class that stay; none unless the cluster places blobs by class.
    fn drives_of(&self, class: DriveClass) -> Vec<DriveId> {
        let staying = || self.sites.iter().filter(|site| !site.is_draining);
        let has_both = DriveClass::ALL
            .into_iter()
            .all(|class| staying().any(|site| site.class == Some(class)));
        let is_nested = self.sites.iter().all(|one| {
            let mut on_host = self.sites.iter().filter(|other| other.host == one.host);
            on_host.all(|other| other.zone == one.zone)
        });
        if !(self.is_class_setting_on && has_both && is_nested) {
            return Vec::new();
        }
        staying()
            .filter(|site| site.class.unwrap_or(DriveClass::Hdd) == class)
            .map(|site| site.id)
            .collect()
    }

    /// Whether a profile tolerates as much on these drives as on all that stay.
    fn fits_on(&self, (k, m): Profile, drives: &[DriveId]) -> bool {
        self.room(drives, m) >= k + m
            && self.best_tolerance((k, m), drives) == self.best_tolerance((k, m), &self.staying())
    }

    /// The profile of the large blobs of a class, if its drives can hold them alone.
    fn class_profile(&self, class: DriveClass) -> Option<Profile> {
        let (k, m) = self.profile();
        let drives = self.drives_of(class);
        let mut narrower = (1..=k).rev().map(|k| (k, m));
        narrower
            .find(|profile| self.fits_on(*profile, &drives) && self.is_as_safe(*profile, (k, m)))
    }

    /// The profile of a new blob of this one's size and class.
    pub fn profile_of(&self, blob: &BlobRecord) -> Profile {
        self.profile_in(class_of(blob), blob)
    }

    fn profile_in(&self, class: DriveClass, blob: &BlobRecord) -> Profile {
        let (k, m) = self.class_profile(class).unwrap_or(self.profile());
        if is_small(blob) { (1, m) } else { (k, m) }
    }

    /// Whether a blob has the profile of a new blob of its size, in either class.
    pub fn has_usual_profile(&self, blob: &BlobRecord) -> bool {
        let mut classes = DriveClass::ALL.into_iter();
        classes.any(|class| self.profile_in(class, blob) == (blob.k, blob.m))
    }

    /// Checks that a whole blob lies on its class, if the class is `live` and can hold it as safely.
    fn check_class(&self, blob: &BlobRecord, live: &[DriveId]) -> Result<(), String> {
        let class = class_of(blob);
        let drives = self.drives_of(class);
        let own = (blob.k, blob.m);
        let can_hold = match self.class_profile(class) {
            _ if is_small(blob) => self.fits_on(own, &drives),
            Some(profile) => {
                self.fits_on(own, &drives) || (profile.1 >= own.1 && self.is_as_safe(profile, own))
            }
            None => false,
        };
        let are_all_live = self.staying().iter().all(|drive| live.contains(drive));
        if can_hold && are_all_live && shards_on(blob, &drives) < blob.k + blob.m {
            return Err(format!(
                "placement: a blob is not on its {class} drives {drives:?}: {blob:?}"
            ));
        }
        Ok(())
    }

    fn holders(&self, blob: &BlobRecord) -> impl Iterator<Item = &Site> {
        self.sites
            .iter()
            .filter(|site| blob.shards().any(|shard| shard.drive == site.id))
    }

    /// Checks that a blob is as redundant and as well spread as the `live` drives allow.
    ///
    /// # Errors
    /// It is degraded or misplaced.
    pub fn check_settled(
        &self,
        blob: &BlobRecord,
        live: &[DriveId],
        profiles: Profiles,
    ) -> Result<(), String> {
        let live: Vec<DriveId> = self
            .staying()
            .into_iter()
            .filter(|drive| live.contains(drive))
            .collect();
        let own = (blob.k, blob.m);
        let (k, m) = self.profile_of(blob);
        let usual = if is_small(blob) {
            (k, m)
        } else {
            self.profile()
        };
        let is_weaker =
            || blob.m == m && self.is_as_safe(usual, own) && !self.is_as_safe(own, usual);
        let may_keep = profiles == Profiles::AlsoEarlier
            && !blob.is_provisional
            && blob.m >= self.required_parity()
            && self.fits(own)
            && !is_weaker();
        // Nothing is re-encoded while there are too few drives for the profile.
        let has_profile = own == (k, m) || may_keep || self.room(&live, m) < k + m;
        let shards = shards_on(blob, &live);
        if !has_profile || shards < (blob.k + blob.m).min(self.room(&live, blob.m)) {
            return Err(format!(
                "a blob is degraded though {live:?} are healthy at {k}+{m}: {blob:?}"
            ));
        }
        if shards < blob.k + blob.m {
            return Ok(());
        }
        let chosen: Vec<&Site> = self.holders(blob).collect();
        let on_node = |of: &Site| {
            chosen
                .iter()
                .filter(|site| site.id.node() == of.id.node())
                .count()
        };
        let is_free = |site: &&Site| live.contains(&site.id) && shards_on(blob, &[site.id]) == 0;
        let has_room = |site: &&Site| on_node(site) < self.node_limit(blob.m);
        let others: Vec<&Site> = self.sites.iter().filter(is_free).filter(has_room).collect();
        if !others.is_empty()
            && chosen
                .iter()
                .any(|site| on_node(site) > self.node_limit(blob.m))
        {
            return Err(format!(
                "placement: a blob has too many shards at one node: {blob:?}"
            ));
        }
        let found = tolerated(&chosen, blob.m);
        let best = self.best_tolerance(own, &live);
        if found < best {
            return Err(format!(
                "placement: a blob tolerates {found:?} where {best:?} is possible: {blob:?}"
            ));
        }
        self.check_class(blob, &live)
    }
}

fn is_small(blob: &BlobRecord) -> bool {
    blob.size <= SMALL_BLOB_BYTES as u64
}

fn class_of(blob: &BlobRecord) -> DriveClass {
    if is_small(blob) == blob.has_other_class {
        DriveClass::Hdd
    } else {
        DriveClass::Ssd
    }
}

/// Returns the failures that leave all but `m` of these shards.
fn tolerated(shards: &[&Site], m: u32) -> Tolerated {
    let same: [fn(&Site, &Site) -> bool; 3] = [
        |one, other| one.zone == other.zone,
        |one, other| one.host == other.host,
        |one, other| one.id.node() == other.id.node(),
    ];
    same.map(|same| {
        let mut left = shards.to_vec();
        let mut failures = 0;
        while let Some(worst) = left
            .iter()
            .copied()
            .max_by_key(|one| left.iter().filter(|other| same(one, other)).count())
        {
            left.retain(|site| !same(site, worst));
            if shards.len() - left.len() > m as usize {
                break;
            }
            failures += 1;
        }
        failures
    })
}

/// The number of nodes that these drives belong to.
pub fn node_count(drives: &[DriveId]) -> usize {
    BTreeSet::from_iter(drives.iter().map(|drive| drive.node())).len()
}

/// Whether the loss of any one node leaves k of a blob's shards on drives that `count`.
pub fn survives_one_loss(blob: &BlobRecord, counts: impl Fn(DriveId) -> bool) -> bool {
    let holders: Vec<DriveId> = blob
        .shards()
        .map(|shard| shard.drive)
        .filter(|drive| *drive != DriveId::NONE && counts(*drive))
        .collect();
    let without = |lost: &DriveId| {
        holders
            .iter()
            .filter(|drive| drive.node() != lost.node())
            .count()
    };
    !holders.is_empty() && holders.iter().all(|lost| without(lost) >= blob.k as usize)
}

/// Checks that a new blob with parity was committed with more than k shards, so that it survives the loss of a drive.
///
/// # Errors
/// It has no shard to spare.
pub fn check_write_quorum(blob: &BlobRecord) -> Result<(), String> {
    let stored = blob.shards().filter(|shard| shard.drive != DriveId::NONE);
    if blob.m > 0 && stored.count() <= blob.k as usize {
        return Err(format!("a new blob has no shard to spare: {blob:?}"));
    }
    Ok(())
}

/// Checks that no two shards of a blob share a drive.
///
/// # Errors
/// Two do.
pub fn check_distinct(blob: &BlobRecord) -> Result<(), String> {
    let drives: Vec<DriveId> = blob
        .shards()
        .map(|shard| shard.drive)
        .filter(|drive| *drive != DriveId::NONE)
        .collect();
    if BTreeSet::from_iter(&drives).len() < drives.len() {
        return Err(format!("a blob has two shards on one drive: {blob:?}"));
    }
    Ok(())
}

/// Checks that the `chosen` sites are spread evenly over zones, within each zone over hosts, and on each host over
/// nodes.
///
/// # Errors
/// Swapping a chosen site for one of the `others` would spread them better.
pub fn check_spread(chosen: &[&Site], others: &[&Site]) -> Result<(), String> {
    let near = |of: &Site, level: usize| {
        chosen
            .iter()
            .filter(|site| site.shared_domains(of) > level)
            .count()
    };
    for (one, other) in chosen
        .iter()
        .flat_map(|one| others.iter().map(move |other| (one, other)))
    {
        let level = one.shared_domains(other);
        if near(one, level) > near(other, level) + 1 {
            return Err(format!("{one:?} instead of {other:?}"));
        }
    }
    Ok(())
}
