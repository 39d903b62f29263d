//! The server of control calls: one task per connection, on the core that accepted it.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use engine::ids::NodeId;
use engine::io::{Listener, Stream, timeout};
use engine::transport::wire::{self, Fault};
use futures_lite::future::BoxedLocal;
use prost::Message;

use super::admission::{self, Admit};
use super::tls::{self, ClusterKeys};
use super::{
    CALL_BYTES_MAX, EncryptionCall, Hello, Kind, MetricsReply, PURPOSE_BYTES, PURPOSE_CONTROL, PURPOSE_RAFT,
    Refusal, StatusCall, Tuning, encode,
};
use crate::admin::status;
use crate::identity::NodeRecord;
use crate::jobs::redundancy::{DependentsCall, Scanner};
use crate::net::accept::{Slot, accept};
use crate::telemetry::metrics::{self, Board};

/// The time limit of a handshake, a hello, and each reply.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may be idle between calls.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The sources of answers.
pub struct Answers {
    /// This node's record.
    pub record: NodeRecord,
    /// Its metrics.
    pub board: Arc<Board>,
    /// Admits new members; `None` where nobody can.
    pub admit: Option<Admit>,
    /// Takes over connections that are not for control calls; `None` where nobody can.
    pub attend: Option<Attend>,
    /// See [`Authorize`].
    pub authorize: Authorize,
    /// How many bytes a second this node may repair.
    pub repair_rate: Arc<AtomicU64>,
    /// Sees the other members; `None` where nobody can.
    pub survey: Option<Survey>,
    /// Changes how the cluster encrypts; `None` where nobody can.
    pub encrypt: Option<Encrypt>,
    /// Finds the blobs that depend on a node; `None` disables it.
    pub dependents: Option<Scanner>,
}

/// Begins to encrypt or, if it is told so, to change the master key.
pub type Encrypt = Rc<dyn Fn(bool) -> BoxedLocal<Result<status::Encryption, String>>>;

/// Returns the members as this node sees them; if it is told to ask them, with what they say of themselves.
pub type Survey = Rc<dyn Fn(bool) -> BoxedLocal<Vec<status::Member>>>;

/// Decides whether a peer with this hello and public key is a member. Returns the fields that it adds to the hello of the reply,
/// or the reason for a refusal.
pub type Authorize = Rc<dyn Fn(Hello, Vec<u8>) -> BoxedLocal<Result<Hello, String>>>;

/// Takes over a member's connection for the purpose that its hello names. The member is who it says it is.
pub type Attend = Rc<dyn Fn(Hello, Stream)>;

/// Serves the cluster port on this core; never returns.
pub async fn serve_cluster(listener: Listener, keys: Arc<ClusterKeys>, answers: Rc<Answers>) {
    let serve = |stream, slot| {
        let (keys, answers) = (Arc::clone(&keys), Rc::clone(&answers));
        async move {
            // A peer that leaves or misbehaves ends only its own connection.
            if let Err(error) = converse(stream, slot, &keys, &answers).await {
                tracing::debug!("a connection to the cluster port ended: {error}");
            }
        }
    };
    accept("cluster", listener, serve).await;
}

async fn converse(stream: Stream, slot: Slot, keys: &ClusterKeys, answers: &Answers) -> io::Result<()> {
    let mut stream = in_time(EXCHANGE_TIMEOUT, stream.accept_tls(Arc::clone(&keys.server))).await?;
    let is_member = tls::is_member(&stream);
    if !is_member && !tls::is_applicant(&stream) {
        return Ok(());
    }
    let (kind, body) = in_time(EXCHANGE_TIMEOUT, receive(&mut stream)).await?;
    if !is_member {
        let reply = match kind {
            Kind::Join => admission::admit(&body, keys, answers).await,
            _ => Err("this is for members only: ask to join first".to_owned()),
        };
        let reply = reply.inspect_err(|reason| tracing::warn!("refused a request to join: {reason}"));
        return end(&mut stream, reply.map(|joined| encode(Kind::Joined, &joined))).await;
    }
    let hello = match greet(&stream, kind, &body, answers) {
        Ok(hello) => hello,
        Err(message) => return end(&mut stream, Err(message)).await,
    };
    // A link for shards waits for the member's Raft link, and must not hold a slot that the Raft link needs.
    drop(slot);
    let key = tls::peer_key(&stream);
    let authorize = async || {
        let verdict = timeout(EXCHANGE_TIMEOUT, (answers.authorize)(hello.clone(), key.clone())).await;
        verdict.unwrap_or_else(|_| Err("the handshake timed out".to_owned()))
    };
    let reply = match authorize().await {
        Ok(reply) => reply,
        Err(message) => return end(&mut stream, Err(message)).await,
    };
    let own = Hello {
        cluster: answers.record.cluster.clone(),
        node: answers.record.node.clone(),
        purpose: hello.purpose,
        cores: u32::from(answers.board.cores()),
        number: answers.record.number().into(),
        ..reply
    };
    if own.duplicate {
        return end(&mut stream, Ok(encode(Kind::Hello, &own))).await;
    }
    in_time(EXCHANGE_TIMEOUT, stream.write_all(&encode(Kind::Hello, &own))).await?;
    if hello.purpose != PURPOSE_CONTROL
        && let Some(attend) = &answers.attend
    {
        attend(hello, stream);
        return Ok(());
    }
    loop {
        let (kind, body) = in_time(IDLE_TIMEOUT, receive(&mut stream)).await?;
        // The caller may have been removed since its last call.
        if let Err(message) = authorize().await {
            return end(&mut stream, Err(message)).await;
        }
        match answer(kind, &body, answers).await {
            Ok(reply) => in_time(EXCHANGE_TIMEOUT, stream.write_all(&reply)).await?,
            refusal => return end(&mut stream, refusal).await,
        }
    }
}

