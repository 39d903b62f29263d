//! The drives of a cluster's nodes: which of them work, which may lose data, and the faults that only drives have.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use engine::io::now;
use engine::io::sim::control::{self, Attachment};
use engine::io::sim::{Fault, Random};
use engine::placement::DriveId;

use super::faults::wait_out;
use super::{Cluster, Node, promises};
use crate::check::availability::DISK_RECOVERY;
use crate::check::placement;
use crate::drive::{Drive, Loss, is_segment};

/// The number of drives at which a node gets no more.
const DRIVES_MAX: usize = 4;
/// The time within which the writes end that began while only one node had drives.
const ALONE_WRITES_END: Duration = Duration::from_secs(15);

impl Node {
    /// The drives that its process uses and that no fault affects.
    pub(super) fn working_drives(&self) -> Vec<Rc<Drive>> {
        let mut drives = self.drives();
        drives.retain(|drive| {
            self.is_healthy() && drive.is_healthy() && self.missing_cause(drive).is_none()
        });
        drives
    }

    /// Draws one of its drives.
    pub(super) fn any_drive(&self, random: &mut Random) -> Rc<Drive> {
        let mut drives = self.drives();
        drives.swap_remove(random.index(drives.len()))
    }

    fn add_empty_drive(&self, random: &mut Random) {
        control::set_rates(self.add_drive(1 + random.index(2)).disk, self.usual_rates);
    }

    /// Records that one of its drives may have lost shards.
    pub(super) fn note_loss(&self, drive: &Drive, loss: Loss) {
        self.damaged.set(true);
        drive.note_loss(loss);
    }
}

impl Cluster {
    /// The working drives that have lost no more than `worst`.
    pub(super) fn working_drives(&self, worst: Loss) -> Vec<DriveId> {
        let working = self
            .nodes()
            .into_iter()
            .flat_map(|node| node.working_drives());
        working
            .filter(|drive| drive.loss.get() <= worst)
            .map(|drive| drive.id)
            .collect()
    }

    /// The drives of all nodes, working or not.
    pub(super) fn drives(&self) -> Vec<Rc<Drive>> {
        self.nodes().iter().flat_map(|node| node.drives()).collect()
    }

    /// Whether at most one node is left once the drains in progress have ended.
    pub(super) fn may_be_alone(&self) -> bool {
        let nodes = self.nodes();
        let staying = nodes.iter().filter(|node| !node.is_leaving.get()).count();
        let lost = usize::from(self.lost.get().is_some());
        staying + lost < 2
    }

    /// Whether every blob has k shards on intact drives other than those that `fail`, and nothing else rules out a
    /// loss.
    fn can_spare(&self, fail: impl Fn(&Drive) -> bool) -> bool {
        let mut others = self.drives();
        others.retain(|drive| !fail(drive) && drive.loss.get() <= Loss::Repaired);
        let others: Vec<DriveId> = others.iter().map(|drive| drive.id).collect();
        let blobs = placement::blobs(&self.rows());
        self.lost.get().is_none()
            && self.promises.get() == 0
            && blobs
                .values()
                .all(|blob| placement::shards_on(blob, &others) >= blob.k)
    }

    /// Returns the node that may lose data now: the node that already has, or else `wanted`. `None` if a blob depends
    /// on that node or soon may, or a member is lost.
    pub(super) fn expendable(&self, wanted: Rc<Node>) -> Option<Rc<Node>> {
        let node = self
            .nodes()
            .into_iter()
            .find(|node| node.damaged.get())
            .unwrap_or(wanted);
        let was_alone = self
            .was_alone
            .get()
            .is_some_and(|at| now() < at + ALONE_WRITES_END);
        let is_spare = !self.may_be_alone()
            && !was_alone
            && self.can_spare(|drive| drive.id.node() == node.number);
        (is_spare && !node.is_gone.get()).then_some(node)
    }

    /// Returns a drive that may lose data at this moment, though on a single node not later.
    pub(super) fn expendable_drive(
        &self,
        wanted: Rc<Node>,
        random: &mut Random,
    ) -> Option<(Rc<Node>, Rc<Drive>)> {
        let [node] = &self.nodes()[..] else {
            return self
                .expendable(wanted)
                .map(|node| (node.clone(), node.any_drive(random)));
        };
        let drives = node.drives();
        let drive = node.any_drive(random);
        // A write in flight has a shard elsewhere only if it found several drives.
        let has_parity = drives.len() > 1
            && drives
                .iter()
                .all(|drive| drive.stays() && drive.is_healthy());
        let is_calm = self.availability.is_steady_since(now()) && !self.is_growing.get();
        (has_parity && is_calm && self.can_spare(|other| other.id == drive.id))
            .then_some((node.clone(), drive))
    }

