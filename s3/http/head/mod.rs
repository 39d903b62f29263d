//! Parses and validates the head of an HTTP/1.1 request: the request line and the headers.
//!
//! Once the whole head has arrived, the parser copies it into the [`RequestHead`] (a memcpy of some
//! 600 bytes) and records the positions of its parts, so that the head outlives the receive buffer
//! without an allocation per header. A connection reuses this memory for its next request.
//!
//! The server looks up dozens of headers that a typical request does not have. To make that cheap, the parser records
//! the names in a bit mask. It also marks the [routine](ROUTINE_HEADERS) headers, so that the checks for features can
//! skip them.
//!
//! To prevent request smuggling, the parser rejects everything that two HTTP parsers could read differently:
//!
//! - a bare CR or LF, a folded header, or a space before the colon;
//! - more than one Content-Length, or Content-Length together with Transfer-Encoding;
//! - any transfer coding except `chunked`;
//! - more than one Host;
//! - a Host that differs from the host in the request target. The signature covers only the header, so the target could
//!   refer to another bucket.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::ops::Range;

use smallvec::SmallVec;

use super::uri::{self, Plus, Query, QueryIndex};
use crate::error::{Code, S3Error};

/// The maximum size of a head (request line and headers), in bytes.
pub const HEAD_BYTES_MAX: usize = 64 * 1024;
/// A buffer larger than this is freed rather than reused for the next head.
const KEEP_BYTES: usize = 8 * 1024;
/// The maximum number of headers.
pub const HEADERS_MAX: usize = 100;
/// The headers that make a request conditional (RFC 9110, 13.1).
pub const CONDITIONS: [&str; 4] = [
    "if-match",
    "if-none-match",
    "if-modified-since",
    "if-unmodified-since",
];

/// The headers that ordinary requests carry. They ask for no feature and protect nothing, so
/// [`RequestHead::feature_headers`] leaves them out. Any other header is checked, even if it is unknown.
pub const ROUTINE_HEADERS: [&str; 15] = [
    "host",
    "authorization",
    "x-amz-date",
    "x-amz-content-sha256",
    "content-length",
    "content-type",
    "user-agent",
    "accept",
    "accept-encoding",
    "amz-sdk-invocation-id",
    "amz-sdk-request",
    "connection",
    "date",
    "expect",
    "range",
];

/// The request's method.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[allow(missing_docs)]
pub enum Method {
    #[default]
    Get,
    Head,
    Put,
    Post,
    Delete,
    Options,
    /// Any other method; S3 uses none.
    Other,
}

impl Method {
    fn parse(name: &str) -> Method {
        match name {
            "GET" => Method::Get,
            "HEAD" => Method::Head,
            "PUT" => Method::Put,
            "POST" => Method::Post,
            "DELETE" => Method::Delete,
            "OPTIONS" => Method::Options,
            _ => Method::Other,
        }
    }
}

/// A range of the head's bytes. Offsets of up to 64 KiB need 17 bits, so `u16` is too small.
#[derive(Debug, Clone, Copy, Default)]
struct Span {
    start: u32,
    end: u32,
}

impl Span {
    fn of(whole: &[u8], part: &[u8]) -> Span {
        // Both point into one slice, so the distance of their starts is the offset.
        let start = part.as_ptr() as usize - whole.as_ptr() as usize;
        Span {
            start: start as u32,
            end: (start + part.len()) as u32,
        }
    }

    /// Appends `part` to `whole`, and returns its position there.
    fn append(whole: &mut Vec<u8>, part: &[u8]) -> Span {
        let start = whole.len();
        whole.extend_from_slice(part);
        Span {
            start: start as u32,
            end: whole.len() as u32,
        }
    }

    #[inline]
    fn range(self) -> Range<usize> {
        self.start as usize..self.end as usize
    }
}

/// One header line.
#[derive(Debug, Clone, Copy)]
struct Line {
    name: Span,
    /// The position of the name in `RequestHead::lower_names`.
    lower_name: Span,
    value: Span,
    /// This is the first line of one of the [`ROUTINE_HEADERS`].
    is_routine: bool,
}

