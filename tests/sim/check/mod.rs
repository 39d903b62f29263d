//! The invariants of a run, one file each.

pub mod audit;
pub mod availability;
pub mod blobs;
pub mod census;
pub mod changes;
pub mod copies;
pub mod corruption;
pub mod data_ids;
pub mod deletions;
pub mod durability;
pub mod encryption;
pub mod history;
pub mod index;
pub mod limits;
pub mod linearizability;
pub mod lists;
pub mod log;
pub mod modified;
pub mod owners;
pub mod parts;
pub mod placement;
pub mod refusals;
pub mod replicas;
pub mod responses;
pub mod space;
pub mod tolerance;
pub mod uploads;
pub mod usage;
pub mod versions;
pub mod voters;

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::control;
use engine::io::{sleep, spawn};
use raft::state::kv::{Kv, MemoryKv, Reader};

use crate::drive::Loss;
use crate::machine::Machine;

/// Calls `visit` with the key and the value of each row.
pub fn each_row(
    kv: &MemoryKv,
    mut visit: impl FnMut(&[u8], &[u8]) -> raft::Result<()>,
) -> Result<(), String> {
    let scanned = kv.snapshot().scan(&[0], &[0xff], &mut |key, value| {
        visit(key, value).map(|()| ControlFlow::Continue(()))
    });
    scanned.map_err(|error| format!("the metadata can't be read: {error}"))
}

/// Runs a task in a new process on a stopped machine, then kills the process. `None` if the process died first.
pub async fn run_in_process<T: 'static>(
    machine: &Machine,
    work: impl Future<Output = T> + 'static,
) -> Option<T> {
    let done: Rc<RefCell<Option<T>>> = Rc::default();
    let result_cell = done.clone();
    control::start(machine.id, || {
        spawn(async move {
            let result = work.await;
            *result_cell.borrow_mut() = Some(result);
        })
    });
    while control::is_running(machine.id) {
        if let Some(result) = done.take() {
            control::kill(machine.id);
            return Some(result);
        }
        sleep(Duration::from_millis(1)).await;
    }
    None
}

/// Checks the drives and metadata of a node that was shut down; `reported` is what its cores last reported. The
/// segments of a drive that may have lost shards only have to open.
///
/// # Errors
/// The invariant that does not hold.
pub async fn stopped_node(
    machine: &Machine,
    reported: Option<index::Stored>,
    left: blobs::StopState,
) -> Result<(), String> {
    let kv = machine.kv();
    versions::check(&kv)?;
    parts::check(&kv)?;
    encryption::check(&kv)?;
    census::check(&kv)?;
    owners::check(&kv)?;
    owners::check_recount(&kv)?;
    usage::check(&kv)?;
    history::check(&kv)?;
    let drives = machine.drives();
    let mut stored = index::Stored::default();
    for drive in &drives {
        let Some(recovered) = index::recover(machine, drive.id, drive.stores).await else {
            return Ok(());
        };
        let recovered = recovered?;
        stored = recovered
            .iter()
            .fold(stored, |sum, store| sum.plus(store.stored));
        if drive.loss.get() == Loss::None {
            index::check_intact(drive.id, &recovered)?;
        }
        if drive.loss.get() <= Loss::Repaired {
            blobs::check(&kv, drive.id, &recovered, left)?;
        }
    }
    // Recovery may find a batch whose write was reported as failed.
    let is_comparable = left.clean && drives.iter().all(|drive| drive.loss.get() == Loss::None);
    match reported.filter(|reported| is_comparable && *reported != stored) {
        Some(reported) => Err(format!(
            "the cores had {reported:?}, and recovery finds {stored:?}"
        )),
        None => Ok(()),
    }
}
