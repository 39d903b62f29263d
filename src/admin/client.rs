//! Calls admin operations from the CLI, with the certificate and the address in a node's data directory.

use std::path::Path;

use engine::transport::wire;
use prost::Message;

use super::api::Operation;
use crate::cluster::client::{call_at, is_closed};
use crate::error::Result;
use crate::{data_dir, identity};

/// Runs an operation at the node that serves `data_dir`. Blocks.
///
/// # Errors
/// The directory holds no node, the node does not respond, or the operation fails.
pub fn call<O: Operation>(data_dir: &Path, request: &O::Request) -> Result<O::Response> {
    let identity = identity::load(data_dir)?;
    let listening = data_dir::addresses(data_dir)?.map(|addresses| addresses.listen);
    let address = listening.unwrap_or(identity.record.listen_address());
    let request = wire::encode(O::KIND, |out| request.encode_raw(out));
    call_at(&identity, address, &request, O::KIND + 1, O::TIMEOUT)
}

/// Whether no process listens at the address of the node in `data_dir`.
pub fn is_stopped(data_dir: &Path) -> bool {
    data_dir::addresses(data_dir).is_ok_and(|addresses| addresses.is_none_or(|it| is_closed(it.listen)))
}
