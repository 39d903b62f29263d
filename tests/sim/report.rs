//! What a run says when it ends.

use std::collections::BTreeMap;

use crate::history::History;

/// The result of a run.
#[derive(Debug, Default)]
pub struct Report {
    /// The nodes that the cluster began with, if there were several.
    pub nodes: usize,
    /// Nodes that joined a cluster.
    pub joins: u64,
    /// Elections that a cluster held.
    pub elections: u64,
    /// Requests that a cluster had to serve.
    pub owed: u64,
    /// Answers by status; 0 stands for no answer.
    pub answers: Vec<(u16, u64)>,
    /// Answers that nobody expected, by code and message.
    pub refusals: BTreeMap<String, u64>,
    /// Operations in the histories.
    pub operations: usize,
    /// Keys that were used, each with its history.
    pub histories: usize,
    /// Keys whose history could not be decided.
    pub undecided: usize,
    /// Whether damage done by faults kept the node from starting.
    pub refused: Option<String>,
    /// Violations.
    pub violations: Vec<String>,
}

impl Report {
    /// Adds what clients did and saw.
    pub fn add(&mut self, history: &History) {
        self.violations.extend(history.violations.iter().cloned());
        self.answers = history.answers.iter().map(|(status, count)| (*status, *count)).collect();
        self.refusals = history.refusals.clone();
        self.histories = history.keys.len();
        self.operations = history.keys.values().map(Vec::len).sum();
    }
}
