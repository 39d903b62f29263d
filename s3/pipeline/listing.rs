//! Charges the memory of a listing to the budget and to its caller, from before its scan until its reply is sent.
//!
//! A listing first reserves memory for the largest possible page and for an XML document of typical size. Each
//! reservation also holds a scan permit, which limits the number of reservations per access key.
//!
//! Once the page is known, the document counts against the access key's share of the memory for replies, until the
//! client has read it. An access key whose clients stop reading therefore delays only its own long replies.

use engine::budget::BudgetPermit;

use super::Exchange;
use crate::conn::Reply;
use crate::conn::reply::charge_memory;
use crate::error::S3Result;
use crate::limits::{
    LIST_KEYS_MAX, LISTED_DOCUMENT_BYTES, LISTED_PAGE_BYTES, LISTED_RECORD_BYTES_MAX,
    UNCHARGED_REPLY_BYTES,
};
use crate::service::fair_semaphore::FairPermit;

/// The permits of a listing in progress.
pub(crate) struct Listing {
    _scan: FairPermit,
    _page: BudgetPermit,
    /// The memory for the document.
    document: BudgetPermit,
    /// The caller's share of that memory; `None` for a short document.
    share: Option<FairPermit>,
}

impl Listing {
    /// Waits until the caller may scan for a page of at most `entries`. The caller must not wait for another scan
    /// permit while it holds the result.
    ///
    /// # Errors
    /// Returns `SlowDown` if the permit or the memory does not become free in time.
    pub(crate) async fn admit(ex: &Exchange<'_, '_>, entries: u32) -> S3Result<Listing> {
        let scan = ex.service.admission.admit_scan(ex.share()).await?;

        let entries = entries.min(LIST_KEYS_MAX) as usize;
        let page_bytes = (entries * LISTED_RECORD_BYTES_MAX).min(LISTED_PAGE_BYTES);
        let document_bytes = entries * LISTED_DOCUMENT_BYTES;
        let mut page = Reply::reserve(ex.holder, page_bytes + document_bytes).await?;

        Ok(Listing {
            _scan: scan,
            document: page.split(document_bytes),
            _page: page,
            share: None,
        })
    }

    /// Waits until the caller may write a document of at most `bytes`, and returns its empty buffer.
    ///
    /// # Errors
    /// Returns `SlowDown` if the caller's earlier replies are not read in time, or if the node has no memory for an
    /// unusually long document.
    pub(crate) async fn reserve_document(
        &mut self,
        ex: &Exchange<'_, '_>,
        bytes: usize,
    ) -> S3Result<Vec<u8>> {
        if bytes > UNCHARGED_REPLY_BYTES {
            self.share = Some(ex.service.admission.admit_reply(ex.share(), bytes).await?);
        }

        if bytes <= self.document.bytes() {
            return Ok(Vec::new());
        }

        // The request already holds memory, so waiting for more could deadlock with other requests.
        self.document.shrink(0);
        if let Some(larger) = charge_memory(ex.holder, bytes)? {
            self.document = larger;
        }

        // Allocate the full size now, because a buffer that grows by doubling would take up to three times the memory.
        Ok(Vec::with_capacity(bytes))
    }

    /// Releases the scan permit, and returns the reply. The reply holds the memory of the document until it is sent.
    pub(crate) fn reply(self, document: Vec<u8>) -> Reply {
        // The request parameters that a document echoes can make it longer than the reservation. It is then charged
        // when it is sent.
        let is_covered = document.len() <= self.document.bytes();
        Reply {
            reserved: is_covered.then_some(self.document),
            share: self.share,
            ..Reply::document(document)
        }
    }
}
