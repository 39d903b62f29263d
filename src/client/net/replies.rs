//! Protects the node from its calls to other servers. A panic in a call becomes an error, and the replies that a call
//! holds count against `--memory`.
//!
//! Each server has an [`Account`], which counts the memory that the calls to that server hold. An account may never
//! hold more memory than remains free for the other accounts, so a server that sends endless replies makes only its own
//! calls fail. A call that exceeds the limit fails, and never waits for memory while it holds some. Outside
//! [`Account::call`], for example in the CLI, nothing is counted.

use std::cell::RefCell;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hamster_node::fatal;

/// The node's memory for replies, and the part of it that is in use, in bytes.
static LIMIT: AtomicUsize = AtomicUsize::new(usize::MAX);
static USED: AtomicUsize = AtomicUsize::new(0);

/// A document is read in pieces of this many bytes.
const PIECE_BYTES: usize = 16 << 10;
/// Parsing an XML element, or a JSON object or array, takes about this many bytes of memory, however short its text is.
const ITEM_BYTES: usize = 128;

thread_local! {
    /// The memory that is charged to the call on this thread.
    static CHARGE: RefCell<Option<Charge>> = const { RefCell::new(None) };
}

/// Sets the node's memory for replies, in bytes.
pub fn set_limit(bytes: usize) {
    LIMIT.store(bytes, Ordering::Relaxed);
}

/// Returns the node's memory for replies, in bytes.
pub fn limit() -> usize {
    LIMIT.load(Ordering::Relaxed)
}

/// Counts the bytes of memory that the calls to one server hold.
#[derive(Clone, Default)]
pub struct Account(Arc<AtomicUsize>);

struct Charge {
    account: Account,
    bytes: usize,
    /// The part of `bytes` that is reserved for parsing the latest document.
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

        // The account may hold no more than remains free, which is `limit() - used`.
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
    /// Runs a call on this thread. Every reply that the call reads is counted until the call returns, because the call
    /// may keep the reply's contents.
    ///
    /// # Errors
    /// Fails if the call panics.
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

/// Charges `bytes` to the call on this thread, until that call returns.
///
/// # Errors
/// Fails if the call's account would exceed its limit.
pub fn reserve(bytes: usize) -> io::Result<()> {
    with_charge(|charge| charge.add(bytes))
}

fn with_charge(change: impl FnOnce(&mut Charge) -> io::Result<()>) -> io::Result<()> {
    CHARGE.with_borrow_mut(|charge| charge.as_mut().map_or(Ok(()), change))
}

/// Reads an XML or JSON document of at most `bytes_max` bytes.
///
/// # Errors
/// Fails if the document cannot be read, exceeds `bytes_max` or the memory limit, or is not UTF-8.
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

    // Reserve the memory for parsing this document, in place of that for the previous document.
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
