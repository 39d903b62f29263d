//! The admin port: metrics and health over plain HTTP/1.1, one request per connection.
//!
//! | path            | response                                                           |
//! |-----------------|--------------------------------------------------------------------|
//! | `/metrics`      | Prometheus text                                                    |
//! | `/health/live`  | 200 while the process responds                                     |
//! | `/health/ready` | 200 when the node serves, else 503 with the reasons                |
//!
//! The port is read-only and has no authentication, so it listens on loopback by default.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use engine::io::{Listener, Stream, timeout};

use crate::net::accept::accept;
use crate::telemetry::metrics::{self, StatsRegistry};

/// The maximum length of a request head.
const HEAD_BYTES_MAX: usize = 8 * 1024;
const HEADERS_MAX: usize = 64;
/// The timeout for receiving a request and sending its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves the admin port on this core, forever.
pub async fn serve_admin(listener: Listener, registry: Arc<StatsRegistry>) {
    let serve = |stream, slot| {
        let registry = Arc::clone(&registry);
        async move {
            // An I/O error or a timeout affects only this client's connection.
            let _ = timeout(REQUEST_TIMEOUT, serve_connection(stream, &registry)).await;
            drop(slot);
        }
    };
    accept("admin", listener, serve).await;
}

async fn serve_connection(mut stream: Stream, registry: &StatsRegistry) -> io::Result<()> {
    let mut head = Vec::with_capacity(1024);
    let reply = loop {
        match parse(&head) {
            Parsed::Request { method, path } => break respond(&method, &path, registry),
            Parsed::Partial if head.len() < HEAD_BYTES_MAX => {}
            Parsed::Partial => {
                break Reply::line("431 Request Header Fields Too Large", "the request head is too long");
            }
            Parsed::Malformed => break Reply::line("400 Bad Request", "the request head is malformed"),
        }
        let mut chunk = [0; 1024];
        let read = stream.read(&mut chunk).await?;
        if read == 0 {
            return Ok(());
        }
        head.extend_from_slice(&chunk[..read]);
    };
    stream.write_all(&reply.encode()).await?;
    stream.close().await
}

#[derive(Debug, PartialEq, Eq)]
enum Parsed {
    Request { method: String, path: String },
    Partial,
    Malformed,
}

fn parse(head: &[u8]) -> Parsed {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(head) {
        Ok(httparse::Status::Partial) => Parsed::Partial,
        Ok(httparse::Status::Complete(_)) => {
            let target = request.path.unwrap_or_default();
            let path = target.split_once('?').map_or(target, |(path, _)| path);
            Parsed::Request { method: request.method.unwrap_or_default().to_owned(), path: path.to_owned() }
        }
        Err(_) => Parsed::Malformed,
    }
}

struct Reply {
    status: &'static str,
    content_type: &'static str,
    allow: bool,
    body: String,
    without_body: bool,
}

impl Reply {
    fn line(status: &'static str, text: &str) -> Self {
        Self::new(status, "text/plain; charset=utf-8", format!("{text}\n"))
    }

    fn new(status: &'static str, content_type: &'static str, body: String) -> Self {
        Self { status, content_type, allow: false, body, without_body: false }
    }

    fn encode(&self) -> Vec<u8> {
        let allow = if self.allow { "Allow: GET, HEAD\r\n" } else { "" };
        let mut bytes = format!(
            "HTTP/1.1 {}\r\nContent-Type: {}\r\nContent-Length: {}\r\n{allow}Cache-Control: no-store\r\nConnection: close\r\n\r\n",
            self.status,
            self.content_type,
            self.body.len()
        )
        .into_bytes();
        if !self.without_body {
            bytes.extend_from_slice(self.body.as_bytes());
        }
        bytes
    }
}

fn respond(method: &str, path: &str, registry: &StatsRegistry) -> Reply {
    let mut reply = match path {
        "/metrics" => {
            Reply::new("200 OK", "text/plain; version=0.0.4; charset=utf-8", metrics::render(registry))
        }
        "/health/live" => Reply::line("200 OK", "live"),
        "/health/ready" => match registry.waits_for().as_slice() {
            [] => Reply::line("200 OK", "ready"),
            waits => Reply::line("503 Service Unavailable", &format!("waits for: {}", waits.join(", "))),
        },
        _ => Reply::line("404 Not Found", "this port serves /metrics, /health/live and /health/ready"),
    };
    match method {
        "GET" => {}
        "HEAD" => reply.without_body = true,
        _ => {
            reply = Reply::line("405 Method Not Allowed", "this port accepts only GET and HEAD");
            reply.allow = true;
        }
    }
    reply
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;

    use engine::io::{block_on, spawn, spawn_thread};

    use super::*;

    /// Sends `request` over a plain socket, and returns the response.
    fn send(registry: Arc<StatsRegistry>, request: Vec<u8>) -> String {
        block_on(async move {
            let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
            let address = listener.local_addr().unwrap();
            drop(spawn(serve_admin(listener, registry)));
            let (done, result) = flume::bounded(1);
            let client = move || {
                let mut socket = TcpStream::connect(address).unwrap();
                let mut reply = Vec::new();
                // The server may respond and close before it has read all of a long head.
                let _ = socket.write_all(&request);
                let _ = socket.read_to_end(&mut reply);
                drop(done.send(String::from_utf8(reply).unwrap()));
            };
            let _thread = spawn_thread("client", client).unwrap();
            result.recv_async().await.unwrap()
        })
        .unwrap()
    }

    #[test]
    fn readiness_names_what_is_waited_for() {
        let registry = StatsRegistry::new(1);
        let request = || b"GET /health/ready HTTP/1.1\r\nHost: x\r\n\r\n".to_vec();
        let reply = send(Arc::clone(&registry), request());
        assert!(
            reply.starts_with("HTTP/1.1 503 ") && reply.ends_with("\r\n\r\nwaits for: start\n"),
            "{reply}"
        );
        registry.set_waits_for(vec![]);
        let reply = send(registry, request());
        assert!(
            reply.starts_with("HTTP/1.1 200 OK\r\n") && reply.contains("Connection: close\r\n"),
            "{reply}"
        );
    }

    #[test]
    fn metrics_are_served_and_head_has_the_length_without_the_body() {
        let reply = send(StatsRegistry::new(1), b"GET /metrics?x HTTP/1.1\r\n\r\n".to_vec());
        assert!(reply.contains("version=0.0.4") && reply.contains("hamster_ready 0"), "{reply}");
        let reply = send(StatsRegistry::new(1), b"HEAD /health/live HTTP/1.1\r\n\r\n".to_vec());
        assert!(reply.contains("Content-Length: 5\r\n") && reply.ends_with("\r\n\r\n"), "{reply}");
    }

    #[test]
    fn other_methods_paths_and_heads_are_refused() {
        for (request, status) in [
            (b"POST /metrics HTTP/1.1\r\n\r\n".to_vec(), "405"),
            (b"GET /secret HTTP/1.1\r\n\r\n".to_vec(), "404"),
            (b"rubbish\r\n\r\n".to_vec(), "400"),
            ([b"GET / HTTP/1.1\r\nx: ".to_vec(), vec![b'y'; HEAD_BYTES_MAX]].concat(), "431"),
        ] {
            let reply = send(StatsRegistry::new(1), request);
            assert!(reply.starts_with(&format!("HTTP/1.1 {status} ")), "{status}: {reply}");
        }
    }
}
