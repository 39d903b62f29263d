//! The health of this node and of the cluster.
//!
//! Problems are passed as typed values from the code that finds them to the code that shows them. Their text is only
//! output, and no code parses it.
//!
//! 1. The node monitor finds the conditions that keep this node from being ready ([`Need`]), and its other problems
//!    ([`Warning`]). It stores both in [`NodeHealth`], which alone decides whether the node is ready.
//! 2. `crate::admin` builds a [`report::Status`] from those problems, the census of the blobs and the peers' reports.
//! 3. The rules turn the report into a verdict ([`Health`]): a list of [`Check`]s, grouped into one
//!    [`Finding`] per cause.
//! 4. `hamster status` and the console show the verdict. The cluster monitor publishes the report
//!    for the metrics, and logs each change of the verdict.
//!
//! Separately, [`settling`] decides whether an orchestrator may proceed to stop another node.
//!
//! To add a check:
//! 1. Add a variant to [`CheckKind`], and report it with a message and a next step from a rule in `rules/`. In the next
//!    step, write placeholders such as `--node NODE`, `--drive DRIVE` or `TARGET` instead of names: see
//!    `Subject::fill_in`.
//! 2. If the check results from another check, add an arm to `rules/causes.rs`. If it is an error, give it a headline
//!    in the console's `overview.js`.
//! 3. Test it in `rules/tests.rs`, and describe it in `docs/reference/health.md`.

mod check;
mod cluster_monitor;
mod links;
mod node;
mod node_monitor;
pub mod report;
mod rules;
pub mod settling;

pub use check::{Check, CheckKind, Finding, Health, Severity};
pub(crate) use cluster_monitor::{ClusterMonitor, LastContacts};
pub(crate) use links::{Links, bad_links, count_badly_linked, faulty_links};
pub use node::{LocalReport, Need, NodeHealth, Stage, StopIntent, Warning};
pub(crate) use node_monitor::{NodeMonitor, NodeSetup};
pub use rules::{RECENT_ERROR, awaited_replacement, dead_drive_step, verdict, why_stuck};
