//! The payload of a Raft log entry: a batch of commands and the leader's [`Stamp`] (cluster time, proposer, digest).
//!
//! An entry is encoded as one version byte (2) and a protobuf message whose field numbers are frozen. A version 1 entry
//! holds a single command. The commands of an entry are applied in order, and either all or none of them.
//!
//! Each entry names the latest [`generation`] that one of its commands needs. A node stops before an entry of an
//! unknown generation, so it never applies a command, or writes a record, with fields that it does not know.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use prost::Message;

use crate::error::corrupt;
use crate::state::command::{Command, CommandKind, MAX_COMMAND_BYTES, Stamp};
use crate::state::generation::{self, GENERATION, OLDEST_GENERATION};
use crate::{Error, Result};

/// The maximum overhead of an entry besides its commands: version, time, generation and stamp.
pub const FRAME_BYTES: usize = 80;
/// The maximum length of an encoded entry: the longest command and its frame.
pub const MAX_ENTRY_BYTES: usize = MAX_COMMAND_BYTES + 8 + FRAME_BYTES;
const VERSION: u8 = 2;
/// The version of entries that hold a single command.
const VERSION_SINGLE_COMMAND: u8 = 1;

/// The encoded commands of an entry. Clones share them.
///
/// The node that proposed them keeps the decoded commands beside the bytes, so that apply need not decode them.
#[derive(Clone)]
pub struct Proposal(Arc<EncodedEntry>);

struct EncodedEntry {
    bytes: Vec<u8>,
    decoded: Mutex<Option<Commands>>,
}

/// The decoded form of an entry.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Commands {
    /// The proposing node's time, milliseconds since 1970. Used only if there is no stamp.
    #[prost(uint64, tag = "1")]
    pub at_ms: u64,
    /// The format generation that the commands require.
    #[prost(uint32, tag = "2")]
    pub generation: u32,
    /// The commands, in order.
    #[prost(message, repeated, tag = "3")]
    pub commands: Vec<Command>,
    /// The leader's stamp. Entries of earlier generations have none.
    #[prost(message, optional, tag = "4")]
    pub stamp: Option<Stamp>,
}

impl Proposal {
    /// Returns the number of bytes that a command adds to an entry.
    ///
    /// # Errors
    /// [`Error::TooLarge`] if the command exceeds [`MAX_COMMAND_BYTES`].
    pub fn bytes_of(command: &Command) -> Result<usize> {
        let bytes = command.encoded_len();
        if bytes > MAX_COMMAND_BYTES {
            return Err(Error::TooLarge {
                bytes,
                limit: MAX_COMMAND_BYTES,
            });
        }
        Ok(1 + prost::length_delimiter_len(bytes) + bytes)
    }

    /// Encodes commands that this node proposes at `at_ms`, milliseconds since 1970. Their [`Proposal::bytes_of`] must
    /// total at most [`MAX_ENTRY_BYTES`] minus [`FRAME_BYTES`].
    pub fn of(at_ms: u64, commands: Vec<Command>) -> Proposal {
        let kinds = commands.iter().filter_map(|command| command.kind.as_ref());
        let generation = kinds
            .map(CommandKind::generation)
            .max()
            .unwrap_or(OLDEST_GENERATION);
        let message = Commands {
            at_ms,
            generation,
            commands,
            stamp: None,
        };
        let mut bytes = Vec::with_capacity(1 + message.encoded_len());
        bytes.push(VERSION);
        message.encode_raw(&mut bytes);
        debug_assert!(
            bytes.len() <= MAX_ENTRY_BYTES,
            "entry size {} exceeds the limit",
            bytes.len()
        );
        Proposal(Arc::new(EncodedEntry {
            bytes,
            decoded: Mutex::new(Some(message)),
        }))
    }

    /// Returns a copy with the leader's stamp added. `self` must come from [`Proposal::of`].
    pub(crate) fn stamped(&self, stamp: Stamp) -> Proposal {
        let stamp = Some(stamp);
        // Concatenated protobuf messages decode as one.
        let suffix = Commands {
            stamp,
            ..Commands::default()
        };
        let mut bytes = Vec::with_capacity(self.0.bytes.len() + suffix.encoded_len());
        bytes.extend_from_slice(&self.0.bytes);
        suffix.encode_raw(&mut bytes);
        let decoded = self
            .decoded()
            .take()
            .map(|commands| Commands { stamp, ..commands });
        Proposal(Arc::new(EncodedEntry {
            bytes,
            decoded: Mutex::new(decoded),
        }))
    }

    /// Checks that apply can execute an entry from a peer, and keeps the decoded commands for apply.
    ///
    /// # Errors
    /// The entry is malformed, or needs a later version of this program.
    pub(crate) fn validate(&self) -> Result<()> {
        let entry = self.take_commands()?;
        if !entry.commands.iter().all(Command::is_known) {
            return Err(Error::later_version());
        }
        *self.decoded() = Some(entry);
        Ok(())
    }

    /// Calls `inspect` with the commands, and keeps them decoded for apply.
    ///
    /// # Errors
    /// As for [`Proposal::take_commands`].
    pub(crate) fn with_commands<T>(&self, inspect: impl FnOnce(&[Command]) -> T) -> Result<T> {
        let entry = self.take_commands()?;
        let output = inspect(&entry.commands);
        *self.decoded() = Some(entry);
        Ok(output)
    }

    fn decoded(&self) -> MutexGuard<'_, Option<Commands>> {
        self.0
            .decoded
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Wraps an encoded entry from the log or from a peer.
    pub fn from_bytes(bytes: Vec<u8>) -> Proposal {
        Proposal(Arc::new(EncodedEntry {
            bytes,
            decoded: Mutex::new(None),
        }))
    }

    /// The encoded commands.
    pub fn bytes(&self) -> &[u8] {
        &self.0.bytes
    }

    /// Takes the cached decoded commands, or decodes them if none are cached.
    ///
    /// # Errors
    /// The entry is corrupt, or needs a later version of this program.
    pub fn take_commands(&self) -> Result<Commands> {
        let cached_commands = self.decoded().take();
        cached_commands.map_or_else(|| decode(&self.0.bytes), Ok)
    }
}

fn decode(entry: &[u8]) -> Result<Commands> {
    const WHAT: &str = "log entry";
    if entry.len() > MAX_ENTRY_BYTES {
        return Err(corrupt(WHAT, "exceeds the maximum entry size"));
    }
    let commands = match entry.split_first() {
        Some((&VERSION, message)) => Commands::decode(message),
        Some((&VERSION_SINGLE_COMMAND, message)) => {
            Command::decode(message).map(|command| Commands {
                at_ms: command.at_ms,
                generation: OLDEST_GENERATION,
                commands: vec![command],
                stamp: None,
            })
        }
        Some(_) => return Err(Error::later_version()),
        None => return Err(corrupt(WHAT, "empty")),
    };
    let commands = commands.map_err(|_| corrupt(WHAT, "not a protobuf message"))?;
    generation::require(commands.generation, GENERATION).map(|()| commands)
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal({} bytes)", self.0.bytes.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl PartialEq for Proposal {
    fn eq(&self, other: &Self) -> bool {
        self.0.bytes == other.0.bytes
    }
}

impl serde::Serialize for Proposal {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0.bytes)
    }
}

impl<'de> serde::Deserialize<'de> for Proposal {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<u8>::deserialize(deserializer).map(Proposal::from_bytes)
    }
}
