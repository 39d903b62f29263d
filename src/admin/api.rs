//! The table of admin operations. Each row gives an operation's number on the wire, its request and response types, its
//! time limit and its handler. The server's dispatch and the CLI's typed calls are both generated from it.
//!
//! Each call is logged with its caller, its request and its result.

use std::time::Duration;

use engine::io::timeout;
use engine::transport::wire;
use prost::Message;

pub use super::backup::{BackupChunk, BackupRequest, Confirmed};
pub use super::can_stop::{CanStopRequest, StopVerdict};
pub use super::damaged::{Damage, DamagedObject, DamagedPage, DamagedRequest, DamagedSet};
pub use super::keys::{
    CheckReport, CheckRequest, KeyName, KeyPage, KeyReport, KeyRequest, Pair, Permissions, PreviousPair,
    RotateRequest,
};
pub use super::progress::{JobAction, JobRequest, NodeScrub, Progress, ProgressState, ScrubReport};
pub use super::quota::{QuotaRequest, UsagePage, UsageReport};
pub use super::settings::{Labels, ProfileReport, ProfileRequest, Settings, TuneRequest};
use super::status::{Encryption, Status};
pub use super::topology::{ChangeReport, ChangeRequest, Target};
use super::{
    Admin, backup, ca, can_stop, damaged, encryption, keys, progress, quota, settings, status, topology,
};
use crate::cluster::{ErrorCode, RpcResult};
use crate::telemetry::event_log::AUDIT;
use crate::telemetry::metrics::render;

/// The time limit of an operation. None scans the metadata.
const TIMEOUT: Duration = Duration::from_secs(15);

/// A row of the table.
pub trait Operation {
    /// The name in error messages.
    const NAME: &str;
    /// The message kind of the request. The response has the next number. Numbers are frozen, and shared with
    /// [`crate::cluster::RpcKind`].
    const KIND: u16;
    /// The time after which the node gives up with [`ErrorCode::Unavailable`].
    const TIMEOUT: Duration;
    /// The request. Its `Debug` is logged, and must omit secrets.
    type Request: Message + Default + std::fmt::Debug;
    /// The response.
    type Response: Message + Default;
}

