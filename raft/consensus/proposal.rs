//! The payload of a Raft log entry: a batch of commands and the leader's [`Stamp`] (cluster time, proposer, digest).
//!
//! An entry is encoded as one version byte (2) and a protobuf message whose field numbers are frozen. A version 1 entry
//! holds a single command. The commands of an entry are applied in order, and their changes are written atomically.
//! Each command has its own outcome, so the refusal of one command does not undo the others.
//!
//! Each entry records the latest [`generation`] that any of its commands needs. A node stops before applying an entry
//! of an unknown generation, so it never applies a command, or writes a record, with fields that it does not know.

use std::fmt;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use smallvec::SmallVec;

use crate::error::corrupt;
use crate::state::command::{Command, MAX_COMMAND_BYTES, Stamp};
use crate::state::generation::{self, GENERATION, OLDEST_GENERATION};
use crate::{Error, Result};

/// The maximum overhead of an entry besides its commands: version, time, generation and stamp.
pub const FRAME_BYTES: usize = 80;
/// The maximum length of an encoded entry: the longest command, 8 bytes for its protobuf tag and length, and the frame.
pub const MAX_ENTRY_BYTES: usize = MAX_COMMAND_BYTES + 8 + FRAME_BYTES;
/// The maximum length of an encoded stamp.
pub(crate) const STAMP_BYTES: usize = 56;
/// The field number of [`Commands::commands`].
const COMMANDS_TAG: u32 = 3;
/// The initial capacity for an encoded command, which is enough for most PUTs. Computing the exact length would cost a
/// sixth of the time of the encoding.
const USUAL_COMMAND_BYTES: usize = 512;
const VERSION: u8 = 2;
/// The version of entries that hold a single command.
const VERSION_SINGLE_COMMAND: u8 = 1;

/// The encoded commands of an entry. Clones share them.
///
/// The node that proposed the commands also keeps them in decoded form, so that apply need not decode them.
#[derive(Clone)]
pub struct Proposal(Arc<EncodedEntry>);

struct EncodedEntry {
    bytes: Vec<u8>,
    decoded: Mutex<Option<Commands>>,
    /// The member that proposed the entry. Set only if this node stamped the entry.
    proposer: Option<u32>,
}

/// The decoded form of an entry.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Commands {
    /// The proposing node's time, in milliseconds since 1970. Used only if there is no stamp.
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

/// A command and its encoding. The core that submits the command encodes it, so that the Raft core only concatenates
/// bytes.
#[derive(Debug)]
pub struct EncodedCommand {
    command: Command,
    bytes: Vec<u8>,
}

impl EncodedCommand {
    /// Encodes a command.
    ///
    /// # Errors
    /// Returns [`Error::TooLarge`] if the command exceeds [`MAX_COMMAND_BYTES`].
    pub fn new(command: Command) -> Result<Box<EncodedCommand>> {
        let encoded = EncodedCommand::of_any_size(command);
        if encoded.bytes.len() > MAX_COMMAND_BYTES {
            return Err(Error::TooLarge {
                bytes: encoded.bytes.len(),
                limit: MAX_COMMAND_BYTES,
            });
        }
        Ok(encoded)
    }

    fn of_any_size(command: Command) -> Box<EncodedCommand> {
        let mut bytes = Vec::with_capacity(USUAL_COMMAND_BYTES);
        command.encode_raw(&mut bytes);
        Box::new(EncodedCommand { command, bytes })
    }

    /// The command.
    pub fn command(&self) -> &Command {
        &self.command
    }

    /// Returns the number of bytes that the command adds to an entry: one for its protobuf tag, then its length and its
    /// encoding.
    pub fn size_bytes(&self) -> usize {
        1 + prost::length_delimiter_len(self.bytes.len()) + self.bytes.len()
    }
}

/// Returns the latest generation that any of the commands needs.
pub(crate) fn generation_of<'a>(commands: impl Iterator<Item = &'a Command>) -> u32 {
    commands
        .filter_map(Command::generation)
        .max()
        .unwrap_or(OLDEST_GENERATION)
}

impl Proposal {
    /// Encodes commands, and [joins](Proposal::join) them.
    pub fn of(at_ms: u64, commands: Vec<Command>) -> Proposal {
        let encoded = commands.into_iter().map(EncodedCommand::of_any_size);
        Proposal::join(at_ms, encoded.collect())
    }

