//! Tests the record layer of the cluster port against rustls's own, which earlier versions and the command line use.

use std::io::{self, Read, Write};
use std::net::TcpStream;

use engine::io::{Listener, Stream, block_on, spawn_thread};
use rustls::{ClientConnection, StreamOwned};

use super::{ClusterKeys, name};
use crate::cluster::tests::init_cluster;

type Client = StreamOwned<ClientConnection, TcpStream>;

/// Connects a client of rustls, on a thread, to a stream of the cluster port.
fn connect<T>(
    client: impl FnOnce(&mut Client) + Send + 'static,
    server: impl AsyncFnOnce(Stream) -> T,
) -> T {
    let (_dir, identity) = init_cluster("c");
    let name = name(identity.record.node_id()).unwrap();
    let keys = ClusterKeys::new(identity, Box::new(|_| Ok(()))).unwrap();
    let both = async {
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let config = keys.client();
        let near = move || {
            let mut stream = Client::new(
                ClientConnection::new(config, name).unwrap(),
                TcpStream::connect(address).unwrap(),
            );
            stream.flush().unwrap();
            client(&mut stream);
        };
        let near = spawn_thread("near", near).unwrap();
        (
            server(
                listener
                    .accept()
                    .await
                    .unwrap()
                    .accept_cluster_tls(keys.server())
                    .await
                    .unwrap(),
            )
            .await,
            near,
        )
    };
    let (result, near) = block_on(both).unwrap();
    near.join().unwrap();
    result
}

/// Returns the bytes before the end, and the end.
async fn read_all(stream: &mut Stream) -> (Vec<u8>, io::Result<()>) {
    let mut all = Vec::new();
    let mut buffer = vec![0; 50_000];
    loop {
        match stream.read(&mut buffer).await {
            Ok(count @ 1..) => all.extend(&buffer[..count]),
            end => return (all, end.map(drop)),
        }
    }
}

/// Returns the records that carry `bytes`, without sending them.
fn encrypt(client: &mut Client, bytes: &[u8]) -> Vec<u8> {
    client.conn.writer().write_all(bytes).unwrap();
    let mut records = Vec::new();
    while client.conn.wants_write() {
        client.conn.write_tls(&mut records).unwrap();
    }
    records
}

#[test]
fn bytes_cross_in_both_directions_while_either_side_changes_keys() {
    let sent: Vec<u8> = (0..1_000_000).map(|at| (at % 251) as u8).collect();
    let expected = sent.clone();
    let client = move |client: &mut Client| {
        for piece in sent.chunks(300_001) {
            client.write_all(piece).unwrap();
            client.conn.refresh_traffic_keys().unwrap();
        }
        client.conn.send_close_notify();
        client.flush().unwrap();
        let mut echo = Vec::new();
        client.read_to_end(&mut echo).unwrap();
        assert!(echo == sent);
    };
    connect(client, async |mut stream| {
        let (received, end) = read_all(&mut stream).await;
        assert!(received == expected && end.is_ok());
        // More records than one key protects in a test, and then more bytes than the send buffer holds.
        let (small, large) = received.split_at(2000);
        for piece in small.chunks(1).chain([large]) {
            stream.write_all(piece).await.unwrap();
        }
        stream.close().await.unwrap();
    });
}

#[test]
fn nothing_is_delivered_from_or_after_a_record_that_is_not_authentic() {
    type Attack = fn(&mut Client, &[u8]) -> Vec<u8>;
    let attacks: [(&str, Attack); 7] = [
        ("replayed", |_, first| first.to_vec()),
        ("dropped", |client, _| {
            encrypt(client, b"lost")[..0].to_vec()
        }),
        ("changed", |client, _| {
            encrypt(client, b"evil")
                .iter()
                .zip(0..)
                .map(|(byte, at)| byte ^ u8::from(at == 6))
                .collect()
        }),
        ("retyped", |client, _| {
            [&[22], &encrypt(client, b"evil")[1..]].concat()
        }),
        ("a close in plaintext", |_, _| vec![21, 3, 3, 0, 2, 1, 0]),
        ("too long", |_, _| vec![23, 3, 3, 255, 255]),
        ("endless key updates", |client, _| {
            (0..40).for_each(|_| client.conn.refresh_traffic_keys().unwrap());
            encrypt(client, b"")
        }),
    ];
    for (what, attack) in attacks {
        let client = move |client: &mut Client| {
            let first = encrypt(client, b"good");
            let records = [
                first.clone(),
                attack(client, &first),
                encrypt(client, b"later"),
            ]
            .concat();
            client.sock.write_all(&records).unwrap();
        };
        connect(client, async |mut stream| {
            for expected in [&b"good"[..], b""] {
                let (received, end) = read_all(&mut stream).await;
                assert_eq!(
                    (&received[..], end.map_err(|it| it.kind())),
                    (expected, Err(io::ErrorKind::InvalidData)),
                    "{what}"
                );
            }
        });
    }
}

/// Regression: fetching the alert for a refused handshake made rustls parse its input again, and panic.
#[test]
fn a_handshake_may_be_fragmented_and_any_damage_to_it_is_an_error() {
    let (_dir, identity) = init_cluster("c");
    let name = name(identity.record.node_id()).unwrap();
    let keys = ClusterKeys::new(identity, Box::new(|_| Ok(()))).unwrap();
    block_on(async {
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let connect = async || {
            (
                Stream::connect(listener.local_addr().unwrap())
                    .await
                    .unwrap(),
                listener.accept().await.unwrap(),
            )
        };
        let mut config = rustls::ClientConfig::clone(&keys.client());
        config.max_fragment_size = Some(40);
        let config = std::sync::Arc::new(config);
        let (near, far) = connect().await;
        let both = futures_lite::future::try_zip(
            near.connect_tls(config.clone(), name.clone()),
            far.accept_cluster_tls(keys.server()),
        );
        assert!(both.await.unwrap().1.peer_certificate().is_some());

        let mut client = ClientConnection::new(config, name).unwrap();
        let mut hello = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut hello).unwrap();
        }
        for at in 0..hello.len() {
            let (mut near, far) = connect().await;
            let mut damaged = hello.repeat(2);
            damaged[at] ^= 1 << (at % 8);
            near.write_all(&damaged).await.unwrap();
            near.close().await.unwrap();
            assert!(far.accept_cluster_tls(keys.server()).await.is_err());
        }
    })
    .unwrap();
}
