//! The headers that clients store with an object. They are generated from a number, so that a reader can determine
//! which value they belong to.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use engine::hash::ChecksumAlgorithm;
use engine::io::sim::Random;

use crate::client::Response;

/// The stored headers that a read can override with `response-*` query parameters.
pub const OVERRIDABLE: [&str; 6] = [
    "content-type",
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "expires",
];
/// The value of every override. No object stores it.
pub const OVERRIDE: &str = "replaced";

const USER_PREFIX: &str = "x-amz-meta-";
const CLASS: &str = "x-amz-storage-class";
const CLASSES: [&str; 3] = ["STANDARD_IA", "GLACIER", "EXPRESS_ONEZONE"];

/// The headers and the storage class of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Headers {
    number: u32,
    /// `None` is STANDARD.
    pub class: Option<&'static str>,
    /// Whether the client chose the checksum algorithm.
    has_algorithm: bool,
}

/// A stored header, as sent in a request and as returned in a response.
struct Stored {
    name: String,
    sent: String,
    returned: String,
}

impl Headers {
    /// No headers.
    pub const NONE: Headers = Headers {
        number: 0,
        class: None,
        has_algorithm: false,
    };

    /// Draws the headers of a new value.
    pub fn new(random: &mut Random) -> Headers {
        Headers {
            number: 1 + random.below(1 << 30) as u32,
            class: None,
            has_algorithm: true,
        }
    }

    /// Returns the same headers with a random storage class.
    pub fn in_some_class(self, random: &mut Random) -> Headers {
        Headers {
            class: CLASSES.get(random.index(4)).copied(),
            ..self
        }
    }

    /// Draws the headers of a multipart upload, which chooses no checksum algorithm.
    pub fn of_upload(random: &mut Random) -> Headers {
        if random.one_in(2) {
            return Headers::NONE;
        }
        Headers {
            has_algorithm: false,
            ..Headers::new(random).in_some_class(random)
        }
    }

    /// Returns the headers of a copy, which is in the standard class unless it requests another.
    pub fn copied(self) -> Headers {
        Headers {
            class: None,
            ..self
        }
    }

    /// Returns the checksum algorithm that the client requests; `None` if any will do.
    pub fn algorithm(self) -> Option<ChecksumAlgorithm> {
        // Half of the clients choose CRC-32, as most SDKs do.
        let drawn =
            ChecksumAlgorithm::ALL.get(self.number as usize % (2 * ChecksumAlgorithm::ALL.len()));
        self.has_algorithm
            .then(|| drawn.copied().unwrap_or(ChecksumAlgorithm::Crc32))
    }

    /// Returns the names and values to send in a request.
    pub fn sent(self) -> impl Iterator<Item = (String, String)> {
        self.stored()
            .into_iter()
            .map(|stored| (stored.name, stored.sent))
    }

    /// Whether a response has exactly these headers, apart from those that its request overrode.
    pub fn are_in(self, response: &Response) -> bool {
        let is_stored = |name: &str| {
            OVERRIDABLE.contains(&name) || name.starts_with(USER_PREFIX) || name == CLASS
        };
        let shown = response
            .headers
            .iter()
            .map(|(name, value)| (name.to_lowercase(), value.clone()));
        let mut shown: Vec<_> = shown
            .filter(|(name, value)| is_stored(name) && value != OVERRIDE)
            .collect();
        let mut wanted: Vec<_> = self
            .stored()
            .into_iter()
            .map(|stored| (stored.name, stored.returned))
            .collect();
        if !wanted.iter().any(|(name, _)| name == "content-type") {
            wanted.push(("content-type".to_owned(), "binary/octet-stream".to_owned()));
        }
        wanted.retain(|(name, _)| response.header(name) != Some(OVERRIDE));
        shown.sort();
        wanted.sort();
        shown == wanted
    }

    fn stored(self) -> Vec<Stored> {
        if self.number == 0 {
            return Vec::new();
        }
        let number = self.number;
        let mut random = Random::new(self.number.into());
        let texts = [
            format!("text/x-{number}; charset=utf-8"),
            format!("private, max-age={number}"),
            format!("attachment; filename=\"{number}.txt\""),
            format!("x-{number}"),
            format!("de, x-{number}"),
            format!("in {number} seconds"),
        ];
        let some = OVERRIDABLE
            .into_iter()
            .zip(texts)
            .filter(|_| random.one_in(3));
        let class = self.class.map(|class| (CLASS, class.to_owned()));
        let mut stored: Vec<Stored> = some
            .chain(class)
            .map(|(name, text)| Stored {
                name: name.to_owned(),
                sent: text.clone(),
                returned: text,
            })
            .collect();
        // At least one user header, to identify the value: a request can override the other headers.
        for at in 0..[1, 1, 2, 20][random.index(4)] {
            let text = format!("ß {number}, at {at}");
            let (sent, shown) = match random.below(4) {
                // Some clients send raw UTF-8, others encode it; responses always encode it.
                0 => (text.clone(), word(&text)),
                // The first encoded word has the maximum length.
                1 => {
                    let words = format!("{} {}", word(&"ü".repeat(22)), word(&text));
                    (words.clone(), words)
                }
                _ => (format!("{number}, at {at}"), format!("{number}, at {at}")),
            };
            stored.push(Stored {
                name: format!("{USER_PREFIX}entry-{at}"),
                sent,
                returned: shown,
            });
        }
        stored
    }
}

/// Returns an encoded word (RFC 2047), which has room for 45 bytes.
fn word(text: &str) -> String {
    format!("=?UTF-8?B?{}?=", STANDARD.encode(text))
}
