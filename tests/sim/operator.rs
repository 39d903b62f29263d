//! Calls admin operations as the CLI does, and simulates an operator that enables encryption and rotates the master key
//! while clients work. The old key is withdrawn after the rotation.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::crypto::{KEY_BYTES, KeyRing, WrappingKey};
use engine::io::sim::{Random, control};
use engine::io::{Stream, now, sleep, timeout};
use engine::transport::wire;
use hamster_node::admin::api::{ChangeEncryption, Encoding, EncryptionRequest, Operation};
use hamster_node::cluster::{
    ErrorCode, Hello, PURPOSE_CONTROL, RpcError, RpcKind, RpcResult, encode, tls,
};
use prost::Message;

use crate::check::encryption::{self, RetiringKeys, Rotation};
use crate::check::replicas::applied_state;
use crate::machine::{CLUSTER, Machine, address};
use crate::workload::{REWIND_BEGINS, Shared};

/// The state that the operator reaches when a node has accepted the start of a key rotation.
pub const ROTATION_BEGUN: &str = "rotation-begun";

/// The timeout of an admin request, for which the node contacts its peers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on the size of a response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The time within which a key rotation must finish once the faults have ended.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a rotation may wait for a copy or a rewind.
const SHARING_WAIT: Duration = Duration::from_secs(15);
/// The rows are watched for this long after the start of a key rotation, at this interval.
const WATCH_TIME: Duration = Duration::from_secs(3);
const WATCH_INTERVAL: Duration = Duration::from_millis(10);

/// The master keys of a run.
const OLD: [u8; KEY_BYTES] = [1; KEY_BYTES];
const NEW: [u8; KEY_BYTES] = [2; KEY_BYTES];

/// The keys of a process before and during the rotation.
pub fn both_keys() -> Arc<KeyRing> {
    Arc::new(KeyRing::new(vec![
        WrappingKey::new(&OLD),
        WrappingKey::new(&NEW),
    ]))
}

/// The keys of a process once the old one is withdrawn.
pub fn new_key() -> Arc<KeyRing> {
    Arc::new(KeyRing::new(vec![WrappingKey::new(&NEW)]))
}

/// Connects to a node with the node's own identity, as CLI commands do.
pub async fn connect(at: &Machine, purpose: u32) -> std::io::Result<Stream> {
    let record = at.identity().record;
    let keys = at.keys();
    let stream = Stream::connect(address(at.id, CLUSTER)).await?;
    let mut stream = stream
        .connect_tls(keys.client(), tls::name(record.node_id())?)
        .await?;
    let hello = Hello {
        cluster: record.cluster,
        node: record.node,
        purpose,
        timeline: record.timeline,
        number: at.number.into(),
        generation: raft::state::generation::GENERATION,
        ..Hello::default()
    };
    stream.write_all(&encode(RpcKind::Hello, &hello)).await?;
    wire::receive(&mut stream, 1 << 16).await?;
    Ok(stream)
}

/// Calls an admin operation at a node. A node that cannot be reached counts as unavailable.
pub async fn call<O: Operation>(at: &Machine, request: &O::Request) -> RpcResult<O::Response> {
    let exchange = async {
        let mut stream = connect(at, PURPOSE_CONTROL).await?;
        stream
            .write_all(&O::Encoding::request_message(O::NAME, request))
            .await?;
        wire::receive(&mut stream, RESPONSE_BYTES_MAX).await
    };
    let answer = match timeout(REQUEST_TIMEOUT, exchange).await {
        Ok(Ok((kind, body))) if kind == O::Encoding::RESPONSE_KIND => {
            Ok(O::Encoding::decode_response(&body).expect("the response is well formed"))
        }
        Ok(Ok((_, body))) => Err(RpcError::decode(&body[..])?),
        Ok(Err(error)) => Err(ErrorCode::Unavailable.with(error.to_string())),
        Err(_) => Err(ErrorCode::Unavailable.with("no response")),
    };
    control::trace(|| {
        format!(
            "ADMIN {} at member {}: {:?}",
            O::NAME,
            at.number,
            answer.as_ref().err()
        )
    });
    answer
}

/// Enables encryption at a random moment, and later starts a key rotation, while clients work. In a cluster the
/// rotation often begins just when repair works on a blob. In a run that `has_tenants`, it often waits for a copy or a
/// rewind that shares blobs.
pub async fn encrypt_and_rotate(
    machines: impl Fn() -> Vec<Rc<Machine>>,
    shared: Rc<Shared>,
    has_tenants: bool,
    mut random: Random,
) {
    for rotate in [false, true] {
        let pause_us = random.below(300_000) * [0, 1, 10][random.index(3)];
        sleep(Duration::from_micros(pause_us)).await;
        if rotate && control::nodes() > 1 && !random.one_in(3) {
            wait_for_repair(&shared, &mut random).await;
        } else if rotate && has_tenants && !random.one_in(4) {
            let moment = ["version-shares-blobs", REWIND_BEGINS][random.index(2)];
            let _ = timeout(SHARING_WAIT, control::reached(moment)).await;
        }
        loop {
            let machines = machines();
            let at = &machines[random.index(machines.len())];
            if call::<ChangeEncryption>(at, &EncryptionRequest { rotate })
                .await
                .is_ok()
            {
                break;
            }
            if shared.stop.get() {
                return;
            }
            sleep(Duration::from_millis(random.between(1, 300))).await;
        }
    }

    control::reach(ROTATION_BEGUN);
    shared.verify(watch_rotation(machines).await);
}

/// Checks that the old master key only loses rows while the job has yet to rewrap them all.
async fn watch_rotation(machines: impl Fn() -> Vec<Rc<Machine>>) -> Result<(), String> {
    let end = now() + WATCH_TIME;
    let mut applied = None;
    let mut earlier = None;
    while now() < end && !Machine::is_only_log_damaged() {
        for kv in machines().iter().map(|machine| machine.kv()) {
            let last = applied_state(&kv).last;
            if last <= applied || !matches!(encryption::rotation(&kv)?, Rotation::Running) {
                continue;
            }

            let keys = RetiringKeys::of(&kv)?;
            if let Some(earlier) = &earlier {
                keys.check_after(earlier)?;
            }
            if keys.is_empty() {
                return Ok(());
            }
            applied = last;
            earlier = Some(keys);
        }
        sleep(WATCH_INTERVAL).await;
    }
    Ok(())
}

/// Waits until repair has rebuilt a shard or re-encoded a blob, for at most a minute.
async fn wait_for_repair(shared: &Shared, random: &mut Random) {
    for _ in 0..30 {
        let repaired = control::reached(["shard-rebuilt", "blob-written-anew"][random.index(2)]);
        if shared.stop.get() || timeout(Duration::from_secs(2), repaired).await.is_ok() {
            return;
        }
    }
}

/// Waits for a running key rotation to finish. Returns whether the old key can be withdrawn.
///
/// # Errors
/// The rotation times out.
pub async fn wait_for_rotation(machines: &[Rc<Machine>]) -> Result<bool, String> {
    let end = now() + ROTATION_TIMEOUT;
    loop {
        match encryption::rotation(&machines[0].kv())? {
            Rotation::None => return Ok(false),
            Rotation::Finished => return Ok(true),
            Rotation::Running if now() > end => {
                return Err("liveness: key rotation timed out".to_owned());
            }
            Rotation::Running => sleep(Duration::from_millis(100)).await,
        }
    }
}
