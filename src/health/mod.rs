//! The health of a node and of the cluster.

mod check;
pub mod report;
mod rules;

pub use check::{Check, Health, Severity};
pub(crate) use rules::{
    RECENT_ERROR, bad_links, count_badly_linked, faulty_links, verdict, why_stuck,
};
