//! The error for a policy that cannot be accepted.

use std::fmt;

/// Why a policy was rejected. It displays as a clause that follows "the policy is not valid: ".
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyError {
    /// The number of the statement at fault, counted from 1.
    statement: Option<u32>,
    problem: String,
}

impl PolicyError {
    pub(crate) fn new(problem: impl Into<String>) -> PolicyError {
        PolicyError {
            statement: None,
            problem: problem.into(),
        }
    }

    /// Attributes the error to a statement.
    pub(super) fn in_statement(self, number: u32) -> PolicyError {
        PolicyError {
            statement: Some(number),
            ..self
        }
    }
}

impl fmt::Display for PolicyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(number) = self.statement {
            write!(f, "statement {number}: ")?;
        }
        f.write_str(&self.problem)
    }
}

impl std::error::Error for PolicyError {}
