//! A simulated operator that enables encryption and rotates the master key while clients work. The old key is withdrawn
//! after the rotation.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::crypto::{KEY_BYTES, KeyRing, WrappingKey};
use engine::io::sim::Random;
use engine::io::{Stream, now, sleep, timeout};
use engine::transport::wire;
use hamster::admin::api::{ChangeEncryption, EncryptionRequest, Operation};
use hamster::cluster::{Hello, LocalNode, PURPOSE_CONTROL, RpcKind, encode, tls};
use prost::Message;

use crate::check::encryption::{self, Rotation};
use crate::machine::{CLUSTER, Machine, address};
use crate::workload::Shared;

/// The timeout of an admin request, for which the node contacts its peers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time within which a key rotation must finish once the faults have ended.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(120);

/// The master keys of a run.
const OLD: [u8; KEY_BYTES] = [1; KEY_BYTES];
const NEW: [u8; KEY_BYTES] = [2; KEY_BYTES];

/// The keys that a process is started with.
pub fn keys(without_old: bool) -> Arc<KeyRing> {
    let all = [OLD, NEW].into_iter().skip(usize::from(without_old));
    Arc::new(KeyRing::new(all.map(|key| WrappingKey::new(&key)).collect()))
}

/// Connects to a node with the node's own identity, as CLI commands do.
pub async fn connect(at: &Machine, purpose: u32) -> std::io::Result<Stream> {
    let LocalNode { record, cluster_tls, .. } = LocalNode::simulated(at.number);
    let stream = Stream::connect(address(at.id, CLUSTER)).await?;
    let mut stream = stream.connect_tls(cluster_tls.client.clone(), tls::name(record.node_id())?).await?;
    let hello = Hello {
        cluster: record.cluster,
        node: record.node,
        purpose,
        number: at.number.into(),
        ..Hello::default()
    };
    stream.write_all(&encode(RpcKind::Hello, &hello)).await?;
    wire::receive(&mut stream, 1 << 16).await?;
    Ok(stream)
}

/// Sends the request of `hamster encrypt` or `hamster rotate-key`. Returns whether the node accepted it.
async fn send_command(at: &Machine, rotate: bool) -> std::io::Result<bool> {
    let mut stream = connect(at, PURPOSE_CONTROL).await?;
    stream
        .write_all(&wire::encode(ChangeEncryption::KIND, |out| EncryptionRequest { rotate }.encode_raw(out)))
        .await?;
    Ok(wire::receive(&mut stream, 1 << 16).await?.0 == ChangeEncryption::KIND + 1)
}

/// Enables encryption at a random moment, and later starts a key rotation, while clients work.
pub async fn encrypt_and_rotate(
    machines: impl Fn() -> Vec<Rc<Machine>>,
    shared: Rc<Shared>,
    mut random: Random,
) {
    for rotate in [false, true] {
        sleep(Duration::from_micros(random.below(300_000) * [0, 1, 10][random.index(3)])).await;
        loop {
            let machines = machines();
            let asked = send_command(&machines[random.index(machines.len())], rotate);
            if let Ok(Ok(true)) = timeout(REQUEST_TIMEOUT, asked).await {
                break;
            }
            if shared.stop.get() {
                return;
            }
            sleep(Duration::from_millis(random.between(1, 300))).await;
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
            Rotation::Running if now() > end => return Err("liveness: key rotation timed out".to_owned()),
            Rotation::Running => sleep(Duration::from_millis(100)).await,
        }
    }
}
