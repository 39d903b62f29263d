//! Reads the XML document of a setting into a tree.
//!
//! Call [`Element::allow_only`] on each element that has children, so that nothing unknown is ignored.

use std::str::FromStr;

use super::parse::{Node, bounded_parser, malformed};
use crate::error::{Code, S3Error, S3Result};

/// The maximum size of any document that is parsed into a tree, in bytes.
const DOCUMENT_BYTES_MAX: usize = 256 << 10;
/// A document may have one element per this many bytes of its maximum size. The elements of valid documents are longer
/// on average. For example, `<Rule><Status>Enabled</Status><Expiration><Days>1</Days></Expiration></Rule>` has 19 bytes
/// per element.
const BYTES_PER_ELEMENT: usize = 16;

/// Returns an upper bound on the memory of the tree of a document, in bytes.
pub fn memory_bytes(document: &[u8]) -> usize {
    let elements = memchr::memchr_iter(b'>', document)
        .count()
        .min(DOCUMENT_BYTES_MAX / BYTES_PER_ELEMENT);
    // Count each element twice, because up to half of the capacity of a list of children may be unused.
    document.len().min(DOCUMENT_BYTES_MAX) + 2 * elements * size_of::<Element>()
}

/// An element with its text or its children.
#[derive(Debug, Default)]
pub(crate) struct Element {
    name: String,
    text: String,
    children: Vec<Element>,
}

fn too_many_elements() -> S3Error {
    Code::MalformedXML.with("The document has too many elements.")
}

impl Element {
    /// Parses a document of at most `max` bytes with this root.
    pub(crate) async fn parse(document: &[u8], root: &str, max: usize) -> S3Result<Element> {
        let mut elements = bounded_parser(document, max)?;
        // The first entry stands for the document itself, and the root becomes its only child.
        let mut open_elements = vec![Element::default()];
        debug_assert!(max <= DOCUMENT_BYTES_MAX);
        let mut elements_left = max / BYTES_PER_ELEMENT;

        loop {
            match elements.node().await? {
                Node::Open(name) => {
                    elements_left = elements_left.checked_sub(1).ok_or_else(too_many_elements)?;
                    open_elements.push(Element {
                        name,
                        ..Element::default()
                    });
                }
                Node::Close(text) => {
                    let mut closed = Element {
                        text,
                        ..open_elements.pop().ok_or_else(malformed)?
                    };
                    closed.children.shrink_to_fit();

                    let siblings = &mut open_elements.last_mut().ok_or_else(malformed)?.children;
                    if siblings.is_empty() {
                        // Many elements have one child, and a `Vec` would start with room for four.
                        siblings.reserve_exact(1);
                    }
                    siblings.push(closed);
                }
                Node::End => {
                    let root_element = open_elements
                        .pop()
                        .and_then(|mut document| document.children.pop());
                    return root_element
                        .filter(|root_element| root_element.name == root)
                        .ok_or_else(malformed);
                }
            }
        }
    }

    /// Checks that the element has no text, and only children with these names.
    pub(crate) fn allow_only(&self, names: &[&str]) -> S3Result<&Element> {
        let mut children = self.children.iter();
        let has_other_child = children.any(|child| !names.contains(&child.name.as_str()));
        if has_other_child || !self.text.trim().is_empty() {
            return Err(malformed());
        }
        Ok(self)
    }

    /// The number of child elements.
    pub(crate) fn len(&self) -> usize {
        self.children.len()
    }

    /// Returns the children with this name.
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Element> {
        self.children.iter().filter(move |child| child.name == name)
    }

    /// Returns the child with this name, which must not be repeated.
    pub(crate) fn child<'a>(&'a self, name: &'a str) -> S3Result<Option<&'a Element>> {
        let mut all = self.all(name);
        let first = all.next();
        if all.next().is_some() {
            return Err(malformed());
        }
        Ok(first)
    }

    /// Returns the child with this name, which must occur exactly once.
    pub(crate) fn required<'a>(&'a self, name: &'a str) -> S3Result<&'a Element> {
        self.child(name)?.ok_or_else(malformed)
    }

    /// Returns the element's text; fails if the element has children.
    pub(crate) fn text(&self) -> S3Result<String> {
        if !self.children.is_empty() {
            return Err(malformed());
        }
        Ok(self.text.clone())
    }

    /// Returns the text of a child, including surrounding white space.
    pub(crate) fn text_of(&self, name: &str) -> S3Result<Option<String>> {
        self.child(name)?.map(Element::text).transpose()
    }

    /// Parses the trimmed text of a child.
    pub(crate) fn value_of<T: FromStr>(&self, name: &str) -> S3Result<Option<T>> {
        self.text_of(name)?
            .map(|text| text.trim().parse().map_err(|_| malformed()))
            .transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_with_more_elements_than_its_limit_allows_is_refused() {
        const ELEMENTS_MAX: usize = 8;
        let parse = |children: usize| {
            let document = format!("<r>{}</r>", "<a/>".repeat(children));
            let parsing =
                Element::parse(document.as_bytes(), "r", ELEMENTS_MAX * BYTES_PER_ELEMENT);
            engine::io::block_on(parsing)
                .expect("executor")
                .map(|root| root.len())
                .map_err(|error| error.code())
        };
        assert_eq!(parse(ELEMENTS_MAX - 1), Ok(ELEMENTS_MAX - 1));
        assert_eq!(parse(ELEMENTS_MAX), Err(Code::MalformedXML));
    }
}