/// The head of one request. Create one per connection and parse each head into it.
#[derive(Debug, Default)]
pub struct RequestHead {
    bytes: Vec<u8>,
    /// How many bytes of the input have been searched without finding the end.
    scanned: usize,
    method: Method,
    method_text: Span,
    authority: Option<Span>,
    path: Span,
    query: Span,
    query_index: QueryIndex,
    headers: Vec<Line>,
    /// The names of the headers in lower case, one after the other.
    lower_names: Vec<u8>,
    /// The number of headers sent as header lines; the rest come from a presigned query.
    sent: usize,
    /// A one-word Bloom filter of the header names (see [`name_bit`]): most lookups are for absent
    /// headers.
    name_filter: u64,
    http_1_0: bool,
    content_length: Option<u64>,
    chunked: bool,
    keep_alive: bool,
    expect_continue: bool,
    host: Option<Span>,
}

/// Hashes a header name to one of 64 bits by its length and last byte, ignoring case.
#[inline]
fn name_bit(name: &[u8]) -> u64 {
    let last = name.last().map_or(0, |byte| usize::from(byte | 0x20));
    1 << ((name.len() + 31 * last) % 64)
}

fn bad_request(why: &str) -> S3Error {
    Code::BadRequest.with(why)
}

impl RequestHead {
    /// Creates an empty head to parse into.
    pub fn new() -> RequestHead {
        RequestHead::default()
    }

    /// Whether the request is HTTP/1.0.
    pub fn is_http_1_0(&self) -> bool {
        self.http_1_0
    }

    /// The memory that the head takes, in bytes: its text, the headers of a presigned query, and
    /// the index of the query.
    pub fn size_bytes(&self) -> usize {
        self.bytes.len() + self.lower_names.len() + self.query_index.size_bytes()
    }

    /// Frees the memory of an unusually long head, so that an idle connection does not hold it.
    pub fn trim(&mut self) {
        let text_bytes = self.bytes.capacity() + self.lower_names.capacity();
        if text_bytes + self.query_index.size_bytes() > KEEP_BYTES {
            *self = RequestHead::default();
        }
    }

    /// Parses the head at the start of `input`, which contains everything received since the last request.
    ///
    /// Returns the number of bytes consumed, or `None` if the head is incomplete. In that case, call again with the
    /// same bytes followed by more; bytes that were already searched are not searched again. After an error, the
    /// connection must be closed.
    pub fn parse(&mut self, input: &[u8]) -> Result<Option<usize>, S3Error> {
        // Up to four empty lines before the request line are ignored (RFC 9112, 2.2).
        let (pairs, _) = input.as_chunks::<2>();
        let head_start = 2 * pairs
            .iter()
            .take(4)
            .take_while(|pair| *pair == b"\r\n")
            .count();
        let head_so_far = &input[head_start..];

        // A lone CR may be the first half of another empty line.
        if head_so_far != b"\r" && head_so_far.first().is_some_and(|b| !b.is_ascii_uppercase()) {
            self.scanned = 0;
            return Err(bad_request("This is not an HTTP request."));
        }

        match self.find_end(input, head_start) {
            Ok(Some(end)) => {
                self.scanned = 0;
                self.fill(&input[head_start..end])?;
                Ok(Some(end))
            }
            Ok(None) if input.len() - head_start < HEAD_BYTES_MAX => Ok(None),
            Ok(None) => {
                self.scanned = 0;
                Err(Code::RequestHeaderSectionTooLarge
                    .field("MaxSizeAllowed", HEAD_BYTES_MAX.to_string()))
            }
            Err(error) => {
                self.scanned = 0;
                Err(error)
            }
        }
    }

    /// The offset after the empty line that ends the head.
    fn find_end(&mut self, input: &[u8], head_start: usize) -> Result<Option<usize>, S3Error> {
        let window = &input[..input.len().min(head_start + HEAD_BYTES_MAX)];
        let mut search_start = self.scanned.max(head_start).min(window.len());
        while let Some(offset) = memchr::memchr(b'\n', &window[search_start..]) {
            let lf = search_start + offset;
            if lf == 0 || window[lf - 1] != b'\r' {
                return Err(bad_request(
                    "A request line or header ends in LF without CR.",
                ));
            }
            if lf >= 3 && window[lf - 3] == b'\r' && window[lf - 2] == b'\n' {
                return Ok(Some(lf + 1));
            }
            search_start = lf + 1;
        }

        self.scanned = window.len();
        Ok(None)
    }

