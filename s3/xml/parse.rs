//! A validating pull parser for XML request bodies.
//!
//! It never recurses and rejects nesting deeper than 8, so no document can overflow the stack. It
//! rejects DOCTYPE declarations and thus custom entities: only the five predefined entities and
//! numeric references are resolved. Characters that XML 1.0 forbids, literal or as references, and
//! any other malformed input give MalformedXML. Prefixes and namespaces are ignored. It yields
//! regularly, so that a long document does not starve the core's other tasks.

use engine::io;
use quick_xml::Reader;
use quick_xml::events::Event;

use super::write::is_xml_char;
use crate::error::{Code, S3Error};

/// The deepest nesting allowed; the documents that Hamster accepts need at most 6.
const DEPTH_MAX: usize = 8;

/// The number of events parsed between yields. That many events take up to 0.2 ms, whereas a document of 10,000 parts
/// takes 10 to 50 ms.
const EVENTS_PER_YIELD: usize = 1000;

/// The next event in a document.
#[derive(Debug, PartialEq, Eq)]
pub enum Node {
    /// An element begins; holds its local name.
    Open(String),
    /// The innermost element ends; holds its text, including surrounding white space.
    Close(String),
    /// The document has ended, after its one root.
    End,
}

/// A pull parser over one document.
#[derive(Debug)]
pub struct Elements<'a> {
    reader: Reader<&'a [u8]>,
    /// Events read so far.
    events: usize,
    depth: usize,
    seen_root: bool,
    text: String,
    /// The last element was an empty-element tag, whose end is still to be reported.
    pending_close: bool,
}

/// The error for a malformed document.
pub fn malformed() -> S3Error {
    Code::MalformedXML.into()
}

/// Starts reading a document of at most `max` bytes.
pub(super) fn bounded_parser(document: &[u8], max: usize) -> Result<Elements<'_>, S3Error> {
    if document.len() > max {
        return Err(Code::MaxMessageLengthExceeded.field("MaxMessageLengthBytes", max.to_string()));
    }
    Elements::new(document)
}

/// Stores `value` in `slot`. A repeated element makes the document malformed.
pub(super) fn set_once<T>(slot: &mut Option<T>, value: T) -> Result<(), S3Error> {
    match slot.replace(value) {
        None => Ok(()),
        Some(_) => Err(malformed()),
    }
}

/// Parses a boolean in the spellings that clients use. Empty text is false.
pub(crate) fn boolean(text: &str) -> Result<bool, S3Error> {
    match text.trim() {
        "true" | "True" | "1" => Ok(true),
        "false" | "False" | "0" | "" => Ok(false),
        _ => Err(malformed()),
    }
}

impl<'a> Elements<'a> {
    /// Starts reading. An empty document is only detected later, as a missing root.
    pub fn new(document: &'a [u8]) -> Result<Elements<'a>, S3Error> {
        // Skip a UTF-8 byte order mark.
        let document = document.strip_prefix(b"\xef\xbb\xbf").unwrap_or(document);
        let text = std::str::from_utf8(document).map_err(|_| malformed())?;
        let reader = Reader::from_str(text);
        Ok(Elements {
            reader,
            events: 0,
            depth: 0,
            seen_root: false,
            text: String::new(),
            pending_close: false,
        })
    }

    /// Returns the next event.
    pub async fn node(&mut self) -> Result<Node, S3Error> {
        if std::mem::take(&mut self.pending_close) {
            return self.close();
        }

        loop {
            self.events += 1;
            if self.events.is_multiple_of(EVENTS_PER_YIELD) {
                io::yield_now().await;
            }

            match self.reader.read_event().map_err(|_| malformed())? {
                Event::Start(start) => {
                    return self.open(name_to_string(start.local_name().as_ref())?);
                }
                Event::Empty(start) => {
                    let name = name_to_string(start.local_name().as_ref())?;
                    self.pending_close = true;
                    return self.open(name);
                }
                Event::End(_) => return self.close(),
                Event::Text(text) => self.push(&text.xml10_content())?,
                Event::CData(text) => self.push(&text.xml10_content())?,
                Event::GeneralRef(reference) => {
                    let character = match reference.resolve_char_ref().map_err(|_| malformed())? {
                        Some(character) => character,
                        None => match &*reference.xml10_content() {
                            "amp" => '&',
                            "lt" => '<',
                            "gt" => '>',
                            "quot" => '"',
                            "apos" => '\'',
                            _ => return Err(malformed()),
                        },
                    };
                    self.push(character.encode_utf8(&mut [0; 4]))?;
                }
                Event::DocType(_) => return Err(malformed()),
                Event::Comment(_) | Event::PI(_) | Event::Decl(_) => {}
                Event::Eof if self.depth == 0 && self.seen_root => return Ok(Node::End),
                Event::Eof => return Err(malformed()),
            }
        }
    }

    fn open(&mut self, name: String) -> Result<Node, S3Error> {
        // Text between the children of an element must be white space; a child has its own text.
        let follows_text = !self.text.trim().is_empty();
        let is_second_root = self.depth == 0 && self.seen_root;
        if follows_text || is_second_root || self.depth == DEPTH_MAX {
            return Err(malformed());
        }

        self.text.clear();
        self.depth += 1;
        self.seen_root = true;
        Ok(Node::Open(name))
    }

    fn close(&mut self) -> Result<Node, S3Error> {
        self.depth = self.depth.checked_sub(1).ok_or_else(malformed)?;
        Ok(Node::Close(std::mem::take(&mut self.text)))
    }

    fn push(&mut self, text: &str) -> Result<(), S3Error> {
        let is_outside_root = self.depth == 0 && !text.trim().is_empty();
        if is_outside_root || !text.chars().all(is_xml_char) {
            return Err(malformed());
        }
        self.text.push_str(text);
        Ok(())
    }

    /// Opens the root, which must have this name.
    pub async fn root(&mut self, name: &str) -> Result<(), S3Error> {
        match self.node().await? {
            Node::Open(root_name) if root_name == name => Ok(()),
            _ => Err(malformed()),
        }
    }

    /// Opens the next child of the current element and returns its name; `None` at the element's
    /// end.
    pub async fn child(&mut self) -> Result<Option<String>, S3Error> {
        match self.node().await? {
            Node::Open(name) => Ok(Some(name)),
            Node::Close(text) if text.trim().is_empty() => Ok(None),
            _ => Err(malformed()),
        }
    }

    /// The text of the element opened last, which must have no children.
    pub async fn text(&mut self) -> Result<String, S3Error> {
        match self.node().await? {
            Node::Close(text) => Ok(text),
            _ => Err(malformed()),
        }
    }

    /// Checks that the document ends here.
    pub async fn end(&mut self) -> Result<(), S3Error> {
        match self.node().await? {
            Node::End => Ok(()),
            _ => Err(malformed()),
        }
    }
}

fn name_to_string(name: impl AsRef<[u8]>) -> Result<String, S3Error> {
    String::from_utf8(name.as_ref().to_vec()).map_err(|_| malformed())
}