/// Sends the last reply of a connection: a message, or a refusal.
async fn end(stream: &mut Stream, reply: Result<Vec<u8>, String>) -> io::Result<()> {
    let reply = reply.unwrap_or_else(|message| encode(Kind::Refusal, &Refusal { message }));
    let sent = async {
        stream.write_all(&reply).await?;
        stream.close().await
    };
    in_time(EXCHANGE_TIMEOUT, sent).await
}

/// Checks the client's hello.
fn greet(stream: &Stream, kind: Kind, body: &[u8], answers: &Answers) -> Result<Hello, String> {
    if kind != Kind::Hello {
        return Err("a connection begins with a hello".to_owned());
    }
    let hello = Hello::decode(body).map_err(|_| Fault::Body.to_string())?;
    if hello.cluster != answers.record.cluster {
        return Err(format!("this node belongs to the cluster {}", answers.record.cluster_id()));
    }
    let node = NodeId(hello.node.as_slice().try_into().unwrap_or_default());
    if !tls::is_node(stream, node) {
        return Err(format!("your certificate is not that of the node {node}"));
    }
    match hello.purpose {
        PURPOSE_CONTROL => Ok(hello),
        PURPOSE_RAFT | PURPOSE_BYTES if answers.attend.is_some() => Ok(hello),
        other => Err(format!("connections of purpose {other} are not known here")),
    }
}

/// Fields that a newer client sends are skipped.
async fn answer(kind: Kind, body: &[u8], answers: &Answers) -> Result<Vec<u8>, String> {
    match kind {
        Kind::Status => {
            let call = StatusCall::decode(body).map_err(|_| Fault::Body.to_string())?;
            let members = match &answers.survey {
                Some(survey) => survey(!call.alone).await,
                None => Vec::new(),
            };
            let status = status::gather(&answers.record, &answers.board, members);
            Ok(encode(Kind::StatusReply, &status))
        }
        Kind::Metrics => {
            Ok(encode(Kind::MetricsReply, &MetricsReply { text: metrics::render(&answers.board) }))
        }
        Kind::Tune => {
            let Tuning { repair_rate } = Tuning::decode(body).map_err(|_| Fault::Body.to_string())?;
            if let Some(rate) = repair_rate {
                answers.repair_rate.store(rate, Ordering::Relaxed);
            }
            let repair_rate = Some(answers.repair_rate.load(Ordering::Relaxed));
            Ok(encode(Kind::Tuned, &Tuning { repair_rate }))
        }
        Kind::ChangeEncryption => {
            let call = EncryptionCall::decode(body).map_err(|_| Fault::Body.to_string())?;
            let encrypt = answers.encrypt.as_ref().ok_or("this node has not started yet")?;
            Ok(encode(Kind::EncryptionReply, &encrypt(call.rotate).await?))
        }
        Kind::Dependents => {
            let call = DependentsCall::decode(body).map_err(|_| Fault::Body.to_string())?;
            let scan = answers.dependents.as_ref().ok_or("this node has not started yet")?;
            Ok(encode(Kind::DependentsReply, &scan(call.node).await?))
        }
        _ => Err(format!("a message of kind {} is not a call", kind as u16)),
    }
}

async fn receive(stream: &mut Stream) -> io::Result<(Kind, Vec<u8>)> {
    let (kind, body) = wire::receive(stream, CALL_BYTES_MAX).await?;
    Ok((wire::kind(kind)?, body))
}

/// The output of a future, or [`io::ErrorKind::TimedOut`].
pub async fn in_time<T>(limit: Duration, future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, future).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
