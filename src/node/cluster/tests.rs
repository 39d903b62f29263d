//! Tests of the cluster port over real sockets and TLS, with a fake node behind the server.

use std::cell::RefCell;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use engine::ids::NodeId;
use engine::io::{Listener, Stream, block_on, spawn, spawn_thread};
use prost::Message;
use raft::state::record::{Member, MemberRecord};

use super::client::{Effect, call_at};
use super::dialler::Dialler;
use super::join_client::join;
use super::join_server::{Admission, Candidate, Join};
use super::server::{Handler, Server};
use super::tls::{ClusterKeys, joining_client};
use super::*;
use crate::data_dir::DataDir;
use crate::error::{Error, Result};
use crate::identity::{self, Identity, NodeRecord, Token};

fn new_node(name: &str) -> NodeRecord {
    NodeRecord {
        node_name: name.into(),
        listen: "127.0.0.1:0".into(),
        host: "h".into(),
        zone: "z".into(),
        ..NodeRecord::default()
    }
}

pub(super) fn init_cluster(name: &str) -> (tempfile::TempDir, Identity) {
    let dir = tempfile::tempdir().unwrap();
    let record = NodeRecord {
        cluster_name: name.into(),
        ..new_node("n")
    };
    crate::recovery::phase::init(&DataDir::lock(dir.path()).unwrap(), &record).unwrap();
    let identity = identity::load(dir.path()).unwrap();
    (dir, identity)
}

/// Serves the node of a data directory while `client` runs on another thread.
fn with_server<T: Send + 'static>(
    served: &Path,
    client: impl FnOnce(SocketAddr) -> T + Send + 'static,
) -> T {
    let identity = identity::load(served).unwrap();
    let record = identity.record.clone();
    let keys = ClusterKeys::new(identity, Box::new(|_| Ok(()))).unwrap();
    block_on(async move {
        let server = Server {
            record,
            cores: 1,
            keys,
            secret: None,
            handler: FakeNode::default(),
        };
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        drop(spawn(server.run(listener)));
        let (done, result) = flume::bounded(1);
        let _thread = spawn_thread("client", move || drop(done.send(client(address)))).unwrap();
        result.recv_async().await.unwrap()
    })
    .unwrap()
}

/// The message kind of the only operation of [`FakeNode`], which returns its request.
const ECHO: u16 = 100;

#[derive(Default)]
struct FakeNode {
    members: RefCell<Vec<Candidate>>,
}

impl Handler for FakeNode {
    async fn authorize(&self, hello: &Hello, _key: &[u8]) -> RpcResult<Hello> {
        match hello.number {
            77 => Err(ErrorCode::Denied.with("another member has that number")),
            _ => Ok(Hello::default()),
        }
    }

    /// Sends the member its own id, and then echoes its bytes.
    fn adopt(&self, hello: Hello, mut stream: Stream) {
        let mut bytes = hello.node;
        spawn(async move {
            while stream.write_all(&bytes).await.is_ok() {
                bytes.resize(16, 0);
                let Ok(count @ 1..) = stream.read(&mut bytes).await else {
                    return;
                };
                bytes.truncate(count);
            }
        });
    }

    fn members(&self) -> MemberList {
        MemberList::default()
    }

    /// Admits each name once and each token once. The first response to a node named `unlucky` is an error.
    async fn admit(&self, candidate: Candidate) -> RpcResult<Admission> {
        let mut members = self.members.borrow_mut();
        let known = members
            .iter()
            .position(|other| (other.node, &other.key) == (candidate.node, &candidate.key));
        let at = match known {
            Some(at) => at,
            None if members.iter().any(|other| other.name == candidate.name) => {
                let message = format!("the name {} is taken: give another --node", candidate.name);
                return Err(ErrorCode::FailedPrecondition.with(message));
            }
            None if members.iter().any(|other| other.token == candidate.token) => {
                return Err(ErrorCode::Denied.with("another node used the token"));
            }
            None => {
                members.push(candidate);
                if members.last().is_some_and(|node| node.name == "unlucky") {
                    return Err(ErrorCode::Unavailable.with("no leader"));
                }
                members.len() - 1
            }
        };
        let record = |member: &Candidate| MemberRecord {
            address: member.address.clone(),
            ..MemberRecord::default()
        };
        let members = (2..)
            .zip(members.iter().map(record))
            .map(|(number, record)| Member { number, record });
        Ok(Admission {
            number: at as u16 + 2,
            members: members.collect(),
            loss: None,
        })
    }