    fn fill(&mut self, head: &[u8]) -> Result<(), S3Error> {
        self.bytes.clear();
        self.bytes.extend_from_slice(head);
        self.headers.clear();
        self.lower_names.clear();
        self.authority = None;

        let whole = self.bytes.as_slice();
        let mut slots = [const { MaybeUninit::<httparse::Header<'_>>::uninit() }; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut []);
        match request.parse_with_uninit_headers(whole, &mut slots) {
            Ok(httparse::Status::Complete(_)) => {}
            Ok(httparse::Status::Partial) => {
                return Err(bad_request("The request head is incomplete."));
            }
            Err(httparse::Error::TooManyHeaders) => {
                return Err(Code::RequestHeaderSectionTooLarge
                    .field("MaxHeadersAllowed", HEADERS_MAX.to_string()));
            }
            Err(httparse::Error::Version) => return Err(Code::HttpVersionNotSupported.into()),
            Err(error) => {
                return Err(bad_request(&format!(
                    "The request head is malformed: {error}."
                )));
            }
        }

        let method = request.method.unwrap_or_default();
        self.method = Method::parse(method);
        self.method_text = Span::of(whole, method.as_bytes());
        self.http_1_0 = request.version == Some(0);
        let target = request.path.unwrap_or_default().as_bytes();

        for header in request.headers.iter() {
            // httparse has already rejected any CR in a value. Surrounding white space is not part of the value.
            let value = header.value.trim_ascii();
            // An empty value must still point into the head, for `Span::of`.
            let value = if value.is_empty() {
                &header.value[..0]
            } else {
                value
            };
            let name = header.name.as_bytes();
            self.headers.push(Line {
                name: Span::of(whole, name),
                lower_name: Span::append(&mut self.lower_names, name),
                value: Span::of(whole, value),
                is_routine: false,
            });
        }
        self.lower_names.make_ascii_lowercase();

        let (authority, path, query) = split_target(target)?;
        self.authority = authority.map(|authority| Span::of(whole, authority));
        self.path = Span::of(whole, path);
        self.query = Span::of(whole, query);
        self.query_index.parse(query)?;

        self.index_names();
        self.parse_framing_headers()?;

        self.sent = self.headers.len();
        self.add_query_headers()
    }

    /// Records which headers the request has, and which of them are routine.
    fn index_names(&mut self) {
        self.name_filter = 0;
        let mut is_seen = [false; ROUTINE_HEADERS.len()];
        for line in &mut self.headers {
            let name = &self.lower_names[line.lower_name.range()];
            self.name_filter |= name_bit(name);
            let routine = ROUTINE_HEADERS
                .iter()
                .position(|routine| routine.as_bytes() == name);
            if let Some(index) = routine {
                line.is_routine = !is_seen[index];
                is_seen[index] = true;
            }
        }
    }

    /// Adds the headers that the signer of a presigned URL put into its query. They are treated
    /// like ordinary headers, since the user of the URL cannot omit them (AWS, "Authenticating
    /// Requests: Using Query Parameters"; "Query string request authentication alternative" for
    /// version 2).
    fn add_query_headers(&mut self) -> Result<(), S3Error> {
        let Some(scheme) = Presigned::of(self.query()) else {
            return Ok(());
        };

        let mut query_headers: SmallVec<(Vec<u8>, Vec<u8>), 4> = SmallVec::new();
        for (name, value) in self.query().pairs() {
            let name = uri::decode(name, Plus::Space)?.to_ascii_lowercase();
            if scheme.is_header(&name) {
                query_headers.push((name, uri::decode(value, Plus::Space)?.into_owned()));
            }
        }
        if query_headers.is_empty() {
            return Ok(());
        }

        let mut known = self.values_by_name();
        for (name, value) in query_headers {
            let is_valid_name = name
                .iter()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte));
            if !is_valid_name {
                return Err(
                    Code::InvalidArgument.with("A header in the query has an invalid name.")
                );
            }

            let text = String::from_utf8_lossy(&name);
            // Version 2 signs headers as lines, so a value with a line feed could swallow the
            // headers after it.
            if value
                .iter()
                .any(|byte| byte.is_ascii_control() && *byte != b'\t')
            {
                return Err(Code::InvalidArgument
                    .with(
                        "A header in the query has a control character, such as a line feed, \
                         in its value.",
                    )
                    .field("ArgumentName", text));
            }

            // A header may be both in the query and in the head only with the same value. Do not add it again in that
            // case: the lines of a header are joined, so even an equal second line would change the value that was
            // signed.
            match known.get(&name) {
                None => {}
                Some(Some(sent)) if self.bytes[sent.range()] == *value.trim_ascii() => continue,
                Some(_) => {
                    return Err(scheme
                        .conflict()
                        .with("A header has different values in the query and in the request headers.")
                        .field("ArgumentName", text));
                }
            }

            if self.headers.len() == HEADERS_MAX {
                return Err(Code::RequestHeaderSectionTooLarge
                    .field("MaxHeadersAllowed", HEADERS_MAX.to_string()));
            }
            self.name_filter |= name_bit(&name);
            let line = Line {
                name: Span::append(&mut self.bytes, &name),
                lower_name: Span::append(&mut self.lower_names, &name),
                value: Span::append(&mut self.bytes, value.trim_ascii()),
                is_routine: false,
            };
            self.headers.push(line);
            known.insert(name, Some(line.value));
        }
        Ok(())
    }

