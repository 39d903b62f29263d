//! Tests of the admin port without a node behind it.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use hamster_node::admin::api::TABLE;
use hamster_node::checks;
use hamster_node::health::Stage;

use super::*;

fn serve(health: Arc<NodeHealth>) -> SocketAddr {
    let free = checks::port("--admin", "127.0.0.1:0".parse().unwrap()).unwrap();
    let admin = free.address;
    let addresses = Addresses {
        website: Vec::new(),
        s3: Vec::new(),
        listen: admin,
        admin,
        metrics: None,
    };
    let settings = Arc::default();
    let gateway = Gateway::default();
    start(Port {
        addresses,
        tls: None,
        sso: None,
        s3_has_tls: false,
        website_has_tls: false,
        settings,
        registry: StatsRegistry::new(1),
        health,
        gateway,
    })
    .unwrap();
    admin
}

/// Sends a request line with further headers, and returns the response.
fn send(address: SocketAddr, line: &str, headers: &str) -> String {
    let mut socket = TcpStream::connect(address).unwrap();
    let mut reply = Vec::new();
    // The server may respond and close before it has read all of a long head.
    let _ = write!(
        socket,
        "{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}\r\n"
    );
    let _ = socket.read_to_end(&mut reply);
    String::from_utf8(reply).unwrap()
}

#[test]
fn readiness_names_the_conditions_that_the_node_waits_for() {
    let health = Arc::<NodeHealth>::default();
    let address = serve(health.clone());
    let reply = send(address, "GET /health/ready", "");
    assert!(
        reply.starts_with("HTTP/1.1 503 ") && reply.ends_with("\r\n\r\nwaits for: start\n"),
        "{reply}"
    );
    health.set_stage(Stage::Serving);
    assert!(send(address, "GET /health/ready", "").starts_with("HTTP/1.1 200 OK\r\n"));
}

#[test]
fn metrics_are_served_and_head_has_the_length_without_the_body() {
    let address = serve(Arc::default());
    let reply = send(address, "GET /metrics?x", "");
    assert!(
        reply.contains("version=0.0.4") && reply.contains("hamster_ready 0"),
        "{reply}"
    );
    let reply = send(address, "HEAD /health/live", "");
    assert!(
        reply.contains("content-length: 5\r\n") && reply.ends_with("\r\n\r\n"),
        "{reply}"
    );
}

#[test]
fn other_methods_paths_and_heads_are_refused() {
    let address = serve(Arc::default());
    let long = format!("x: {}\r\n", "y".repeat(200_000));
    for (line, headers, status) in [
        ("POST /metrics", "", 405),
        ("GET /secret", "", 404),
        ("GET /assets/..%2fmod.rs", "", 404),
        ("rubbish", "", 400),
        ("GET /", &long, 431),
    ] {
        let reply = send(address, line, headers);
        assert!(
            reply.starts_with(&format!("HTTP/1.1 {status} ")),
            "{line}: {reply}"
        );
    }
}

#[test]
fn every_route_but_sign_in_refuses_a_caller_without_credentials() {
    let address = serve(Arc::default());
    let document = openapi::document();
    let paths = document["paths"].as_object().unwrap();
    assert!(paths.len() > TABLE.len());
    let sign_in = [
        session::SIGN_IN,
        sso::SSO,
        sso::START,
        sso::FINISH,
        sso::CHOOSE,
    ];
    for (path, methods) in paths
        .iter()
        .filter(|(path, _)| !sign_in.contains(&path.as_str()))
    {
        for method in methods.as_object().unwrap().keys() {
            for headers in ["", "Authorization: Bearer 00\r\n"] {
                let reply = send(
                    address,
                    &format!("{} {path}", method.to_uppercase()),
                    headers,
                );
                assert!(
                    reply.starts_with("HTTP/1.1 401 "),
                    "{method} {path}: {reply}"
                );
            }
        }
    }
}

#[test]
fn idle_connections_cannot_lock_a_client_out() {
    let address = serve(Arc::default());
    let idle: Vec<_> = (0..ADMIN_CONNECTIONS_MAX + 8)
        .map(|_| TcpStream::connect(address).unwrap())
        .collect();
    assert!(send(address, "GET /health/live", "").starts_with("HTTP/1.1 200 "));
    idle[0]
        .set_read_timeout(Some(std::time::Duration::from_secs(5)))
        .unwrap();
    assert_eq!(
        (&idle[0]).read(&mut [0]).unwrap(),
        0,
        "the oldest was closed"
    );
}

/// The panic hook belongs to the process, so the test runs again in a child.
#[test]
fn a_panic_on_the_admin_port_fails_its_request_and_one_on_another_thread_aborts() {
    use std::os::unix::process::ExitStatusExt;

    const CHILD: &str = "HAMSTER_TEST_PANICS";
    if std::env::var_os(CHILD).is_none() {
        let child = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["a_panic_on_the_admin_port", "--nocapture"])
            .env(CHILD, "1")
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&child.stderr);
        assert!(said.contains("a bug on a core"), "{said}");
        assert_eq!(child.status.signal(), Some(signal_hook::consts::SIGABRT));
        return;
    }
    hamster_node::fatal::abort_on_panic();
    let free = checks::port("--admin", "127.0.0.1:0".parse().unwrap()).unwrap();
    let router = Router::new()
        .route(
            "/bug",
            get(async || -> String { panic!("a bug in a handler") }),
        )
        .route("/", get(async || "well"));
    let listener = Listener {
        name: "admin",
        connections_max: ADMIN_CONNECTIONS_MAX,
        settings: Arc::default(),
        tls: None,
        router,
    };
    listener.start(free.address).unwrap();
    assert_eq!(send(free.address, "GET /bug", ""), "");
    assert!(send(free.address, "GET /", "").ends_with("well"));
    assert_eq!(hamster_node::telemetry::event_log::panics(), 1);
    let core = engine::io::spawn_thread("core", || panic!("a bug on a core")).unwrap();
    drop(core.join());
}
