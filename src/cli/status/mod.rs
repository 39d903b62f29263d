//! `hamster status`: prints the cluster's status, fetched from a running node over the cluster port.

pub mod page;
pub mod table;

use super::Out;
use super::remote::Remote;
use crate::admin::api;
use crate::error::Result;

/// Shows the status.
pub fn run(remote: &Remote, out: Out<'_>) -> Result<()> {
    let status = remote.call::<api::GetStatus>(&api::StatusRequest::default())?;
    remote.print(out, &status, &table::table(&status))
}
