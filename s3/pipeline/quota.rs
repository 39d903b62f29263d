//! Checks a large upload against its quotas while its bytes are being written, before apply makes the final check.
//!
//! Apply counts an object only at its commit. Without this module, a key with a small quota could fill the drives with
//! uploads that it never finishes.

use raft::metadata::KeyQuota;
use raft::state::record::{Usage, Versioning};

use super::Exchange;
use crate::error::{Code, S3Result};
use crate::limits::UNRESERVED_BYTES_MAX;
use crate::service::upload_ledger::Reservation;

/// A body of unknown length reserves this many more bytes whenever it outgrows its reservation.
const STEP_BYTES: u64 = 1 << 20;

impl Exchange<'_, '_> {
    /// Whether [`Exchange::reserve_quota`] must be called before the request's new blob grows to `bytes`.
    pub(crate) fn needs_reservation(&self, bytes: u64) -> bool {
        let reservation = self.access.reservation.as_ref();
        bytes > reservation.map_or(UNRESERVED_BYTES_MAX, |it| it.bytes())
    }

    /// Reserves room for a new blob of at least `bytes`, until the request ends.
    ///
    /// # Errors
    /// Returns QuotaExceeded if the blob is certain to exceed a quota, and SlowDown if too many bytes are being
    /// uploaded under one of the quotas.
    pub(crate) async fn reserve_quota(&mut self, bytes: u64) -> S3Result<()> {
        let mut reservation = match self.access.reservation.take() {
            Some(reservation) => reservation,
            None => {
                let ledger = self.service.upload_ledger.clone();
                Box::new(Reservation::new(ledger, self.byte_quotas().await?))
            }
        };

        // This node may not have seen a deletion or a higher quota yet, so pass the read barrier and check again before
        // rejecting.
        if !have_room(reservation.quotas(), bytes) {
            self.service.metadata.read_barrier().await?;
            let replaced_bytes = self.replaceable_bytes().await?;
            let quotas = self.byte_quotas().await?;
            if !have_room_replacing(&quotas, bytes, replaced_bytes) {
                return Err(Code::QuotaExceeded.into());
            }
        }

        if !reservation.raise_to(bytes.next_multiple_of(STEP_BYTES)) {
            return Err(Code::SlowDown.with(
                "The total size of the uploads in progress has reached the quota. Try again when one has finished.",
            ));
        }
        self.access.reservation = Some(reservation);
        Ok(())
    }

    async fn byte_quotas(&self) -> S3Result<Vec<KeyQuota>> {
        let metadata = &self.service.metadata;
        Ok(metadata.byte_quotas(self.bucket()?, self.key()?).await?)
    }

    /// Returns the maximum number of bytes that the write can free by replacing data. Returns `u64::MAX` where the size
    /// is not looked up: for a part, and for the null version while versioning is suspended.
    async fn replaceable_bytes(&self) -> S3Result<u64> {
        if self.head.query().get("uploadId")?.is_some() {
            return Ok(u64::MAX);
        }

        Ok(match self.bucket_record().await?.versioning() {
            Versioning::Enabled => 0,
            Versioning::Unversioned => self.current_object().await?.map_or(0, |it| it.size),
            Versioning::Suspended => u64::MAX,
        })
    }
}

/// Whether all quotas have room for this many more bytes.
fn have_room(quotas: &[KeyQuota], bytes: u64) -> bool {
    have_room_replacing(quotas, bytes, 0)
}

/// Whether all quotas could have room for `bytes`, assuming that the write frees up to `replaced_bytes`.
fn have_room_replacing(quotas: &[KeyQuota], bytes: u64, replaced_bytes: u64) -> bool {
    quotas.iter().all(|it| {
        let freed_bytes = replaced_bytes.min(it.usage.at_least_zero().charged_bytes());
        let growth = Usage {
            object_bytes: bytes.saturating_sub(freed_bytes),
            ..Usage::default()
        };
        it.quota.allows(it.usage, growth)
    })
}
