//! Percent-encoding and query strings, as S3 and Signature Version 4 use them. A URI is treated as
//! bytes: it is not normalised, and is decoded exactly once.

use std::borrow::Cow;
use std::ops::Range;

use crate::error::{Code, S3Error};

/// The maximum number of parameters in the query of a request. It leaves room for a presigned URL that carries as many
/// headers in its query as a request head may have.
pub const PARAMETERS_MAX: usize = 256;

/// What a `+` means in encoded text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plus {
    /// A space, as in a query.
    Space,
    /// A plus sign, as in a path.
    Literal,
}

/// The set of bytes that encoding leaves as they are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EncodeSet {
    /// RFC 3986's unreserved characters: for query names and values in a canonical request.
    Unreserved,
    /// The unreserved characters and `/`: for the canonical URI.
    Path,
    /// The characters that AWS leaves unencoded in a list with `encoding-type=url`: the unreserved
    /// ones without `~`, plus `/` and `*`. A space becomes `%20`, since not every decoder accepts
    /// `+` for a space.
    ListEncoding,
}

impl EncodeSet {
    const fn table(self) -> &'static [bool; 256] {
        const fn build(extra: &[u8]) -> [bool; 256] {
            let mut table = [false; 256];
            let mut index = 0;
            while index < 256 {
                let byte = index as u8;
                table[index] =
                    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'~');
                index += 1;
            }

            let mut index = 0;
            while index < extra.len() {
                table[extra[index] as usize] = true;
                index += 1;
            }
            table
        }

        const UNRESERVED: [bool; 256] = build(b"");
        const PATH: [bool; 256] = build(b"/");
        const LIST: [bool; 256] = {
            let mut table = build(b"/*");
            table[b'~' as usize] = false;
            table
        };

        match self {
            EncodeSet::Unreserved => &UNRESERVED,
            EncodeSet::Path => &PATH,
            EncodeSet::ListEncoding => &LIST,
        }
    }
}

/// Appends one byte, percent-encoded unless it is in the table.
#[inline]
fn push(byte: u8, table: &[bool; 256], out: &mut Vec<u8>) {
    const HEX: &[u8; 16] = b"0123456789ABCDEF";
    if table[usize::from(byte)] {
        out.push(byte);
    } else {
        out.extend_from_slice(&[
            b'%',
            HEX[usize::from(byte >> 4)],
            HEX[usize::from(byte & 15)],
        ]);
    }
}

/// Appends `bytes`, percent-encoded with upper-case digits.
pub fn encode_into(bytes: &[u8], set: EncodeSet, out: &mut Vec<u8>) {
    let table = set.table();
    let unchanged = count_unchanged(bytes, table);
    out.extend_from_slice(&bytes[..unchanged]);
    for &byte in &bytes[unchanged..] {
        push(byte, table, out);
    }
}

/// Returns the number of bytes at the start that need no encoding.
fn count_unchanged(bytes: &[u8], table: &[bool; 256]) -> usize {
    let first_changed = bytes.iter().position(|byte| !table[usize::from(*byte)]);
    first_changed.unwrap_or(bytes.len())
}

/// Appends `raw`, decoded and encoded again, so that it comes out in canonical form however the
/// client wrote it. A `%` that starts no escape stands for itself.
pub fn recode_into(raw: &[u8], set: EncodeSet, plus: Plus, out: &mut Vec<u8>) {
    let table = set.table();
    let mut offset = 0;
    loop {
        // Most bytes are unchanged.
        let rest = &raw[offset..];
        let unchanged = count_unchanged(rest, table);
        out.extend_from_slice(&rest[..unchanged]);
        offset += unchanged;
        if offset == raw.len() {
            return;
        }

        let (byte, encoded_bytes) = match raw[offset] {
            b'%' => match escape_at(raw, offset) {
                Some(byte) => (byte, 3),
                None => (b'%', 1),
            },
            b'+' if plus == Plus::Space => (b' ', 1),
            byte => (byte, 1),
        };
        push(byte, table, out);
        offset += encoded_bytes;
    }
}

/// Decodes the escape whose `%` is at this offset.
fn escape_at(raw: &[u8], offset: usize) -> Option<u8> {
    let high = char::from(*raw.get(offset + 1)?).to_digit(16)?;
    let low = char::from(*raw.get(offset + 2)?).to_digit(16)?;
    Some((high * 16 + low) as u8)
}

/// Decodes once; borrows if nothing was encoded. A broken escape is [`Code::InvalidURI`].
pub fn decode(raw: &[u8], plus: Plus) -> Result<Cow<'_, [u8]>, S3Error> {
    let first_special = match plus {
        Plus::Space => memchr::memchr2(b'%', b'+', raw),
        Plus::Literal => memchr::memchr(b'%', raw),
    };
    let Some(first) = first_special else {
        return Ok(Cow::Borrowed(raw));
    };

    let mut out = Vec::with_capacity(raw.len());
    out.extend_from_slice(&raw[..first]);
    let mut offset = first;
    while offset < raw.len() {
        let (byte, encoded_bytes) = match raw[offset] {
            b'%' => match escape_at(raw, offset) {
                Some(byte) => (byte, 3),
                None => return Err(Code::InvalidURI.into()),
            },
            b'+' if plus == Plus::Space => (b' ', 1),
            byte => (byte, 1),
        };
        out.push(byte);
        offset += encoded_bytes;
    }
    Ok(Cow::Owned(out))
}

