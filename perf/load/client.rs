//! One HTTP/1.1 connection, which sends a request and then receives its response.

use std::io::{Error, ErrorKind, Result};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;

use engine::io::Stream;
use httparse::Status;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};

use crate::sign::{Body, CHUNK_BYTES, Signer, Signing};

/// The most bytes that one system call sends or receives.
const BUFFER_BYTES: usize = 4 * CHUNK_BYTES;

/// The summary of a response.
pub struct Response {
    pub status: u16,
    pub body_bytes: u64,
    /// The server closes the connection after it.
    pub closes: bool,
    pub etag: String,
}

impl Response {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }
}

/// A connection.
pub struct Client {
    stream: Stream,
    out: Vec<u8>,
    input: Vec<u8>,
    /// The part of `input` that is received and not yet used.
    unused: Range<usize>,
}

fn malformed(why: impl ToString) -> Error {
    Error::new(ErrorKind::InvalidData, why.to_string())
}

/// Returns the settings for TLS 1.3 that trust only the certificate in a PEM file.
pub fn trusting(path: &str) -> Result<Arc<ClientConfig>> {
    let certificate = CertificateDer::from_pem_file(path).map_err(malformed)?;
    let mut roots = RootCertStore::empty();
    roots.add(certificate).map_err(malformed)?;
    let provider = hamster_node::tls::provider();
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.enable_secret_extraction = true;
    Ok(Arc::new(config))
}

impl Client {
    pub async fn connect(address: SocketAddr, tls: Option<&Arc<ClientConfig>>) -> Result<Client> {
        let mut stream = Stream::connect(address).await?;
        if let Some(config) = tls {
            stream = stream
                .connect_tls(config.clone(), address.ip().into())
                .await?;
        }
        Ok(Client {
            stream,
            out: Vec::new(),
            input: vec![0; BUFFER_BYTES],
            unused: 0..0,
        })
    }

    /// Sends a request whose head `signer` has just made.
    pub async fn send(&mut self, head: &str, signer: &mut Signer, body: &Body) -> Result<()> {
        self.out.clear();
        self.out.extend_from_slice(head.as_bytes());
        for chunk in body.chunks() {
            if self.out.len() >= BUFFER_BYTES {
                self.stream.write_all(&self.out).await?;
                self.out.clear();
            }
            let line =
                (body.signing == Signing::Chunks).then(|| signer.chunk_line(body, chunk.len()));
            let (before, after) = line
                .as_ref()
                .map_or((&b""[..], &b""[..]), |line| (line.as_bytes(), b"\r\n"));
            [before, chunk, after]
                .into_iter()
                .for_each(|bytes| self.out.extend_from_slice(bytes));
        }
        self.stream.write_all(&self.out).await
    }

    async fn fill(&mut self) -> Result<()> {
        self.input.copy_within(self.unused.clone(), 0);
        let kept = self.unused.len();
        match self.stream.read(&mut self.input[kept..]).await? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            count => self.unused = 0..kept + count,
        }
        Ok(())
    }

    /// Receives until `parse` has a value, and consumes the bytes that it has used.
    async fn parse<T>(&mut self, parse: impl Fn(&[u8]) -> Result<Status<(usize, T)>>) -> Result<T> {
        loop {
            if let Status::Complete((used, value)) = parse(&self.input[self.unused.clone()])? {
                self.unused.start += used;
                return Ok(value);
            }
            self.fill().await?;
        }
    }

    /// Passes the next `bytes` to `sink`.
    async fn take(&mut self, mut bytes: u64, mut sink: impl FnMut(&[u8])) -> Result<()> {
        while bytes > self.unused.len() as u64 {
            bytes -= self.unused.len() as u64;
            sink(&self.input[std::mem::take(&mut self.unused)]);
            self.fill().await?;
        }
        sink(&self.input[self.unused.start..][..bytes as usize]);
        self.unused.start += bytes as usize;
        Ok(())
    }

    /// Receives the response to a HEAD request.
    pub async fn receive_head(&mut self) -> Result<Response> {
        let (mut response, _) = self.parse(parse_head).await?;
        response.body_bytes = 0;
        Ok(response)
    }

    /// Receives a whole response, and discards its body.
    pub async fn receive(&mut self) -> Result<Response> {
        self.receive_into(|_| {}).await
    }

    /// Receives a response and its XML. Fails if a slow operation reports an error after a status of 200.
    pub async fn receive_document(&mut self) -> Result<(Response, String)> {
        let mut body = Vec::new();
        let response = self
            .receive_into(|bytes| body.extend_from_slice(bytes))
            .await?;
        let document = String::from_utf8(body).map_err(malformed)?;
        if response.is_success() && document.contains("<Error>") {
            return Err(Error::other("error after status 200"));
        }
        Ok((response, document))
    }

    async fn receive_into(&mut self, mut sink: impl FnMut(&[u8])) -> Result<Response> {
        let (mut response, is_chunked) = self.parse(parse_head).await?;
        self.take(response.body_bytes, &mut sink).await?;
        let mut has_more = is_chunked;
        while has_more {
            let size = self
                .parse(|bytes| httparse::parse_chunk_size(bytes).map_err(malformed))
                .await?;
            self.take(size, &mut sink).await?;
            self.take("\r\n".len() as u64, |_| {}).await?;
            response.body_bytes += size;
            has_more = size > 0;
        }
        Ok(response)
    }
}

/// Parses the head of a response, and says whether its body is chunked.
fn parse_head(bytes: &[u8]) -> Result<Status<(usize, (Response, bool))>> {
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut head = httparse::Response::new(&mut headers);
    let Status::Complete(used) = head.parse(bytes).map_err(malformed)? else {
        return Ok(Status::Partial);
    };
    let header = |name: &str| {
        head.headers
            .iter()
            .find(|it| it.name.eq_ignore_ascii_case(name))
            .map(|it| it.value)
    };
    let length = header("content-length")
        .map(|text| String::from_utf8_lossy(text).parse())
        .transpose();
    let response = Response {
        status: head.code.unwrap_or_default(),
        body_bytes: length.map_err(malformed)?.unwrap_or(0),
        closes: header("connection").is_some_and(|value| value.eq_ignore_ascii_case(b"close")),
        etag: String::from_utf8_lossy(header("etag").unwrap_or_default()).into_owned(),
    };
    Ok(Status::Complete((
        used,
        (response, header("transfer-encoding").is_some()),
    )))
}
