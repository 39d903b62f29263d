//! Double failures for the runs of [`crate::metadata`]: the node loses its store or its data directory while
//! a checkpoint is damaged or a drive is absent.

use std::path::Path;
use std::time::Duration;

use engine::io::sim::control::{self, Attachment};
use engine::io::sim::durable::DurableFiles;
use engine::io::sim::{Fault, NodeId, Random};
use engine::io::sleep;
use raft::state::kv::MemoryKv;

use crate::check::copies::{self, Listed};
use crate::check::replicas::applied_state;
use crate::machine::{Machine, WAL_DIR};
use crate::metadata::{restore, restore_without_mirror, scrub, wait_for_a_moment, wait_for_copies};

/// Every listed mirror has an entry this long after the node has applied it.
const TRAIL_MAX: Duration = Duration::from_secs(1);
/// Most of a small checkpoint's last page is padding, so one flipped bit would often miss the contents.
const FLIPPED_BITS: usize = 16;

/// Injects one disaster, and leaves the node running with intact mirrors. The node has just had all its copies.
///
/// # Errors
/// The node does not get over the disaster.
pub async fn inject(machine: &Machine, random: &mut Random) -> Result<(), String> {
    wait_for_a_moment(random).await;
    match random.index(5) {
        0 => lose_store_and_newest_checkpoint(machine, random).await,
        1 => damage_all_checkpoints(machine, random).await,
        2 => restore_with_a_damaged_mirror(machine, random).await,
        _ => restore_without_a_drive(machine, random).await,
    }
}

/// The older checkpoint of the data directory is kept for this case, so the node must need no drive.
async fn lose_store_and_newest_checkpoint(
    machine: &Machine,
    random: &mut Random,
) -> Result<(), String> {
    machine.power_off(random);
    let files = DurableFiles::of(machine.id, Path::new(WAL_DIR));
    let mut checkpoints = files.paths();
    checkpoints.retain(|path| copies::is_checkpoint(path));

    if let [.., _, newest] = &checkpoints[..]
        && !files.is_damaged()
    {
        damage(machine.id, newest, random);
        control::record_fault(Fault::Crash, "the store is lost");
        machine.set_kv(MemoryKv::new());
    }
    machine.start();
    wait_for_copies(machine).await
}

/// Damages every checkpoint of the running node. After a scrub, the drives alone must suffice again.
async fn damage_all_checkpoints(machine: &Machine, random: &mut Random) -> Result<(), String> {
    damage_checkpoints(machine.id, Path::new(WAL_DIR), random);
    for mirror in copies::listed(&machine.drives())? {
        damage_checkpoints(mirror.drive.disk, &mirror.directory, random);
    }
    repair_mirrors(machine).await?;

    machine.power_off(random);
    if let Some(doubt) = restore(machine, random).await? {
        return Err(format!("a scrub has left the drives in doubt: {doubt}"));
    }
    machine.start();
    Ok(())
}

/// Another mirror's checkpoint must stand in for one that is damaged.
async fn restore_with_a_damaged_mirror(
    machine: &Machine,
    random: &mut Random,
) -> Result<(), String> {
    let mirrors = stop_and_check_mirrors(machine, random).await?;
    let victim = &mirrors[random.index(mirrors.len())];
    damage_checkpoints(victim.drive.disk, &victim.directory, random);

    // A trailing mirror may end before the first entry that the victim's log still has.
    let doubt = restore(machine, random).await?;
    if let Some(doubt) = doubt.filter(|_| !victim.is_synchronous) {
        return Err(format!(
            "one damaged checkpoint prevents a restore: {doubt}"
        ));
    }
    machine.start();
    repair_mirrors(machine).await
}

/// The drive comes back only after the node has served without it.
async fn restore_without_a_drive(machine: &Machine, random: &mut Random) -> Result<(), String> {
    let mirrors = stop_and_check_mirrors(machine, random).await?;
    let mut drives = machine.drives();
    let absent = drives.swap_remove(random.index(drives.len()));

    let mut absent_last_index = None;
    if let Some(mirror) = mirrors.iter().find(|mirror| mirror.drive.id == absent.id) {
        let restored = copies::restore(mirror.files(), mirror.directory.clone(), None)?;
        absent_last_index = Some(restored.last_index);
    }
    absent.detach([Attachment::Unmounted, Attachment::Unplugged][random.index(2)]);

    // Only a synchronous mirror proves that it has the last writes. If there is a doubt, the data directory comes back.
    let has_proof = |mirror: &Listed| mirror.is_synchronous && mirror.drive.id != absent.id;
    let doubt = restore_without_mirror(machine, random, absent_last_index).await?;
    if let Some(doubt) = doubt.filter(|_| mirrors.iter().any(has_proof)) {
        return Err(format!(
            "the absence of {} prevents a restore: {doubt}",
            absent.id
        ));
    }

    machine.start();
    sleep(Duration::from_millis(random.between(500, 5000))).await;
    if random.one_in(2) {
        machine.power_off(random);
        absent.attach();
        machine.start();
    } else {
        absent.attach();
    }
    Ok(())
}

/// Cuts the power, and returns the listed mirrors. There must be several, each with all but the last second.
async fn stop_and_check_mirrors(
    machine: &Machine,
    random: &mut Random,
) -> Result<Vec<Listed>, String> {
    let applied = applied_state(&machine.kv()).last;
    let applied_index = applied.map_or(0, |last| last.index);
    sleep(TRAIL_MAX).await;
    machine.power_off(random);

    let mirrors = copies::listed(&machine.drives())?;
    if mirrors.len() < 2 {
        return Err(format!("healthy drives hold {} mirrors", mirrors.len()));
    }
    for mirror in &mirrors {
        let restored = copies::restore(mirror.files(), mirror.directory.clone(), None)?;
        if restored.last_index < applied_index {
            return Err(format!(
                "{} ends at entry {}, {TRAIL_MAX:?} after the node has applied {applied_index}",
                mirror.directory.display(),
                restored.last_index
            ));
        }
    }
    Ok(mirrors)
}

/// Scrubs the node, and checks that each listed mirror can then be restored on its own.
async fn repair_mirrors(machine: &Machine) -> Result<(), String> {
    wait_for_copies(machine).await?;
    scrub(machine).await?;
    wait_for_copies(machine).await?;

    for mirror in copies::listed(&machine.drives())? {
        copies::restore(mirror.files(), mirror.directory.clone(), None)
            .map_err(|why| format!("after a scrub, {why}"))?;
    }
    Ok(())
}

fn damage_checkpoints(disk: NodeId, directory: &Path, random: &mut Random) {
    for path in DurableFiles::of(disk, directory).paths() {
        if copies::is_checkpoint(&path) {
            damage(disk, &path, random);
        }
    }
}

/// Makes a page of a file unreadable, or flips some of its bits.
fn damage(disk: NodeId, path: &Path, random: &mut Random) {
    if random.one_in(3) {
        return control::spoil_page(disk, |other| other == path);
    }
    for _ in 0..FLIPPED_BITS {
        control::flip_bit(disk, |other| other == path);
    }
}