    async fn call(
        &self,
        _: &raft::state::audit::Actor,
        _: Option<&[u8]>,
        kind: u16,
        body: &[u8],
    ) -> RpcResult<Vec<u8>> {
        match kind {
            ECHO => Ok(wire::encode(ECHO + 1, |out| out.extend(body))),
            _ => Err(ErrorCode::InvalidRequest.with("no such operation")),
        }
    }
}

fn call(caller: &Identity, address: SocketAddr, kind: u16) -> Result<String> {
    let request = wire::encode(kind, |out| "text".to_owned().encode_raw(out));
    let body = call_at(
        caller,
        address,
        &request,
        kind + 1,
        Duration::ZERO,
        Effect::ReadOnly,
    )?;
    Ok(String::decode(&body[..]).unwrap())
}

/// Issues a token that points to `address`.
fn token(member: &Identity, address: SocketAddr, ttl: Duration) -> String {
    Token::issue(member, address.to_string(), ttl).unwrap()
}

const HOUR: Duration = Duration::from_secs(3600);

fn join_in(dir: &Path, token: &str, name: &str) -> Result<NodeRecord> {
    join(
        &DataDir::lock(dir).unwrap(),
        token,
        &new_node(name),
        super::join_client::Replaces::Nobody,
    )
}

#[track_caller]
fn refused<T>(result: Result<T>, words: &[&str]) {
    let line = result.err().expect("a refusal").to_string();
    assert!(
        words.iter().all(|word| line.contains(word)) && !line.contains('\n'),
        "{line}"
    );
}

#[test]
fn a_call_returns_its_response_or_the_nodes_own_error() {
    let (dir, founder) = init_cluster("c");
    let results = with_server(dir.path(), move |address| {
        [ECHO, 200].map(|kind| call(&founder, address, kind))
    });
    assert_eq!(
        results,
        [
            Ok("text".to_owned()),
            Err(Error::usage("no such operation"))
        ]
    );
}

#[test]
fn a_node_of_another_cluster_is_refused_in_the_handshake() {
    let (dir, served) = init_cluster("one");
    let (_other_dir, mut stranger) = init_cluster("two");
    with_server(dir.path(), move |address| {
        let echo = |who: &Identity| call(who, address, ECHO);
        refused(echo(&stranger), &["certificate"]);
        // It trusts the served cluster and knows its ids, but has no certificate from it.
        stranger.ca_certificate.clone_from(&served.ca_certificate);
        stranger.record = served.record;
        assert!(echo(&stranger).is_err());
    });
}

#[test]
fn a_hello_of_another_cluster_is_refused_by_name() {
    let (dir, mut mistaken) = init_cluster("one");
    mistaken.record.cluster = vec![9; 16];
    let echo = move |address| call(&mistaken, address, ECHO);
    refused(with_server(dir.path(), echo), &["belongs to the cluster"]);
}

/// Sends bytes to the cluster port over TLS without a client certificate, and returns the reply.
async fn send_unauthenticated(
    address: SocketAddr,
    config: rustls::ClientConfig,
    bytes: &[u8],
) -> Vec<u8> {
    let stream = Stream::connect(address).await.unwrap();
    let name = super::tls::name(NodeId::default()).unwrap();
    let mut stream = stream.connect_tls(config.into(), name).await.unwrap();
    let _ = stream.write_all(bytes).await;
    let mut received = vec![0; 1000];
    let count = stream.read(&mut received).await.unwrap_or(0);
    received.truncate(count);
    received
}

#[test]
fn a_peer_without_a_certificate_can_only_request_to_join() {
    let (dir, founder) = init_cluster("c");
    with_server(dir.path(), move |address| {
        let config = joining_client(
            &founder.ca.as_ref().unwrap().fingerprint,
            &founder.public_key().unwrap(),
        )
        .unwrap();
        let send = |config: &rustls::ClientConfig, bytes: &[u8]| {
            let reply = block_on(send_unauthenticated(address, config.clone(), bytes)).unwrap();
            String::from_utf8_lossy(&reply).into_owned()
        };
        let hello = Hello {
            cluster: founder.record.cluster,
            node: founder.record.node,
            purpose: PURPOSE_CONTROL,
            ..Hello::default()
        };
        let hello = encode(RpcKind::Hello, &hello);
        let join = encode(RpcKind::Join, &Join::default());
        assert!(send(&config, &hello).contains("members only"));
        assert!(send(&config, &join).contains("invalid or incomplete token"));
        // A message above the size limit, and a message of another protocol.
        assert_eq!(send(&config, &[&join[..8], &[0xff; 500]].concat()), "");
        assert_eq!(send(&config, b"GET / HTTP/1.1\r\n\r\n"), "");
        // A peer that does not negotiate the join protocol gets no reply.
        let mut stranger = (*config).clone();
        stranger.alpn_protocols.clear();
        assert_eq!(send(&stranger, &join), "");
    });
}