    /// Returns a map from each header's lower-case name to its value, or to `None` if the header has several lines.
    /// Without this map, looking up many long names would take up to [`HEADERS_MAX`] passes over the head.
    fn values_by_name(&self) -> BTreeMap<Vec<u8>, Option<Span>> {
        let mut values = BTreeMap::new();
        for line in &self.headers {
            values
                .entry(self.lower_name(line).to_vec())
                .and_modify(|only_value| *only_value = None)
                .or_insert(Some(line.value));
        }
        values
    }

    fn lower_name(&self, line: &Line) -> &[u8] {
        &self.lower_names[line.lower_name.range()]
    }

    fn name_and_value(&self, line: &Line) -> (&[u8], &[u8]) {
        (
            &self.bytes[line.name.range()],
            &self.bytes[line.value.range()],
        )
    }

    /// Interprets the headers that determine where the message ends and whether the connection
    /// stays open.
    fn parse_framing_headers(&mut self) -> Result<(), S3Error> {
        self.content_length = None;
        self.chunked = false;
        self.keep_alive = !self.http_1_0;
        self.expect_continue = false;
        self.host = None;

        for line in &self.headers {
            let text = &self.bytes[line.value.range()];
            let name = &self.lower_names[line.lower_name.range()];
            if name == b"content-length" {
                if self.content_length.is_some() {
                    return Err(bad_request("There is more than one Content-Length."));
                }
                self.content_length = Some(
                    parse_decimal(text)
                        .ok_or_else(|| bad_request("Content-Length is not a number."))?,
                );
            } else if name == b"transfer-encoding" {
                if self.chunked || self.http_1_0 || !text.eq_ignore_ascii_case(b"chunked") {
                    return Err(bad_request(
                        "The only transfer encoding supported is 'chunked', given once, in \
                         HTTP/1.1.",
                    ));
                }
                self.chunked = true;
            } else if name == b"connection" {
                for token in text.split(|b| *b == b',').map(<[u8]>::trim_ascii) {
                    if token.eq_ignore_ascii_case(b"close") {
                        self.keep_alive = false;
                    } else if token.eq_ignore_ascii_case(b"keep-alive") && self.http_1_0 {
                        self.keep_alive = true;
                    }
                }
            } else if name == b"expect" {
                self.expect_continue = !self.http_1_0 && text.eq_ignore_ascii_case(b"100-continue");
            } else if name == b"host" && self.host.replace(line.value).is_some() {
                return Err(bad_request("There is more than one Host."));
            }
        }

        if self.chunked && self.content_length.is_some() {
            return Err(bad_request(
                "Content-Length and Transfer-Encoding are mutually exclusive.",
            ));
        }
        if self.host.is_none() && !self.http_1_0 {
            return Err(bad_request("HTTP/1.1 requires a Host header."));
        }
        if let (Some(authority), Some(host)) = (self.authority, self.host)
            && !self.bytes[authority.range()].eq_ignore_ascii_case(&self.bytes[host.range()])
        {
            return Err(bad_request(
                "The Host header does not match the host of the request target.",
            ));
        }
        Ok(())
    }

    /// The method.
    #[inline]
    pub fn method(&self) -> Method {
        self.method
    }

    /// The method as sent.
    #[inline]
    pub fn method_text(&self) -> &[u8] {
        &self.bytes[self.method_text.range()]
    }

    /// The path as sent, encoded; `*` for `OPTIONS *`.
    #[inline]
    pub fn path(&self) -> &[u8] {
        &self.bytes[self.path.range()]
    }

