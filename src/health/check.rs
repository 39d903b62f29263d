//! The findings of the health checks, as `status` and the admin API report them.

use schemars::JsonSchema;
use serde::Serialize;

use super::report::by_name;

/// How bad a finding is. Numbers are frozen.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration, Serialize, JsonSchema,
)]
#[serde(rename_all = "UPPERCASE")]
#[repr(i32)]
pub enum Severity {
    /// No action is needed.
    Ok = 0,
    /// Something is down, faulty or not fully redundant.
    Warn = 1,
    /// Requests fail, or data is at risk now.
    Error = 2,
}

/// One finding. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Check {
    /// The name of the check. It occurs once for each node, drive or job that it concerns.
    #[prost(string, tag = "1")]
    pub name: String,
    /// `OK` for a note, `WARN` or `ERROR`.
    #[prost(enumeration = "Severity", tag = "2")]
    #[serde(serialize_with = "by_name::<Severity, _, _>")]
    #[schemars(with = "Option<Severity>")]
    pub status: i32,
    /// What was found.
    #[prost(string, tag = "3")]
    pub message: String,
    /// What the operator should do.
    #[prost(string, tag = "4")]
    pub next_step: String,
}

/// The verdict. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Health {
    /// The worst status of the checks.
    #[prost(enumeration = "Severity", tag = "1")]
    #[serde(serialize_with = "by_name::<Severity, _, _>")]
    #[schemars(with = "Option<Severity>")]
    pub status: i32,
    /// The findings, worst first.
    #[prost(message, repeated, tag = "2")]
    pub checks: Vec<Check>,
}

impl Health {
    pub(super) fn add(
        &mut self,
        severity: Severity,
        name: &str,
        message: impl Into<String>,
        next_step: impl Into<String>,
    ) {
        self.set_status(self.status().max(severity));
        let name = name.to_owned();
        let message = message.into();
        let next_step = next_step.into();
        self.checks.push(Check {
            name,
            status: severity.into(),
            message,
            next_step,
        });
    }
}
