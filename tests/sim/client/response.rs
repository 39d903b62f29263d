//! A strict parser of HTTP responses, with helpers for their XML bodies.

use std::io::{Error, ErrorKind, Result};

/// A complete HTTP response.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Response {
    /// A header's value.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(other, _)| other.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.as_str())
    }

    /// Whether the server closes the connection after it.
    pub fn closes(&self) -> bool {
        self.header("connection")
            .is_some_and(|value| value.contains("close"))
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the S3 error code; empty if the body has none.
    pub fn code(&self) -> String {
        self.error_element("Code")
    }

    /// Returns the S3 error message; empty if the body has none.
    pub fn message(&self) -> String {
        self.error_element("Message")
    }

    /// Returns an element of the error document; empty if there is none.
    pub fn error_element(&self, name: &str) -> String {
        let text = if self.status < 400 {
            String::new()
        } else {
            self.text()
        };
        element(&text, name).unwrap_or_default().to_owned()
    }
}

/// The text of the first element with a name.
pub fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let start = xml.find(&format!("<{name}>"))? + name.len() + 2;
    let end = start + xml[start..].find(&format!("</{name}>"))?;
    Some(&xml[start..end])
}

/// Returns the unescaped text of the first element with a name.
pub fn text_of(xml: &str, name: &str) -> Option<String> {
    Some(
        quick_xml::escape::unescape(element(xml, name)?)
            .ok()?
            .into_owned(),
    )
}

/// The texts of all elements with a name.
pub fn elements<'a>(mut xml: &'a str, name: &str) -> Vec<&'a str> {
    let mut found = Vec::new();
    while let Some(text) = element(xml, name) {
        found.push(text);
        let past = text.as_ptr() as usize - xml.as_ptr() as usize + text.len();
        xml = &xml[past..];
    }
    found
}

/// Parses an HTTP date into seconds since 1970.
pub fn http_date(text: &str) -> Option<i64> {
    let date = jiff::civil::DateTime::strptime("%a, %d %b %Y %H:%M:%S GMT", text).ok()?;
    Some(jiff::tz::Offset::UTC.to_timestamp(date).ok()?.as_second())
}

/// Creates the error for a malformed response.
pub fn malformed(what: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidData, what.into())
}

/// Parses the head of the first response in `received`. Returns it with the offset of its body; `None` until the head
/// is complete.
pub fn parse_head(received: &[u8]) -> Result<Option<(Response, usize)>> {
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut response = httparse::Response::new(&mut headers);
    let start = match response
        .parse(received)
        .map_err(|error| malformed(error.to_string()))?
    {
        httparse::Status::Complete(start) => start,
        httparse::Status::Partial => return Ok(None),
    };
    let status = response.code.unwrap_or_default();
    if status < 200 {
        return Err(malformed(format!("unexpected interim response {status}")));
    }
    let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
    let headers: Vec<(String, String)> = response
        .headers
        .iter()
        .map(|header| (header.name.to_owned(), text(header.value)))
        .collect();
    Ok(Some((
        Response {
            status,
            headers,
            body: Vec::new(),
        },
        start,
    )))
}

/// Parses the first response in `received`. Returns it with its end offset; `None` until it is complete.
pub fn parse(received: &[u8], head_only: bool) -> Result<Option<(Response, usize)>> {
    let Some((mut response, start)) = parse_head(received)? else {
        return Ok(None);
    };
    let status = response.status;
    if head_only || status == 204 || status == 304 {
        return Ok(Some((response, start)));
    }
    if response.header("transfer-encoding").is_some() {
        let Some((body, length)) = dechunked(&received[start..])? else {
            return Ok(None);
        };
        response.body = body;
        return Ok(Some((response, start + length)));
    }
    let length = response
        .header("content-length")
        .and_then(|length| length.parse::<usize>().ok());
    let Some(end) = length.map(|length| start + length) else {
        return Err(malformed(format!(
            "response {status} has no valid Content-Length"
        )));
    };
    let Some(body) = received.get(start..end) else {
        return Ok(None);
    };
    response.body = body.to_vec();
    Ok(Some((response, end)))
}

/// Decodes a chunked body. Returns the content and the encoded length; `None` until the last chunk has arrived.
fn dechunked(bytes: &[u8]) -> Result<Option<(Vec<u8>, usize)>> {
    let mut content = Vec::new();
    let mut at = 0;
    loop {
        let (start, size) = match httparse::parse_chunk_size(&bytes[at..]) {
            Ok(httparse::Status::Complete((start, size))) => (at + start, size as usize),
            Ok(httparse::Status::Partial) => return Ok(None),
            Err(_) => return Err(malformed("a malformed chunk")),
        };
        let end = start + size;
        match bytes.get(end..end + 2) {
            None => return Ok(None),
            Some(b"\r\n") => content.extend_from_slice(&bytes[start..end]),
            Some(_) => return Err(malformed("a chunk does not match its declared size")),
        }
        at = end + 2;
        if size == 0 {
            return Ok(Some((content, at)));
        }
    }
}