macro_rules! operations {
    ($($(#[$doc:meta])* $name:ident = $kind:literal: $request:ty => $response:ty, $timeout:expr, $handler:path;)*) => {
        $(
            $(#[$doc])*
            pub struct $name;

            impl Operation for $name {
                const NAME: &str = stringify!($name);
                const KIND: u16 = $kind;
                const TIMEOUT: Duration = $timeout;
                type Request = $request;
                type Response = $response;
            }
        )*

        #[cfg(test)]
        const KINDS: &[u16] = &[$($kind),*];

        /// Runs the operation with this message kind, and returns the encoded response.
        pub(super) async fn dispatch(admin: &Admin, caller: &str, kind: u16, body: &[u8]) -> RpcResult<Vec<u8>> {
            match kind {
                $($kind => run::<$name>(caller, body, async |request| $handler(admin, request).await).await,)*
                _ => Err(ErrorCode::InvalidRequest
                    .with(format!("this node has no operation {kind}: use the same version of hamster as the node"))),
            }
        }
    };
}

operations! {
    /// Reports the state of the node and of the members.
    GetStatus = 3: StatusRequest => Status, TIMEOUT, status::get;
    /// Reports the node's metrics.
    GetMetrics = 5: () => Metrics, TIMEOUT, metrics;
    /// Changes the given settings of the cluster and labels of a node, and reports all of them.
    Tune = 9: TuneRequest => Settings, TIMEOUT, settings::tune;
    /// Turns encryption on, or starts a rotation of the master key.
    ChangeEncryption = 11: EncryptionRequest => Encryption, TIMEOUT, encryption::change;
    /// Decides whether a node can be stopped without loss of availability.
    CanStop = 17: CanStopRequest => StopVerdict, TIMEOUT, can_stop::ask;
    /// Starts to move all shards off a node or a drive.
    Drain = 19: ChangeRequest => ChangeReport, TIMEOUT, topology::drain;
    /// Undoes a drain, or a node's removal that is not complete.
    Undrain = 21: ChangeRequest => ChangeReport, TIMEOUT, topology::undrain;
    /// Removes a drive, or starts to remove a node.
    Remove = 23: ChangeRequest => ChangeReport, TIMEOUT, topology::remove;
    /// Reports the blobs that still have a shard on a draining node or drive.
    GetDrainProgress = 25: Target => Progress, TIMEOUT, progress::drain;
    /// Reports whether a removal is complete.
    GetRemovalProgress = 27: Target => Progress, TIMEOUT, progress::removal;
    /// Starts, cancels or reports the re-encoding of all blobs to the cluster's profile.
    Optimize = 29: JobRequest => Progress, TIMEOUT, progress::optimize;
    /// Starts, cancels or reports a scrub of all drives at full rate.
    Scrub = 31: JobRequest => ScrubReport, TIMEOUT, progress::scrub;
    /// Pins, unpins or reports the profile.
    ChangeProfile = 33: ProfileRequest => ProfileReport, TIMEOUT, settings::profile;
    /// Lists one page of the objects that are unavailable or lost.
    ListDamaged = 35: DamagedRequest => DamagedPage, TIMEOUT, damaged::list;
    /// Starts or reports the rotation of the CA.
    RotateCa = 37: JobRequest => Progress, TIMEOUT, ca::rotate;
    /// Starts a backup of the metadata, or returns its next bytes.
    ReadBackup = 39: BackupRequest => BackupChunk, TIMEOUT, backup::read;
    /// Confirms the last recovery, which resumes orphan collection.
    ConfirmRecovery = 41: () => Confirmed, TIMEOUT, backup::confirm_recovery;
    /// Creates an access key or a role, or imports a pair.
    CreateKey = 43: KeyRequest => KeyReport, TIMEOUT, keys::create;
    /// Changes a key's permissions, expiry or trust.
    UpdateKey = 45: KeyRequest => KeyReport, TIMEOUT, keys::update;
    /// Gives a key a new pair.
    RotateAccessKey = 47: RotateRequest => KeyReport, TIMEOUT, keys::rotate;
    /// Deletes a key.
    RevokeKey = 49: KeyName => KeyName, TIMEOUT, keys::revoke;
    /// Reports one key.
    ShowKey = 51: KeyName => KeyReport, TIMEOUT, keys::show;
    /// Lists one page of the keys after a name.
    ListKeys = 53: KeyName => KeyPage, TIMEOUT, keys::list;
    /// Decides a described S3 request.
    CheckKey = 55: CheckRequest => CheckReport, TIMEOUT, keys::check::check;
    /// Changes the given limits of a bucket, and reports its usage.
    ChangeQuota = 57: QuotaRequest => UsageReport, TIMEOUT, quota::change;
    /// Lists the usage of one page of the buckets after a name.
    ListUsage = 59: String => UsagePage, TIMEOUT, quota::list;
}

async fn metrics(admin: &Admin, (): ()) -> RpcResult<Metrics> {
    Ok(Metrics { text: render(&admin.stats) })
}

/// Whether a request only asks for a state, as programs do every second. It is logged only at the level `debug`.
fn is_poll(kind: u16, body: &[u8]) -> bool {
    match kind {
        GetStatus::KIND | GetMetrics::KIND | GetDrainProgress::KIND | GetRemovalProgress::KIND => true,
        Optimize::KIND | Scrub::KIND | RotateCa::KIND => {
            JobRequest::decode(body).is_ok_and(|it| it.action() == JobAction::Show)
        }
        ReadBackup::KIND => BackupRequest::decode(body).is_ok_and(|it| it.id != 0),
        _ => false,
    }
}

async fn run<O: Operation>(
    caller: &str,
    body: &[u8],
    handler: impl AsyncFnOnce(O::Request) -> RpcResult<O::Response>,
) -> RpcResult<Vec<u8>> {
    let shows = if O::NAME.ends_with("Key") { "key list" } else { "status" };
    let timed_out = |_| {
        ErrorCode::Unavailable.with(format!(
            "{} timed out after {:?}, and may still take effect; check `hamster {shows}` and try again",
            O::NAME,
            O::TIMEOUT
        ))
    };
    let request = O::Request::decode(body)?;
    let (operation, arguments) = (O::NAME, format!("{request:?}"));
    let response = timeout(O::TIMEOUT, handler(request)).await.map_err(timed_out).flatten();
    let result = response.as_ref().map_or_else(|error| error.message.as_str(), |_| "ok");
    if is_poll(O::KIND, body) {
        tracing::debug!(target: AUDIT, operation, caller, result, "admin operation");
    } else {
        tracing::info!(target: AUDIT, operation, caller, %arguments, result, "admin operation");
    }
    let response = response?;
    Ok(wire::encode(O::KIND + 1, |out| response.encode_raw(out)))
}

/// The request of [`GetStatus`]. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct StatusRequest {
    /// Ask neither the leader nor the other members. The counts are then about a second old.
    #[prost(bool, tag = "1")]
    pub local_only: bool,
}

/// The response of [`GetMetrics`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Metrics {
    /// The metrics in the Prometheus text format.
    #[prost(string, tag = "1")]
    pub text: String,
}

/// The request of [`ChangeEncryption`]. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct EncryptionRequest {
    /// Rotate to the next master key, instead of turning encryption on.
    #[prost(bool, tag = "1")]
    pub rotate: bool,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cluster::RpcKind;

    #[test]
    fn no_two_messages_of_the_cluster_port_share_a_kind() {
        let kinds: BTreeSet<u16> = KINDS.iter().flat_map(|kind| [*kind, kind + 1]).collect();
        assert_eq!(kinds.len(), 2 * KINDS.len());
        assert!(kinds.into_iter().all(|kind| wire::kind::<RpcKind>(kind).is_err()));
    }
}
