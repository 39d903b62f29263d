//! A minimal XML writer for the small, flat documents of S3 responses.
//!
//! It appends to the caller's buffer and allocates nothing else. A list page of 1,000 keys has 10,000 elements, and
//! building events for a general-purpose writer costs more than writing the bytes. Text is escaped. Element names are
//! not, so the caller must validate a name that comes from a client.
//!
//! Guarantee: the document is well-formed XML 1.0 for any text. Characters that XML 1.0 forbids,
//! even as numeric references, are written as U+FFFD. (AWS writes the references, and parsers then
//! reject the whole document, including an error's code.) Lists with `encoding-type=url` preserve
//! such keys.

use raft::state::record::{Bytes16, write_etag};

use crate::http::push_u64;
use crate::http::time::iso8601_ms;
use crate::http::uri::{self, EncodeSet};

/// The namespace of S3's documents.
pub const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

/// The XML declaration, with which every document begins.
pub const DECLARATION: &[u8] = b"<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";

/// An XML document under construction at the end of a buffer.
#[derive(Debug)]
pub struct Xml<'a> {
    out: &'a mut Vec<u8>,
}

impl<'a> Xml<'a> {
    /// Starts a document: writes the declaration.
    pub fn document(out: &'a mut Vec<u8>) -> Xml<'a> {
        out.extend_from_slice(DECLARATION);
        Xml { out }
    }

    /// Opens the root element with S3's namespace.
    pub fn root(&mut self, name: &str) {
        self.raw(&["<", name, " xmlns=\"", NAMESPACE, "\">"]);
    }

    /// Opens an element. Attributes may follow the name in `name`.
    #[inline]
    pub fn open(&mut self, name: &str) {
        self.out.push(b'<');
        self.out.extend_from_slice(name.as_bytes());
        self.out.push(b'>');
    }

    /// Closes an element.
    #[inline]
    pub fn close(&mut self, name: &str) {
        self.out.extend_from_slice(b"</");
        self.out.extend_from_slice(name.as_bytes());
        self.out.push(b'>');
    }

    /// Writes an element with escaped text.
    #[inline]
    pub fn text(&mut self, name: &str, text: &str) {
        self.open(name);
        escape(text, self.out);
        self.close(name);
    }

    /// Writes an element with escaped text, if there is any.
    pub fn optional(&mut self, name: &str, text: Option<&str>) {
        if let Some(text) = text {
            self.text(name, text);
        }
    }

    /// Writes an element that contains a number.
    #[inline]
    pub fn number(&mut self, name: &str, number: u64) {
        self.open(name);
        push_u64(number, self.out);
        self.close(name);
    }

    /// Writes an element that contains a number, if there is one.
    pub fn optional_number(&mut self, name: &str, number: Option<impl Into<u64>>) {
        if let Some(number) = number {
            self.number(name, number.into());
        }
    }

    /// Writes an element that contains `true` or `false`.
    pub fn boolean(&mut self, name: &str, value: bool) {
        self.raw(&[
            "<",
            name,
            if value { ">true</" } else { ">false</" },
            name,
            ">",
        ]);
    }

    /// Writes an element that contains a time in ISO 8601, to the millisecond.
    #[inline]
    pub fn time(&mut self, name: &str, unix_ms: u64) {
        self.open(name);
        self.out.extend_from_slice(&iso8601_ms(unix_ms));
        self.close(name);
    }

    /// Writes a time without its fraction of a second, as AWS does, so that it agrees with the
    /// Last-Modified header.
    #[inline]
    pub fn whole_second(&mut self, name: &str, unix_ms: u64) {
        self.time(name, unix_ms - unix_ms % 1000);
    }

    /// Writes an ETag element; `etag` comes without quotes and is written with them.
    pub fn etag(&mut self, etag: &str) {
        self.raw(&["<ETag>&quot;"]);
        escape(etag, self.out);
        self.raw(&["&quot;</ETag>"]);
    }

    /// Writes the ETag element of an object with this MD5 and this number of parts.
    pub fn etag_of(&mut self, md5: Bytes16, part_count: u32) {
        self.raw(&["<ETag>&quot;"]);
        write_etag(md5, part_count, self.out);
        self.raw(&["&quot;</ETag>"]);
    }

    /// Writes an element that contains a key or prefix, percent-encoded if the request has
    /// `encoding-type=url`.
    #[inline]
    pub fn key(&mut self, name: &str, key: &str, is_url_encoded: bool) {
        self.open(name);
        if is_url_encoded {
            uri::encode_into(key.as_bytes(), EncodeSet::ListEncoding, self.out);
        } else {
            escape(key, self.out);
        }
        self.close(name);
    }

    /// Writes escaped text into an open element.
    pub fn content(&mut self, text: &str) {
        escape(text, self.out);
    }

    /// The length of the buffer, in bytes.
    pub(super) fn written_bytes(&self) -> usize {
        self.out.len()
    }

    /// Makes room for `bytes` more.
    pub(super) fn reserve(&mut self, bytes: usize) {
        self.out.reserve(bytes);
    }

    /// Writes text that is already XML.
    #[inline]
    pub(super) fn raw(&mut self, parts: &[&str]) {
        for part in parts {
            self.out.extend_from_slice(part.as_bytes());
        }
    }
}

/// Whether XML 1.0 allows a character (its section 2.2, production `Char`).
pub fn is_xml_char(character: char) -> bool {
    matches!(character, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

/// Appends text with XML's special characters escaped and its forbidden characters replaced by
/// U+FFFD.
pub fn escape(text: &str, out: &mut Vec<u8>) {
    let bytes = text.as_bytes();
    // Check first whether anything needs escaping. The check has no branches, so the compiler can test many bytes at a
    // time. 0xef is the first byte of the forbidden U+FFFE and U+FFFF.
    let may_need_escaping = bytes.iter().fold(false, |found, &byte| {
        let is_markup = (byte == b'&') | (byte == b'<') | (byte == b'>') | (byte == b'"');
        found | is_markup | (byte < 0x20) | (byte == 0xef)
    });
    if !may_need_escaping {
        out.extend_from_slice(bytes);
        return;
    }

    let mut copied_up_to = 0;
    for (offset, &byte) in bytes.iter().enumerate() {
        let (length, replacement): (usize, &[u8]) = match byte {
            b'&' => (1, b"&amp;"),
            b'<' => (1, b"&lt;"),
            b'>' => (1, b"&gt;"),
            b'"' => (1, b"&quot;"),
            b'\r' => (1, b"&#13;"),
            b'\t' | b'\n' | 0x20..=0x7f => continue,
            ..0x20 => (1, REPLACEMENT),
            // U+FFFE and U+FFFF are the only other characters that XML 1.0 forbids.
            0xef if matches!(bytes[offset..], [_, 0xbf, 0xbe | 0xbf, ..]) => (3, REPLACEMENT),
            0x80.. => continue,
        };
        out.extend_from_slice(&bytes[copied_up_to..offset]);
        out.extend_from_slice(replacement);
        copied_up_to = offset + length;
    }
    out.extend_from_slice(&bytes[copied_up_to..]);
}

/// Returns an upper bound on the length of `text` after [`escape`]. The longest entity, `&quot;`, has six bytes.
pub fn escaped_bytes_max(text: &str) -> usize {
    let is_escaped = |byte: &u8| matches!(byte, ..0x20 | b'&' | b'<' | b'>' | b'"');
    text.len() + 5 * text.bytes().filter(is_escaped).count()
}

/// U+FFFD, the replacement character.
const REPLACEMENT: &[u8] = "\u{fffd}".as_bytes();

#[cfg(test)]
mod tests {
    use super::*;

    fn escaped(text: &str) -> String {
        let mut out = Vec::new();
        escape(text, &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn characters_with_a_meaning_are_escaped_and_others_are_not() {
        assert_eq!(escaped("a<b>&\"'c"), "a&lt;b&gt;&amp;&quot;'c");
        assert_eq!(escaped("grün 🐹 \t\n"), "grün 🐹 \t\n");
        assert_eq!(
            escaped("\r\u{7f}\u{85}\u{feff}\u{ffdf}"),
            "&#13;\u{7f}\u{85}\u{feff}\u{ffdf}"
        );
    }

    /// Regression test: control characters were written as numeric references, which XML 1.0 also
    /// forbids. Parsers rejected the documents, and boto3 could not read the code of an error that
    /// echoed such a key.
    #[test]
    fn characters_that_xml_forbids_become_the_replacement_character() {
        assert_eq!(
            escaped("\0\u{1}\u{b}\u{1f}."),
            "\u{fffd}\u{fffd}\u{fffd}\u{fffd}."
        );
        assert_eq!(escaped("a\u{fffe}b\u{ffff}"), "a\u{fffd}b\u{fffd}");
        for character in '\0'..=char::MAX {
            let text = escaped(&character.to_string());
            assert!(
                text.chars().all(is_xml_char) && !text.contains("&#x"),
                "{character:?}"
            );
            assert_eq!(
                text == "\u{fffd}",
                !is_xml_char(character) || character == '\u{fffd}',
                "{character:?}"
            );
        }
    }

    #[test]
    fn numbers_are_decimal() {
        for number in [0, 9, 10, 12345, u64::MAX] {
            let mut out = Vec::new();
            push_u64(number, &mut out);
            assert_eq!(String::from_utf8(out).unwrap(), number.to_string());
        }
    }
}