    /// The query as sent, without `?`.
    #[inline]
    pub fn query(&self) -> Query<'_> {
        self.query_index.query(&self.bytes[self.query.range()])
    }

    /// The request's host and port, from the Host header (which must match an absolute target) or,
    /// for an HTTP/1.0 request without that header, from the target.
    pub fn host(&self) -> &[u8] {
        self.host
            .or(self.authority)
            .map_or(&[][..], |span| &self.bytes[span.range()])
    }

    /// The first value of a header, trimmed. The case of `name` does not matter.
    #[inline]
    pub fn header(&self, name: &str) -> Option<&[u8]> {
        self.header_all(name).next()
    }

    /// The first value of a header, if it is text (UTF-8).
    #[inline]
    pub fn header_str(&self, name: &str) -> Option<&str> {
        self.header(name)
            .and_then(|value| std::str::from_utf8(value).ok())
    }

    /// All values of a header, in order.
    #[inline]
    pub fn header_all(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        self.values(name.as_bytes(), &self.headers)
    }

    /// The lines of a header as one comma-separated list (RFC 9110, 5.3). Bytes that are not UTF-8
    /// become U+FFFD.
    #[inline]
    pub fn header_list(&self, name: &str) -> Option<Cow<'_, str>> {
        let mut lines = self.header_all(name);
        let first = lines.next()?;
        Some(join_lines(first, lines))
    }

    /// All values of a header, excluding those from a presigned query.
    #[inline]
    pub fn sent_header_all(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        self.values(name.as_bytes(), &self.headers[..self.sent])
    }

    #[inline]
    fn values<'a, 'n>(&'a self, name: &'n [u8], lines: &'a [Line]) -> Values<'a, 'n> {
        let may_be_present = self.name_filter & name_bit(name) != 0;
        Values {
            head: self,
            name,
            lines: if may_be_present { lines } else { &[] },
        }
    }

    /// Like [`RequestHead::sent_header_all`], for a name that the client has chosen. The name must be in lower case.
    pub fn sent_values(&self, lower_name: &[u8]) -> impl Iterator<Item = &[u8]> {
        self.headers[..self.sent]
            .iter()
            .filter(move |line| self.lower_name(line) == lower_name)
            .map(|line| &self.bytes[line.value.range()])
    }

    /// All headers in order, those from a presigned query last: names as sent, values trimmed.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.headers.iter().map(|line| self.name_and_value(line))
    }

    /// Like [`RequestHead::headers`], without the first line of each of the [`ROUTINE_HEADERS`].
    pub fn feature_headers(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.headers
            .iter()
            .filter(|line| !line.is_routine)
            .map(|line| self.name_and_value(line))
    }

    /// Like [`RequestHead::feature_headers`], with the names in lower case.
    pub fn lower_feature_headers(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.headers
            .iter()
            .filter(|line| !line.is_routine)
            .map(|line| (self.lower_name(line), &self.bytes[line.value.range()]))
    }

    /// The names of the [`RequestHead::feature_headers`] in lower case, excluding those from a presigned query.
    pub fn sent_feature_names(&self) -> impl Iterator<Item = &[u8]> {
        self.headers[..self.sent]
            .iter()
            .filter(|line| !line.is_routine)
            .map(|line| self.lower_name(line))
    }

    /// All headers, excluding those from a presigned query.
    pub fn sent_headers(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.headers().take(self.sent)
    }

    /// The announced length of the body, if any.
    #[inline]
    pub fn content_length(&self) -> Option<u64> {
        self.content_length
    }

    /// Whether the body uses the chunked transfer encoding.
    pub fn is_chunked(&self) -> bool {
        self.chunked
    }

    /// Whether the client waits for `100 Continue`.
    pub fn expect_continue(&self) -> bool {
        self.expect_continue
    }

    /// Whether the client wants the connection to stay open after the response.
    pub fn keep_alive(&self) -> bool {
        self.keep_alive
    }
}

/// An iterator over the values of one header. Only the test for an absent header is inlined, so that this case costs
/// only a few instructions.
struct Values<'a, 'n> {
    head: &'a RequestHead,
    name: &'n [u8],
    /// The lines that remain to be searched.
    lines: &'a [Line],
}

impl<'a> Values<'a, '_> {
    #[inline(never)]
    fn search(&mut self) -> Option<&'a [u8]> {
        while let Some(line) = self.lines.split_off_first() {
            if line.name.range().len() != self.name.len() {
                continue;
            }
            // Most callers give the name in lower case, which is quicker to compare.
            let name = self.head.lower_name(line);
            if name == self.name || name.eq_ignore_ascii_case(self.name) {
                return Some(&self.head.bytes[line.value.range()]);
            }
        }
        None
    }
}

