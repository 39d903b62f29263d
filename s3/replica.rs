//! The description that a bucket gives to a cluster that wants to replicate to it. It is sent in the
//! [`REPLICA_HEADER`](crate::REPLICA_HEADER) of a HeadBucket response. The value has the form of a query string, so
//! that later versions can add fields.

use std::fmt;

use raft::state::generation::OLDEST_GENERATION;
use raft::state::record::Bytes16;

use crate::http::uri::Query;

/// The maximum number of downstream buckets that the header lists.
const DOWNSTREAM_MAX: usize = 64;

/// A bucket of another Hamster cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaBucket {
    /// Identifies the bucket. The identity changes if the bucket is created again, or if its cluster is recovered.
    pub identity: Bytes16,
    /// Whether its versioning is enabled.
    pub is_versioned: bool,
    /// Whether it has Object Lock.
    pub has_lock: bool,
    /// The generation of its cluster.
    pub generation: u32,
    /// The identities of the buckets to which it replicates, directly or indirectly.
    pub downstream: Vec<Bytes16>,
}

impl ReplicaBucket {
    /// Parses the header's value; `None` if it is malformed.
    pub fn parse(text: &str) -> Option<ReplicaBucket> {
        let fields = Query::new(text.as_bytes());
        let identity = |hex: &[u8]| Bytes16::from_hex(str::from_utf8(hex).ok()?);
        let downstream = fields
            .pairs()
            .filter(|(name, _)| *name == b"to")
            .take(DOWNSTREAM_MAX);

        Some(ReplicaBucket {
            identity: identity(fields.get_raw("id")?)?,
            is_versioned: fields.has("versioned"),
            has_lock: fields.has("lock"),
            generation: match fields.get("generation").ok()? {
                Some(number) => number.parse().ok()?,
                None => OLDEST_GENERATION,
            },
            downstream: downstream
                .map(|(_, hex)| identity(hex))
                .collect::<Option<_>>()?,
        })
    }
}

impl fmt::Display for ReplicaBucket {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "id={}&generation={}",
            self.identity.to_hex(),
            self.generation
        )?;
        if self.is_versioned {
            out.write_str("&versioned")?;
        }
        if self.has_lock {
            out.write_str("&lock")?;
        }
        for identity in self.downstream.iter().take(DOWNSTREAM_MAX) {
            write!(out, "&to={}", identity.to_hex())?;
        }
        Ok(())
    }
}
