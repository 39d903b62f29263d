//! The result of one simulated run: counters and invariant violations.

use std::collections::BTreeMap;

use crate::check::availability::Required;
use crate::history::History;

/// The result of a run.
#[derive(Debug, Default)]
pub struct Report {
    /// The initial size of the cluster; 0 if the run has no cluster.
    pub nodes: usize,
    /// Nodes that joined a cluster.
    pub joins: u64,
    /// Elections that a cluster held.
    pub elections: u64,
    /// Requests that a cluster had to serve.
    pub required: Required,
    /// Response counts by status; 0 stands for no response.
    pub responses: Vec<(u16, u64)>,
    /// Counts of unexpected responses, by error code and message.
    pub refusals: BTreeMap<String, u64>,
    /// Operations in the histories.
    pub operations: usize,
    /// Keys that were used, each with its history.
    pub histories: usize,
    /// Keys whose history could not be decided.
    pub undecided: usize,
    /// The node's error, if injected corruption kept it from starting.
    pub start_error: Option<String>,
    /// Descriptions of the violated invariants.
    pub violations: Vec<String>,
}

impl Report {
    /// Records the violation of a check that has failed.
    pub fn verify(&mut self, checked: Result<(), String>) {
        if let Err(violation) = checked {
            self.violations.push(violation);
        }
    }

    /// Adds the counters and violations of the clients' history.
    pub fn add(&mut self, history: &History) {
        self.violations.extend(history.violations.iter().cloned());
        self.responses = history
            .responses
            .iter()
            .map(|(status, count)| (*status, *count))
            .collect();
        self.refusals = history.refusals.clone();
        self.histories = history.keys.len();
        self.operations = history.keys.values().map(Vec::len).sum();
    }
}
