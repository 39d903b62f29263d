//! Limits the bytes of a node's large uploads in progress. The uploads under one quota together take at most the size
//! of that quota, or [`UPLOADING_BYTES_MIN`] if that is more. An upload is always admitted if it is the only one under
//! its quotas.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use raft::metadata::KeyQuota;

use crate::limits::UPLOADING_BYTES_MIN;

/// The bytes that a node's uploads in progress have reserved, by the name of their quota.
#[derive(Default)]
pub struct UploadLedger(Mutex<BTreeMap<String, u64>>);

/// The bytes that one request has reserved under each of its quotas. They are released when the request ends.
pub(crate) struct Reservation {
    ledger: Arc<UploadLedger>,
    quotas: Vec<KeyQuota>,
    bytes: u64,
}

impl Reservation {
    /// Creates a reservation of no bytes.
    pub(crate) fn new(ledger: Arc<UploadLedger>, quotas: Vec<KeyQuota>) -> Reservation {
        Reservation {
            ledger,
            quotas,
            bytes: 0,
        }
    }

    /// The quotas, as they were when the reservation was created.
    pub(crate) fn quotas(&self) -> &[KeyQuota] {
        &self.quotas
    }

    /// The reserved bytes, or `u64::MAX` once it is known that no quota applies. No upload can outgrow that value, so
    /// the request never asks for a reservation again.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Raises the reservation to `bytes`, which must be at least [`Reservation::bytes`]. Returns false if other uploads
    /// leave no room for that.
    pub(crate) fn raise_to(&mut self, bytes: u64) -> bool {
        if self.quotas.is_empty() {
            self.bytes = u64::MAX;
            return true;
        }

        let mut reserved = self.ledger.0.lock();
        let has_room = |quota: &KeyQuota| {
            let of_others = reserved.get(&quota.name).map_or(0, |all| all - self.bytes);
            of_others == 0 || of_others + bytes <= quota.quota.bytes.max(UPLOADING_BYTES_MIN)
        };
        if !self.quotas.iter().all(has_room) {
            return false;
        }

        for quota in &self.quotas {
            *reserved.entry(quota.name.clone()).or_default() += bytes - self.bytes;
        }
        self.bytes = bytes;
        true
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        for quota in &self.quotas {
            let mut reserved = self.ledger.0.lock();
            if let Some(bytes) = reserved.get_mut(&quota.name) {
                *bytes -= self.bytes;
                if *bytes == 0 {
                    reserved.remove(&quota.name);
                }
            }
        }
    }
}