/// Decodes once to text; [`Code::InvalidURI`] if the result is not UTF-8.
pub fn decode_str(raw: &[u8], plus: Plus) -> Result<Cow<'_, str>, S3Error> {
    let text = match decode(raw, plus)? {
        Cow::Borrowed(bytes) => std::str::from_utf8(bytes).ok().map(Cow::Borrowed),
        Cow::Owned(bytes) => String::from_utf8(bytes).ok().map(Cow::Owned),
    };
    text.ok_or_else(|| Code::InvalidURI.into())
}

/// A query string, parsed in place. Names and values are decoded on access. If a name is repeated,
/// the first value is used.
#[derive(Debug, Clone, Copy, Default)]
pub struct Query<'a> {
    raw: &'a [u8],
    index: Option<&'a QueryIndex>,
}

/// The parameters of a query, sorted by their decoded names. Routing alone looks up hundreds of names, so the query of
/// a request is parsed once into this index.
#[derive(Debug, Default)]
pub struct QueryIndex {
    /// The decoded names, one after the other.
    names: Vec<u8>,
    parameters: Vec<Parameter>,
}

#[derive(Debug)]
struct Parameter {
    /// The position of the decoded name in `names`.
    name: Range<usize>,
    /// The position of the value in the raw query.
    value: Range<usize>,
}

impl QueryIndex {
    /// Indexes the bytes after the `?`, replacing the previous query.
    ///
    /// # Errors
    /// Fails if the query has more than [`PARAMETERS_MAX`] parameters.
    pub fn parse(&mut self, raw: &[u8]) -> Result<(), S3Error> {
        let QueryIndex { names, parameters } = self;
        names.clear();
        parameters.clear();
        if raw.is_empty() {
            return Ok(());
        }

        for (count, (name, value)) in Query::new(raw).pairs().enumerate() {
            if count == PARAMETERS_MAX {
                return Err(Code::InvalidURI.with(format!(
                    "The query has more than {PARAMETERS_MAX} parameters."
                )));
            }
            // A name with a broken escape matches nothing.
            let Ok(name) = decode(name, Plus::Space) else {
                continue;
            };

            let name_start = names.len();
            names.extend_from_slice(&name);
            // The value is a part of `raw`, so the distance of their starts is its offset.
            let value_start = value.as_ptr().addr() - raw.as_ptr().addr();
            parameters.push(Parameter {
                name: name_start..names.len(),
                value: value_start..value_start + value.len(),
            });
        }

        // If a name is repeated, its first occurrence sorts first.
        parameters.sort_unstable_by_key(|parameter| {
            (&names[parameter.name.clone()], parameter.value.start)
        });
        Ok(())
    }

    /// Returns the query of `raw`, which must be the bytes that were last parsed.
    pub fn query<'a>(&'a self, raw: &'a [u8]) -> Query<'a> {
        Query {
            raw,
            index: Some(self),
        }
    }

    /// The memory that the index of the current query uses, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.names.len() + size_of_val(self.parameters.as_slice())
    }

    fn find(&self, name: &[u8]) -> Option<&Parameter> {
        let index = self
            .parameters
            .partition_point(|parameter| self.names[parameter.name.clone()] < *name);
        self.parameters
            .get(index)
            .filter(|parameter| self.names[parameter.name.clone()] == *name)
    }
}

impl<'a> Query<'a> {
    /// Creates a query from the bytes after the `?`. Each lookup scans them, so use a
    /// [`QueryIndex`] for more than a few.
    pub fn new(raw: &'a [u8]) -> Query<'a> {
        Query { raw, index: None }
    }

    /// The raw bytes.
    pub fn raw(&self) -> &'a [u8] {
        self.raw
    }

    /// The raw names and values; a parameter without `=` has an empty value.
    pub fn pairs(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        self.raw
            .split(|b| *b == b'&')
            .filter(|pair| !pair.is_empty())
            .map(|pair| match memchr::memchr(b'=', pair) {
                Some(equals_sign) => (&pair[..equals_sign], &pair[equals_sign + 1..]),
                None => (pair, &pair[pair.len()..]),
            })
    }

