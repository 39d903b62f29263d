//! The URL of another server.

use std::io::ErrorKind;
use std::net::{TcpStream, ToSocketAddrs};
use std::str::FromStr;

use http::{Request, Uri};

use crate::limits::CONNECT_TIMEOUT;

/// The URL of a server, without a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// `http` or `https`.
    scheme: &'static str,
    /// The host, with the port unless it is the scheme's default port. Browsers send the host in this form, and
    /// signatures cover it.
    host: String,
}

impl FromStr for Endpoint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Endpoint, &'static str> {
        const EXPECTED: &str = "expected http://HOST:PORT or https://HOST:PORT";
        let uri: Uri = text.parse().map_err(|_| EXPECTED)?;
        let (scheme, default_port) = match uri.scheme_str() {
            Some("http") => ("http", ":80"),
            Some("https") => ("https", ":443"),
            _ => return Err(EXPECTED),
        };

        let is_bare = uri.path() == "/" && uri.query().is_none() && !text.contains('@');
        if !is_bare {
            return Err(EXPECTED);
        }

        let host = uri
            .authority()
            .ok_or(EXPECTED)?
            .as_str()
            .to_ascii_lowercase();
        Ok(Endpoint {
            scheme,
            host: host.strip_suffix(default_port).unwrap_or(&host).to_owned(),
        })
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}://{}", self.scheme, self.host)
    }
}

impl Endpoint {
    /// Returns a placeholder that stands for this cluster in error messages, for a client that needs no address.
    pub fn this_cluster() -> Endpoint {
        Endpoint {
            scheme: "http",
            host: "this-cluster".to_owned(),
        }
    }

    /// Whether every address of the server refuses connections, which means that no process listens on the port.
    /// Blocks.
    pub fn refuses_connections(&self) -> bool {
        let default_port = if self.scheme == "https" { 443 } else { 80 };
        let addresses = self
            .host
            .to_socket_addrs()
            .or_else(|_| format!("{}:{default_port}", self.host).to_socket_addrs());
        let Ok(mut addresses) = addresses else {
            return false;
        };

        addresses.all(|address| {
            TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)
                .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        })
    }

    /// Begins a request. `target` is an encoded path, with its query.
    pub fn request(&self, method: &str, target: &str) -> http::request::Builder {
        Request::builder()
            .method(method)
            .uri(format!("{self}{target}"))
            .header("host", &self.host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_scheme_and_a_host_as_a_browser_sends_it() {
        let parse = |text: &str| {
            text.parse::<Endpoint>()
                .map(|endpoint| endpoint.to_string())
                .ok()
        };
        assert_eq!(
            parse("https://S3.example.com:443/").as_deref(),
            Some("https://s3.example.com")
        );
        assert_eq!(
            parse("http://[::1]:443").as_deref(),
            Some("http://[::1]:443")
        );
        for text in [
            "host:9000",
            "ftp://host",
            "http://host/path",
            "http://user:secret@host",
            "http://host?a",
            "",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
