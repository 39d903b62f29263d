//! What clients store with an object besides its bytes. It follows from a number, so that a reader can tell whose
//! headers it sees.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use engine::hash::ChecksumAlgorithm;
use engine::io::sim::Random;

use crate::client::Answer;

/// The stored headers that a request for the object can replace, by `response-` and their names.
pub const REPLACEABLE: [&str; 6] = [
    "content-type",
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "expires",
];
/// What they are replaced by. No object has it.
pub const REPLACEMENT: &str = "replaced";

const USER_PREFIX: &str = "x-amz-meta-";
const CLASS: &str = "x-amz-storage-class";
const CLASSES: [&str; 3] = ["STANDARD_IA", "GLACIER", "INTELLIGENT_TIERING"];

/// The headers and the storage class of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Headers {
    number: u32,
    /// `None` is STANDARD.
    pub class: Option<&'static str>,
    /// Whether their client chose the algorithm of the checksum.
    summed: bool,
}

/// A stored header as it is sent, and as it is shown.
struct Stored {
    name: String,
    sent: String,
    shown: String,
}

impl Headers {
    /// None at all.
    pub const NONE: Headers = Headers { number: 0, class: None, summed: false };

    /// Those of a new value.
    pub fn new(random: &mut Random) -> Headers {
        Headers { number: 1 + random.below(1 << 30) as u32, class: None, summed: true }
    }

    /// The same, perhaps in another storage class.
    pub fn in_some_class(self, random: &mut Random) -> Headers {
        Headers { class: CLASSES.get(random.index(4)).copied(), ..self }
    }

    /// Those of an upload, which does not choose an algorithm.
    pub fn of_upload(random: &mut Random) -> Headers {
        if random.one_in(2) {
            return Headers::NONE;
        }
        Headers { summed: false, ..Headers::new(random).in_some_class(random) }
    }

    /// Those of a copy, which is in the standard class unless another is asked for.
    pub fn copied(self) -> Headers {
        Headers { class: None, ..self }
    }

    /// The algorithm of the checksum that their client asks for; `None` if any will do.
    pub fn algorithm(self) -> Option<ChecksumAlgorithm> {
        // Half of the clients choose CRC-32, as most SDKs do.
        let drawn = ChecksumAlgorithm::ALL.get(self.number as usize % (2 * ChecksumAlgorithm::ALL.len()));
        self.summed.then(|| drawn.copied().unwrap_or(ChecksumAlgorithm::Crc32))
    }

    /// As a request names them.
    pub fn sent(self) -> impl Iterator<Item = (String, String)> {
        self.stored().into_iter().map(|stored| (stored.name, stored.sent))
    }

    /// Whether an answer shows exactly these, but for those that its request replaced.
    pub fn are_in(self, answer: &Answer) -> bool {
        let is_stored =
            |name: &str| REPLACEABLE.contains(&name) || name.starts_with(USER_PREFIX) || name == CLASS;
        let shown = answer.headers.iter().map(|(name, value)| (name.to_lowercase(), value.clone()));
        let mut shown: Vec<_> =
            shown.filter(|(name, value)| is_stored(name) && value != REPLACEMENT).collect();
        let mut wanted: Vec<_> =
            self.stored().into_iter().map(|stored| (stored.name, stored.shown)).collect();
        if !wanted.iter().any(|(name, _)| name == "content-type") {
            wanted.push(("content-type".to_owned(), "binary/octet-stream".to_owned()));
        }
        wanted.retain(|(name, _)| answer.header(name) != Some(REPLACEMENT));
        shown.sort();
        wanted.sort();
        shown == wanted
    }

    fn stored(self) -> Vec<Stored> {
        if self.number == 0 {
            return Vec::new();
        }
        let (number, mut random) = (self.number, Random::new(self.number.into()));
        let texts = [
            format!("text/x-{number}; charset=utf-8"),
            format!("private, max-age={number}"),
            format!("attachment; filename=\"{number}.txt\""),
            format!("x-{number}"),
            format!("de, x-{number}"),
            format!("in {number} seconds"),
        ];
        let some = REPLACEABLE.into_iter().zip(texts).filter(|_| random.one_in(3));
        let class = self.class.map(|class| (CLASS, class.to_owned()));
        let mut stored: Vec<Stored> = some
            .chain(class)
            .map(|(name, text)| Stored { name: name.to_owned(), sent: text.clone(), shown: text })
            .collect();
        // At least one, which tells whose headers these are: a request can replace the others.
        for at in 0..[1, 1, 2, 20][random.index(4)] {
            let text = format!("ß {number}, at {at}");
            let (sent, shown) = match random.below(4) {
                // Some clients send UTF-8, others encode it; all of them get it encoded.
                0 => (text.clone(), word(&text)),
                // The first of these words is full.
                1 => {
                    let words = format!("{} {}", word(&"ü".repeat(22)), word(&text));
                    (words.clone(), words)
                }
                _ => (format!("{number}, at {at}"), format!("{number}, at {at}")),
            };
            stored.push(Stored { name: format!("{USER_PREFIX}entry-{at}"), sent, shown });
        }
        stored
    }
}

/// An encoded word (RFC 2047), which has room for 45 bytes.
fn word(text: &str) -> String {
    format!("=?UTF-8?B?{}?=", STANDARD.encode(text))
}
