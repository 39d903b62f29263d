//! Checks that reads find no corruption unless a fault caused it. This catches space that is reused while a reader
//! still uses it.

use engine::io::sim::{Fault, control};

use crate::machine::Machine;

/// Returns the number of reads at a running node that have found corruption.
pub fn corrupt_reads(machine: &Machine) -> u64 {
    let Some(registry) = machine.registry() else {
        return 0;
    };
    let spans = (0..registry.cores.count()).filter_map(|core| registry.cores.window(core));
    spans.map(|span| span.latest.corrupt_reads).sum()
}

/// Checks a running node.
///
/// # Errors
/// A block differed from what was written, and no fault explains it.
pub fn check(machine: &Machine) -> Result<(), String> {
    let found = corrupt_reads(machine);
    let made = Fault::ALL
        .into_iter()
        .filter(|fault| fault.damages())
        .map(control::fault_count)
        .sum::<u64>();
    if found > 0 && made == 0 {
        return Err(format!(
            "{found} reads found corruption, but none was injected"
        ));
    }
    Ok(())
}