#[test]
fn a_node_joins_and_connects_to_members() {
    let (dir, founder) = init_cluster("c");
    with_server(dir.path(), move |address| {
        let new = tempfile::tempdir().unwrap();
        let joined = join_in(new.path(), &token(&founder, address, HOUR), "m").unwrap();
        assert_eq!((joined.number(), joined.cluster_name.as_str()), (2, "c"));
        assert_eq!(joined.members[&2].address, "127.0.0.1:0");
        let identity = identity::load(new.path()).unwrap();
        assert_eq!(identity.record, joined);

        let keys = ClusterKeys::new(identity, Box::new(|_| Ok(()))).unwrap();
        let dialler = Dialler::new(keys.clone(), &joined, 0, 3, 1);
        let impostor = Dialler::new(
            keys.clone(),
            &NodeRecord {
                number: 77,
                ..joined.clone()
            },
            0,
            3,
            1,
        );
        let pretender = Dialler::new(keys, &founder.record, 0, 3, 1);
        let node = founder.record.node_id();
        let address = &address.to_string();
        let public_key = founder.public_key().unwrap();
        let member = &MemberRecord {
            node_id: node.0.into(),
            public_key,
            ..MemberRecord::default()
        };
        block_on(async {
            let (mut stream, hello) = dialler
                .connect(address, member, PURPOSE_RAFT, None)
                .await
                .unwrap();
            assert_eq!(
                (hello.cores, NodeId(hello.node.try_into().unwrap())),
                (1, node)
            );
            let mut bytes = [0; 16];
            assert_eq!(stream.read(&mut bytes).await.unwrap(), 16);
            assert_eq!(bytes[..], joined.node);

            let refusal =
                |result: io::Result<(Stream, Hello)>| result.err().expect("a refusal").to_string();
            let impostor = refusal(impostor.connect(address, member, PURPOSE_RAFT, None).await);
            assert!(
                impostor.contains("another member has that number"),
                "{impostor}"
            );
            let unknown = refusal(dialler.connect(address, member, 9, None).await);
            assert!(unknown.contains("purpose 9"), "{unknown}");
            let pretended = refusal(pretender.connect(address, member, PURPOSE_DATA, None).await);
            assert!(
                pretended.contains("does not belong to the node"),
                "{pretended}"
            );
            let other_key = MemberRecord {
                public_key: vec![7; 32],
                ..member.clone()
            };
            let forged = refusal(
                dialler
                    .connect(address, &other_key, PURPOSE_DATA, None)
                    .await,
            );
            assert!(forged.contains("pinned key"), "{forged}");
            let other = MemberRecord {
                node_id: joined.node_id().0.into(),
                ..MemberRecord::default()
            };
            let elsewhere = refusal(dialler.connect(address, &other, PURPOSE_DATA, None).await);
            assert!(elsewhere.contains("certificate"), "{elsewhere}");
        })
        .unwrap();
    });
}

#[test]
fn a_refused_node_can_retry() {
    let (dir, founder) = init_cluster("c");
    with_server(dir.path(), move |address| {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [first, second] = [(); 2].map(|()| token(&founder, address, HOUR));
        refused(
            join_in(dirs[0].path(), &first, "unlucky"),
            &["cannot join through", "no leader"],
        );
        // The first attempt was committed: other nodes cannot use its token or name, and a retry gets its number.
        refused(
            join_in(dirs[1].path(), &first, "m"),
            &["another node used the token"],
        );
        refused(
            join_in(dirs[1].path(), &second, "unlucky"),
            &["the name unlucky is taken", "--node"],
        );
        assert_eq!(join_in(dirs[1].path(), &second, "m").unwrap().number(), 3);
        assert_eq!(
            join_in(dirs[0].path(), &first, "unlucky").unwrap().number(),
            2
        );
        refused(
            join_in(dirs[0].path(), &second, "m"),
            &["already holds a node"],
        );
    });
}

