//! Keeps a call to another server from harming the node: its panic becomes an error, and the replies that it holds count
//! against `--memory`.
//!
//! No [`Account`] holds more than remains free for the others, so a server that sends endless replies fails only its own calls.
//! No call waits for memory while it holds some. Outside of [`Account::call`], as in the CLI, nothing is counted.

use std::cell::RefCell;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hamster_node::fatal;

/// The node's memory for replies, and the part of it that is in use, bytes.
static LIMIT: AtomicUsize = AtomicUsize::new(usize::MAX);
static USED: AtomicUsize = AtomicUsize::new(0);

/// A document is read in pieces of this size, bytes.
const PIECE_BYTES: usize = 16 << 10;
/// Parsing an element or a list takes about this much memory, however short its text is, bytes.
const ITEM_BYTES: usize = 128;

thread_local! {
    /// What the call on this thread holds.
    static CHARGE: RefCell<Option<Charge>> = const { RefCell::new(None) };
}

/// Sets the node's memory for replies, bytes.
pub fn set_limit(bytes: usize) {
    LIMIT.store(bytes, Ordering::Relaxed);
}

/// Returns the node's memory for replies, bytes.
pub fn limit() -> usize {
    LIMIT.load(Ordering::Relaxed)
}

/// The bytes that the calls to one server hold.
#[derive(Clone, Default)]
pub struct Account(Arc<AtomicUsize>);

struct Charge {
    account: Account,
    bytes: usize,
    /// The part of `bytes` that is for parsing the last document.
    parsing_bytes: usize,
}

impl Charge {
    fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.account.0.fetch_sub(bytes, Ordering::Relaxed);
        USED.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn add(&mut self, bytes: usize) -> io::Result<()> {
        self.bytes += bytes;
        let held = self.account.0.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let used = USED.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if held + used > limit() {
            self.release(bytes);
            return Err(io::Error::other(
                "the server's replies need more memory than the node has for them: check the server, or raise --memory",
            ));
        }
        Ok(())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

impl Account {
    /// Runs a call on this thread. All replies that it reads count until it ends, because it may keep their contents.
    ///
    /// # Errors
    /// The call has panicked.
    pub fn call<T>(&self, call: impl FnOnce() -> T) -> Result<T, String> {
        let outer = CHARGE.replace(Some(Charge {
            account: self.clone(),
            bytes: 0,
            parsing_bytes: 0,
        }));
        let result = fatal::contain(call);
        CHARGE.set(outer);
        result
    }
}

/// Counts memory until the call on this thread ends.
///
/// # Errors
/// The call's account may not hold that much.
pub fn reserve(bytes: usize) -> io::Result<()> {
    with_charge(|charge| charge.add(bytes))
}

fn with_charge(change: impl FnOnce(&mut Charge) -> io::Result<()>) -> io::Result<()> {
    CHARGE.with_borrow_mut(|charge| charge.as_mut().map_or(Ok(()), change))
}

/// Reads a document in XML or JSON, of at most `bytes_max`.
///
/// # Errors
/// It cannot be read, is too long for that limit or for the memory, or is not UTF-8.
pub fn read_document(body: ureq::Body, bytes_max: u64) -> io::Result<String> {
    let mut reader = body.into_with_config().limit(bytes_max).reader();
    let mut document = Vec::new();
    let mut piece = [0; PIECE_BYTES];
    loop {
        let count = reader.read(&mut piece)?;
        if count == 0 {
            break;
        }
        reserve(count)?;
        document.extend_from_slice(&piece[..count]);
    }
    let opens_item = |pair: &&[u8]| matches!(pair[0], b'<' | b'{' | b'[') && pair[1] != b'/';
    let parsing_bytes = ITEM_BYTES * document.windows(2).filter(opens_item).count();
    with_charge(|charge| {
        let earlier = std::mem::take(&mut charge.parsing_bytes);
        charge.release(earlier);
        charge.add(parsing_bytes)?;
        charge.parsing_bytes = parsing_bytes;
        Ok(())
    })?;
    String::from_utf8(document).map_err(|_| io::Error::other("the response is not UTF-8"))
}
