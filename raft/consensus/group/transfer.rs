//! Snapshots on their way to a member that is further behind than the log reaches back.
//!
//! The leader writes the rows to a temporary file and sends it in pieces; the member collects them in another, and then
//! replaces its rows. After a break, the transfer goes on where it ended, as long as both files are there.

use std::cell::RefCell;
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use engine::io::{Spool, random_u64, sleep, spawn};

use super::message::{Held, Piece};
use crate::consensus::applier::{ApplierHandle, Mark};
use crate::consensus::types::{LogId, Vote};

/// Bytes of a piece.
const PIECE_BYTES: usize = if cfg!(sim) { 2 << 10 } else { 1 << 20 };
/// The longest snapshot that a member accepts, bytes.
const LENGTH_MAX: u64 = 1 << 40;
/// How often it is checked whether anybody still sends the rows that were written out.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The rows of this node, written out for others.
pub struct Outgoing {
    mark: Mark,
    number: u64,
    length: u64,
    rows: Spool,
}

impl Outgoing {
    /// The last entry that the rows hold.
    pub fn last(&self) -> Option<LogId> {
        self.mark.last
    }

    /// The piece that begins at `offset`, and its bytes; `None` asks how much the member has.
    pub async fn piece(&self, vote: Vote, offset: Option<u64>) -> io::Result<(Piece, Vec<u8>)> {
        let bytes = match offset {
            Some(offset) => self.rows.read_at(offset, PIECE_BYTES).await?,
            None => Vec::new(),
        };
        let (number, length, mark) = (self.number, self.length, self.mark.to_row());
        let offset = offset.unwrap_or_default();
        Ok((Piece { vote: vote.into(), number, mark, length, offset }, bytes))
    }

    /// Bytes of all pieces.
    pub fn length(&self) -> u64 {
        self.length
    }
}

/// The latest rows that were written out, while somebody sends them. Members that need a snapshot at the same time share them.
#[derive(Clone)]
pub struct Outbox {
    applier: ApplierHandle,
    folder: PathBuf,
    latest: Rc<RefCell<Option<Rc<Outgoing>>>>,
}

impl Outbox {
    /// Writes to temporary files on the file system of `folder`.
    pub fn new(applier: ApplierHandle, folder: PathBuf) -> Outbox {
        Outbox { applier, folder, latest: Rc::default() }
    }

    /// Rows that hold at least the entries up to `last`.
    pub async fn rows(&self, last: Option<LogId>) -> io::Result<Rc<Outgoing>> {
        let latest = self.latest.borrow().clone();
        if let Some(latest) = latest.filter(|latest| latest.last() >= last) {
            return Ok(latest);
        }
        let rows = Spool::create(&self.folder).await?;
        let mark = self.applier.export(Box::new(rows.clone())).await?;
        let length = rows.len().await?;
        let outgoing = Rc::new(Outgoing { mark, number: random_u64(), length, rows });
        *self.latest.borrow_mut() = Some(outgoing.clone());
        spawn(release(self.latest.clone(), outgoing.number));
        Ok(outgoing)
    }
}

/// Gives back the disk space of some rows once nobody sends them.
async fn release(latest: Rc<RefCell<Option<Rc<Outgoing>>>>, number: u64) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let mut latest = latest.borrow_mut();
        let Some(rows) = latest.as_ref().filter(|rows| rows.number == number) else { return };
        if Rc::strong_count(rows) == 1 {
            *latest = None;
            return;
        }
    }
}

/// The snapshot that this node is being sent.
pub struct Incoming {
    number: u64,
    mark: Mark,
    length: u64,
    held: u64,
    rows: Spool,
}

impl Incoming {
    /// Begins to collect the snapshot that a piece belongs to.
    ///
    /// # Errors
    /// It is not one, or there is no room.
    pub async fn begin(piece: &Piece, folder: &std::path::Path) -> io::Result<Incoming> {
        let unfit = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why.to_owned());
        if piece.length > LENGTH_MAX {
            return Err(unfit("a snapshot of that length"));
        }
        let mark = Mark::from_row(&piece.mark).map_err(|error| unfit(&error.to_string()))?;
        let rows = Spool::create(folder).await?;
        Ok(Incoming { number: piece.number, mark, length: piece.length, held: 0, rows })
    }

    /// Whether a piece belongs to this snapshot.
    pub fn is_of(&self, piece: &Piece) -> bool {
        self.number == piece.number
    }

    /// Adds a piece if it is the next one. Returns how much there is then.
    pub async fn take(&mut self, piece: &Piece, bytes: &[u8]) -> io::Result<Held> {
        let len = bytes.len() as u64;
        if len > 0 && piece.offset == self.held && len <= self.length - self.held {
            self.rows.write_at(self.held, bytes.to_vec()).await?;
            self.held += len;
        }
        Ok(Held { bytes: self.held, vote: None })
    }

    /// The rows and what they hold, once all are there.
    pub fn complete(&self) -> Option<(Mark, Spool)> {
        (self.held == self.length).then(|| (self.mark.clone(), self.rows.clone()))
    }
}