#[test]
fn a_failed_join_reports_the_cause() {
    let (dir, founder) = init_cluster("one");
    let (_other_dir, other) = init_cluster("two");
    with_server(dir.path(), move |address| {
        let new = tempfile::tempdir().unwrap();
        let join = |token: &str| join_in(new.path(), token, "m");
        refused(
            join(&token(&founder, address, Duration::ZERO)),
            &["expired", "hamster token"],
        );
        // Another node listens at the address, or intercepts the connection.
        refused(
            join(&token(&other, address, HOUR)),
            &["not the member that issued the token", &address.to_string()],
        );
        let closed_port = "127.0.0.1:1".parse().unwrap();
        refused(
            join(&token(&founder, closed_port, HOUR)),
            &["cannot connect to 127.0.0.1:1"],
        );
        refused(join("hamster-join-"), &["whole line"]);
        assert!(!identity::exists(new.path()));
        assert!(join(&token(&founder, address, HOUR)).is_ok());
    });
}

#[test]
fn the_wire_format_is_stable() {
    let hello = Hello {
        cluster: vec![1, 2],
        node: vec![3],
        purpose: PURPOSE_CONTROL,
        cores: 2,
        ..Hello::default()
    };
    let frame = encode(RpcKind::Hello, &hello);
    let sum = hex::encode(&frame[12..16]);
    assert_eq!(
        hex::encode(&frame),
        format!("484d4350030001000b000000{sum}0a0201021201031801 2002").replace(' ', "")
    );
}

#[test]
fn a_parked_connection_resumes_without_losing_bytes() {
    let (_dir, identity) = init_cluster("c");
    let node = identity.record.node_id();
    let keys = ClusterKeys::new(identity, Box::new(|_| Ok(()))).unwrap();
    block_on(async move {
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let client = keys.client();
        let sent: Vec<u8> = (0..100_000).map(|at| (at % 251) as u8).collect();
        let mut received = vec![0; sent.len()];
        let expected = sent.clone();
        let near = spawn(async move {
            let stream = Stream::connect(address).await.unwrap();
            let mut stream = stream
                .connect_tls(client, tls::name(node).unwrap())
                .await
                .unwrap();
            stream.write_all(&sent).await.unwrap();
            let mut response = [0; 2];
            stream.read(&mut response).await.unwrap();
            response
        });
        let mut far = listener
            .accept()
            .await
            .unwrap()
            .accept_cluster_tls(keys.server())
            .await
            .unwrap();
        // More has arrived than is read here.
        let mut filled = far.read(&mut received[..10]).await.unwrap();
        let mut far: Stream = far.park().unwrap().into_stream();
        while filled < received.len() {
            filled += far.read(&mut received[filled..]).await.unwrap();
        }
        assert!(received == expected);
        // Nothing is left to read now.
        let mut far: Stream = far.park().unwrap().into_stream();
        far.write_all(b"ok").await.unwrap();
        assert_eq!(near.await, Some(*b"ok"));
    })
    .unwrap();
}

#[test]
fn a_truncated_tls_record_is_an_error_not_a_clean_close() {
    let (_dir, identity) = init_cluster("c");
    let name = tls::name(identity.record.node_id()).unwrap();
    let keys = ClusterKeys::new(identity, Box::new(|_| Ok(()))).unwrap();
    block_on(async move {
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let client = keys.client();
        let near = spawn_thread("near", move || {
            let mut socket = std::net::TcpStream::connect(address).unwrap();
            let mut session = rustls::ClientConnection::new(client, name).unwrap();
            while session.is_handshaking() {
                session.complete_io(&mut socket).unwrap();
            }
            session.writer().write_all(&[7; 40_000]).unwrap();
            let mut records = Vec::new();
            while session.wants_write() {
                session.write_tls(&mut records).unwrap();
            }
            // The last record is shorter than its header declares.
            records.extend([23, 3, 3, 65, 0]);
            records.extend([0; 16_000]);
            socket.write_all(&records).unwrap();
        })
        .unwrap();
        let mut far = listener
            .accept()
            .await
            .unwrap()
            .accept_cluster_tls(keys.server())
            .await
            .unwrap();
        near.join().unwrap();
        let mut received = 0;
        let mut buffer = vec![0; 100_000];
        while received < 40_000 {
            received += far.read(&mut buffer).await.unwrap();
        }
        assert!(far.read(&mut buffer).await.is_err());
    })
    .unwrap();
}