    /// The raw value of a parameter.
    #[inline]
    pub fn get_raw(&self, name: &str) -> Option<&'a [u8]> {
        // Most requests have no query.
        if self.raw.is_empty() {
            return None;
        }
        self.search(name)
    }

    fn search(&self, name: &str) -> Option<&'a [u8]> {
        match self.index {
            Some(index) => index
                .find(name.as_bytes())
                .map(|parameter| &self.raw[parameter.value.clone()]),
            None => self
                .pairs()
                .find(|(raw_name, _)| name_is(raw_name, name))
                .map(|(_, value)| value),
        }
    }

    /// The decoded value of a parameter.
    #[inline]
    pub fn get(&self, name: &str) -> Result<Option<Cow<'a, str>>, S3Error> {
        self.get_raw(name)
            .map(|value| decode_str(value, Plus::Space))
            .transpose()
    }

    /// Whether the query has a parameter of this name, with or without a value.
    #[inline]
    pub fn has(&self, name: &str) -> bool {
        self.get_raw(name).is_some()
    }
}

/// Whether a raw name, encoded or not, is `name`. A name with a broken escape matches nothing.
pub fn name_is(raw: &[u8], name: &str) -> bool {
    let mut offset = 0;
    for expected in name.bytes() {
        let (byte, encoded_bytes) = match raw.get(offset) {
            Some(b'%') => (escape_at(raw, offset), 3),
            Some(b'+') => (Some(b' '), 1),
            other => (other.copied(), 1),
        };
        if byte != Some(expected) {
            return false;
        }
        offset += encoded_bytes;
    }
    offset == raw.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recoded(raw: &str, set: EncodeSet, plus: Plus) -> String {
        let mut out = Vec::new();
        recode_into(raw.as_bytes(), set, plus, &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn a_path_is_encoded_once_no_matter_how_it_was_sent() {
        assert_eq!(
            recoded("/a%2fb/(x)+%7e%20y", EncodeSet::Path, Plus::Literal),
            "/a/b/%28x%29%2B~%20y"
        );
        assert_eq!(recoded("100%", EncodeSet::Path, Plus::Literal), "100%25");
        assert_eq!(
            recoded("a+b/c", EncodeSet::Unreserved, Plus::Space),
            "a%20b%2Fc"
        );
    }

    #[test]
    fn decoding_happens_once_and_refuses_broken_escapes() {
        assert_eq!(decode_str(b"a%252Fb+c", Plus::Literal).unwrap(), "a%2Fb+c");
        assert_eq!(decode_str(b"a+%C3%BC", Plus::Space).unwrap(), "a ü");
        for broken in [&b"%"[..], b"%4", b"%zz", b"%+1"] {
            assert_eq!(
                decode(broken, Plus::Literal).unwrap_err().code(),
                Code::InvalidURI
            );
        }
        assert_eq!(
            decode_str(b"%ff", Plus::Literal).unwrap_err().code(),
            Code::InvalidURI
        );
    }

    #[test]
    fn a_query_is_parsed_in_place() {
        let query = Query::new(b"uploads&prefix=a%2Fb&&x=1=2&X-Amz-%44ate=q");
        assert!(query.has("uploads") && !query.has("upload"));
        assert_eq!(query.get("prefix").unwrap().unwrap(), "a/b");
        assert_eq!(query.get_raw("x"), Some(&b"1=2"[..]));
        assert_eq!(query.get_raw("X-Amz-Date"), Some(&b"q"[..]));
        assert_eq!(query.pairs().count(), 4);
        // Two names, of which one looks like the encoding of the other.
        let query = Query::new(b"%61=first&%2561=second&b+c=third&b%2Bc=fourth");
        assert_eq!(query.get_raw("a"), Some(&b"first"[..]));
        assert_eq!(query.get_raw("%61"), Some(&b"second"[..]));
        assert_eq!(query.get_raw("b c"), Some(&b"third"[..]));
        assert_eq!(query.get_raw("b+c"), Some(&b"fourth"[..]));
    }

    #[test]
    fn lists_are_percent_encoded_including_spaces() {
        let mut out = Vec::new();
        encode_into("a b/c+d*ü~".as_bytes(), EncodeSet::ListEncoding, &mut out);
        assert_eq!(String::from_utf8(out).unwrap(), "a%20b/c%2Bd*%C3%BC%7E");
    }

    #[test]
    fn the_number_of_parameters_is_limited() {
        let mut index = QueryIndex::default();
        assert!(index.parse("%&".repeat(PARAMETERS_MAX).as_bytes()).is_ok());
        assert_eq!(
            index
                .parse("%&".repeat(PARAMETERS_MAX + 1).as_bytes())
                .unwrap_err()
                .code(),
            Code::InvalidURI
        );
    }

    proptest::proptest! {
        #[test]
        fn the_index_finds_what_a_scan_finds(raw in "(a|b|%61|%|\\+|=|&){0,24}", name in "[ab %]{0,2}") {
            let mut index = QueryIndex::default();
            index.parse(raw.as_bytes()).unwrap();
            let scanned = Query::new(raw.as_bytes()).get_raw(&name);
            proptest::prop_assert_eq!(index.query(raw.as_bytes()).get_raw(&name), scanned);
        }
    }
}