    /// Waits out a fault that keeps a drive from working. The other drives must serve after [`DISK_RECOVERY`].
    pub(super) async fn impair_drive(&self, drive: &Drive, duration: Duration) {
        drive.may_be_missing.set(true);
        drive.impaired.update(|count| count + 1);
        self.availability.excuse(DISK_RECOVERY);
        wait_out(duration).await;
        drive.impaired.update(|count| count - 1);
        self.availability.excuse(DISK_RECOVERY);
    }

    /// Stops a node, changes its drives, and starts it again.
    fn while_stopped(&self, node: &Node, random: &mut Random, change: impl FnOnce(&mut Random)) {
        self.stop(node, random);
        change(random);
        self.release(node);
    }
}

/// Injects one fault of a drive, and returns when it has ended.
pub async fn inject(cluster: &Cluster, node: Rc<Node>, duration: Duration, random: &mut Random) {
    match random.index(8) {
        0 | 1 => unmount(cluster, &node, duration, random).await,
        2 => add(cluster, &node, random),
        3 => {
            if let Some(node) = cluster.expendable(node) {
                lose_open_files(cluster, &node, duration, random).await;
            }
        }
        kind => {
            let Some((node, drive)) = cluster.expendable_drive(node, random) else {
                return;
            };
            match kind {
                4 | 5 if drive.stays() => replace(cluster, &node, &drive, random),
                6 => corrupt(&node, &drive, 1 + random.index(20), is_segment),
                _ => {
                    node.note_loss(&drive, Loss::Detectable);
                    cluster.while_stopped(&node, random, |random| remove_segments(&drive, random));
                }
            }
            // A node that has just started must not vouch for shards that it has yet to miss.
            if random.one_in(2) {
                cluster
                    .shared
                    .verify(promises::take_at_its_word(cluster, random).await);
            }
        }
    }
}

/// Flips bits in some files of a drive.
pub fn corrupt(node: &Node, drive: &Drive, bits: usize, files: impl Fn(&Path) -> bool) {
    node.note_loss(drive, Loss::Silent);
    for _ in 0..bits {
        control::flip_bit(drive.disk, &files);
    }
}

/// Takes a drive away for a time, from a running or a stopped node. The node takes it back by itself.
async fn unmount(cluster: &Cluster, node: &Node, duration: Duration, random: &mut Random) {
    let drive = node.any_drive(random);
    if drive.is_system() {
        return;
    }
    let attachment = [Attachment::Unmounted, Attachment::Unplugged][random.index(2)];
    if random.one_in(3) {
        cluster.while_stopped(node, random, |_| drive.detach(attachment));
    } else {
        drive.detach(attachment);
    }
    cluster.impair_drive(&drive, duration).await;
    drive.attach();
}

/// Restarts a node with one more drive. A data directory that was its only drive is often retired.
fn add(cluster: &Cluster, node: &Node, random: &mut Random) {
    let drives = node.drives();
    if drives.len() >= DRIVES_MAX {
        return;
    }
    control::record_fault(
        Fault::Drive,
        &format!("member {} gets another drive", node.number),
    );
    cluster.while_stopped(node, random, |random| {
        node.add_empty_drive(random);
        if let [only] = &drives[..]
            && random.one_in(2)
        {
            only.is_retired.set(true);
        }
    });
}

/// Restarts a node with a new drive in place of one that is dead.
fn replace(cluster: &Cluster, node: &Node, drive: &Drive, random: &mut Random) {
    control::record_fault(Fault::Drive, &format!("{} is replaced", drive.id));
    node.note_loss(drive, Loss::Detectable);
    cluster.while_stopped(node, random, |random| {
        drive.is_retired.set(true);
        drive.destroy();
        node.add_empty_drive(random);
    });
}

fn remove_segments(drive: &Drive, random: &mut Random) {
    control::record_fault(Fault::Drive, &format!("{} loses segment files", drive.id));
    control::record_fault(Fault::ReadError, "records still refer to those files");
    let kind = ["", "extent-", "log-"][random.index(3)];
    let one_in = [1, 2, 4][random.index(3)];
    let is_lost = |path: &Path| {
        is_segment(path) && path.to_string_lossy().contains(kind) && random.one_in(one_in)
    };
    control::remove_files(drive.disk, is_lost);
}

/// Removes segment files under a running node. What it writes to those that are open is lost too, until it restarts.
async fn lose_open_files(cluster: &Cluster, node: &Node, duration: Duration, random: &mut Random) {
    let drive = node.any_drive(random);
    node.note_loss(&drive, Loss::Silent);
    remove_segments(&drive, random);
    if drive.is_system() && !node.is_ready() {
        // A start fails if a file of the data directory vanishes between its listing and its opening.
        node.excuse_exit_until(now() + DISK_RECOVERY);
    }
    cluster.losing.update(|count| count + 1);
    cluster.intermittent(duration, DISK_RECOVERY).await;
    cluster.while_stopped(node, random, |_| ());
    cluster.losing.update(|count| count - 1);
}