impl<'a> Iterator for Values<'a, '_> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        if self.lines.is_empty() {
            return None;
        }
        self.search()
    }
}

fn join_lines<'a>(first: &'a [u8], others: impl Iterator<Item = &'a [u8]>) -> Cow<'a, str> {
    let mut list = String::from_utf8_lossy(first);
    for line in others {
        let list = list.to_mut();
        list.push(',');
        list.push_str(&String::from_utf8_lossy(line));
    }
    list
}

/// The signature version of a presigned URL.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presigned {
    V4,
    V2,
}

impl Presigned {
    fn of(query: Query<'_>) -> Option<Presigned> {
        if query.raw().is_empty() {
            None
        } else if query.has("X-Amz-Signature") {
            Some(Presigned::V4)
        } else {
            (query.has("AWSAccessKeyId") && query.has("Signature")).then_some(Presigned::V2)
        }
    }

    /// Whether a parameter of this name, in lower case, stands for a header. Version 4's own
    /// signature parameters do not.
    fn is_header(self, name: &[u8]) -> bool {
        const SIGNATURE_PARAMETERS: [&[u8]; 8] = [
            b"x-amz-algorithm",
            b"x-amz-content-sha256",
            b"x-amz-credential",
            b"x-amz-date",
            b"x-amz-expires",
            b"x-amz-security-token",
            b"x-amz-signature",
            b"x-amz-signedheaders",
        ];

        if name == b"content-md5"
            || CONDITIONS
                .iter()
                .any(|condition| condition.as_bytes() == name)
        {
            return true;
        }

        match self {
            Presigned::V4 => name.starts_with(b"x-amz-") && !SIGNATURE_PARAMETERS.contains(&name),
            Presigned::V2 => name.starts_with(b"x-amz-") || name == b"content-type",
        }
    }

    /// The error code for a header that contradicts the query. With version 2, AWS would compute a different signature
    /// for such a request.
    fn conflict(self) -> Code {
        match self {
            Presigned::V4 => Code::InvalidArgument,
            Presigned::V2 => Code::SignatureDoesNotMatch,
        }
    }
}

/// Authority, path and query.
type Target<'a> = (Option<&'a [u8]>, &'a [u8], &'a [u8]);

/// Splits a request target into authority, path and query (RFC 9112, 3.2).
fn split_target(target: &[u8]) -> Result<Target<'_>, S3Error> {
    if memchr::memchr(b'#', target).is_some() {
        return Err(Code::InvalidURI.with("The request target has a fragment; encode '#' as %23."));
    }

    let (authority, rest) = match target {
        [b'/', ..] | b"*" => (None, target),
        _ => {
            let (authority, rest) = split_authority(target).ok_or_else(|| {
                Code::InvalidURI.with("The request target is neither a path nor an http URI.")
            })?;
            (Some(authority), rest)
        }
    };

    let (path, query) = match memchr::memchr(b'?', rest) {
        Some(question_mark) => (&rest[..question_mark], &rest[question_mark + 1..]),
        // An empty query must still point into the head, for `Span::of`.
        None => rest.split_at(rest.len()),
    };
    Ok((authority, path, query))
}

/// Splits an http or https URI into its authority, which must not be empty, and the rest.
fn split_authority(uri: &[u8]) -> Option<(&[u8], &[u8])> {
    let after_scheme = strip_prefix_ignoring_case(uri, "https://")
        .or_else(|| strip_prefix_ignoring_case(uri, "http://"))?;
    let end = memchr::memchr2(b'/', b'?', after_scheme).unwrap_or(after_scheme.len());
    if end == 0 {
        return None;
    }
    Some(after_scheme.split_at(end))
}

/// Returns what follows `prefix` in `text`, whatever the case of either.
pub(crate) fn strip_prefix_ignoring_case<'a>(text: &'a [u8], prefix: &str) -> Option<&'a [u8]> {
    let (start, rest) = text.split_at_checked(prefix.len())?;
    start
        .eq_ignore_ascii_case(prefix.as_bytes())
        .then_some(rest)
}

/// Parses 1 to 18 decimal digits, which cannot overflow.
pub(crate) fn parse_decimal(text: &[u8]) -> Option<u64> {
    if text.is_empty() || text.len() > 18 {
        return None;
    }
    let mut number = 0;
    for &digit in text {
        number = number * 10 + u64::from(char::from(digit).to_digit(10)?);
    }
    Some(number)
}

#[cfg(test)]
mod tests;