    /// Builds an entry from commands that this node proposes at `at_ms` (milliseconds since 1970). The sizes of the
    /// commands must total at most [`MAX_ENTRY_BYTES`] minus [`FRAME_BYTES`].
    pub fn join(at_ms: u64, commands: SmallVec<Box<EncodedCommand>, 4>) -> Proposal {
        let mut message = Commands {
            at_ms,
            generation: generation_of(commands.iter().map(|encoded| &encoded.command)),
            commands: Vec::with_capacity(commands.len()),
            stamp: None,
        };

        // Encode the message without commands, and then append each already encoded command as a protobuf field.
        let command_bytes: usize = commands.iter().map(|encoded| encoded.size_bytes()).sum();
        let mut bytes = Vec::with_capacity(FRAME_BYTES + command_bytes);
        bytes.push(VERSION);
        message.encode_raw(&mut bytes);
        for encoded in commands {
            encode_key(COMMANDS_TAG, WireType::LengthDelimited, &mut bytes);
            encode_varint(encoded.bytes.len() as u64, &mut bytes);
            bytes.extend_from_slice(&encoded.bytes);
            message.commands.push(encoded.command);
        }

        debug_assert!(
            bytes.len() <= MAX_ENTRY_BYTES,
            "entry size {} exceeds the limit",
            bytes.len()
        );
        Proposal(Arc::new(EncodedEntry {
            bytes,
            decoded: Mutex::new(Some(message)),
            proposer: None,
        }))
    }

    /// Whether the entry has the current version, and room for a stamp.
    pub(crate) fn can_be_stamped(&self) -> bool {
        let bytes = self.bytes();
        bytes.first() == Some(&VERSION) && bytes.len() + STAMP_BYTES <= MAX_ENTRY_BYTES
    }

    /// Returns a copy with the leader's stamp added. `self` must have no stamp, and [room](Proposal::can_be_stamped)
    /// for one.
    pub(crate) fn stamped(&self, stamp: Stamp) -> Proposal {
        let proposer = Some(stamp.proposer);
        let stamp = Some(stamp);

        // Concatenated protobuf messages decode as one message, so the stamp can simply be appended.
        let suffix = Commands {
            stamp,
            ..Commands::default()
        };
        let mut bytes = Vec::with_capacity(self.0.bytes.len() + STAMP_BYTES);
        bytes.extend_from_slice(&self.0.bytes);
        suffix.encode_raw(&mut bytes);

        let decoded = self
            .decoded()
            .take()
            .map(|commands| Commands { stamp, ..commands });
        Proposal(Arc::new(EncodedEntry {
            bytes,
            decoded: Mutex::new(decoded),
            proposer,
        }))
    }

    /// Returns whether this node stamped the entry on behalf of `member`. Always false for an entry that was read from
    /// disk or received from a peer.
    pub(crate) fn is_proposed_by(&self, member: u64) -> bool {
        self.0.proposer.map(u64::from) == Some(member)
    }

    /// Checks that apply can execute an entry from a peer, and keeps the decoded commands for apply.
    ///
    /// # Errors
    /// Fails if the entry is malformed, or needs a later version of this program.
    pub(crate) fn validate(&self) -> Result<()> {
        if self.inspect(|entry| entry.commands.iter().all(Command::is_known))? {
            Ok(())
        } else {
            Err(Error::later_version())
        }
    }

    /// Calls `inspect` with the decoded entry, and caches the decoded entry for apply.
    ///
    /// # Errors
    /// Fails like [`Proposal::take_commands`].
    pub(crate) fn inspect<T>(&self, inspect: impl FnOnce(&Commands) -> T) -> Result<T> {
        let entry = self.take_commands()?;
        let output = inspect(&entry);
        *self.decoded() = Some(entry);
        Ok(output)
    }

    fn decoded(&self) -> MutexGuard<'_, Option<Commands>> {
        self.0.decoded.lock()
    }

    /// Wraps an encoded entry from the log or from a peer.
    pub fn from_bytes(bytes: Vec<u8>) -> Proposal {
        Proposal(Arc::new(EncodedEntry {
            bytes,
            decoded: Mutex::new(None),
            proposer: None,
        }))
    }

    /// The encoded commands.
    pub fn bytes(&self) -> &[u8] {
        &self.0.bytes
    }

    /// Takes the cached decoded commands, or decodes them if none are cached.
    ///
    /// # Errors
    /// Fails if the entry is corrupt, or needs a later version of this program.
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
