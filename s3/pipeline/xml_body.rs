//! Reads an XML request body (a *document*) into memory, up to a size limit, and verifies its
//! signature and checksums.

use std::ops::Deref;

use engine::budget::{BudgetClass, BudgetPermit};
use engine::hash::{Plan, Sha256};
use engine::io;
use engine::limits::SMALL_BLOB_BYTES;

use super::Exchange;
use super::receive::verify_body;
use crate::auth::sigv4::PayloadMode;
use crate::conn::BodyEvent;
use crate::error::{Code, S3Error, S3Result};
use crate::limits;
use crate::request::checksum::DeclaredDigests;
use crate::service::fair_semaphore::FairPermit;
use crate::xml::tree;

/// The initial buffer of a document, in bytes; it doubles as the document arrives.
const INITIAL_BYTES: usize = 16 << 10;

/// Bytes hashed between two yields to other tasks.
const HASH_STEP_BYTES: usize = 64 << 10;

/// An XML request body in memory, charged to the request's memory budget.
#[derive(Default)]
pub(crate) struct Document {
    /// The bytes received, followed by free space.
    bytes: Vec<u8>,
    received: usize,
    memory: Vec<BudgetPermit>,
    /// Counts a long document against its caller's share of the memory for documents.
    share: Option<FairPermit>,
}

fn no_memory() -> S3Error {
    Code::SlowDown.with("The server has no free memory for the request body. Try again.")
}

impl Document {
    /// Returns free space for the next bytes, growing the buffer if it is full.
    async fn space(&mut self, ex: &mut Exchange<'_, '_>) -> S3Result<&mut [u8]> {
        if self.received < self.bytes.len() {
            return Ok(&mut self.bytes[self.received..]);
        }

        // A document that outgrows its first buffer counts against its caller's share. The body of an STS or IAM
        // request is exempt: it is small, and its caller must not queue behind unauthenticated clients in the anonymous
        // share.
        let is_long = self.received > 0;
        if is_long && self.share.is_none() && !ex.route.operation.authenticates_late() {
            let declared = ex.body.declared_length();
            let bytes = declared.map_or(limits::XML_BODY_BYTES_MAX, |length| length as usize);
            let admission = &ex.service.admission;
            self.share = Some(admission.admit_document(ex.share(), bytes).await?);
        }

        ex.body.ready().await?;
        let size = self.bytes.len();
        // Allow one byte beyond the limit, to detect a document that is too long.
        let extra_bytes = size
            .max(INITIAL_BYTES)
            .min(limits::XML_BODY_BYTES_MAX + 1 - size);
        let permit = match size {
            ..SMALL_BLOB_BYTES => ex.holder.acquire(BudgetClass::Small, extra_bytes).await?,
            SMALL_BLOB_BYTES => ex.holder.acquire(BudgetClass::Large, extra_bytes).await?,
            // Do not wait: requests that already hold large buffers could deadlock.
            _ => ex
                .holder
                .try_acquire(BudgetClass::Large, extra_bytes)
                .ok_or_else(no_memory)?,
        };

        self.memory.push(permit);
        self.bytes.reserve_exact(extra_bytes);
        self.bytes.resize(size + extra_bytes, 0);
        Ok(&mut self.bytes[self.received..])
    }
}

impl Deref for Document {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes[..self.received]
    }
}

/// Reads the document of a setting into memory, and verifies it against the digests that its headers declare. The
/// parsed form can be many times as large as the document, and is charged to the memory budget too.
pub(crate) async fn read(ex: &mut Exchange<'_, '_>) -> S3Result<Document> {
    let declared = DeclaredDigests::from_head(ex.head)?;
    let mut document = read_with_digests(ex, &declared).await?;

    let parsed_bytes = tree::memory_bytes(&document);
    // The buffer of a short document is mostly unused, so its reservation also covers the parsed form.
    if parsed_bytes > INITIAL_BYTES {
        let class = if parsed_bytes <= SMALL_BLOB_BYTES {
            BudgetClass::Small
        } else {
            BudgetClass::Large
        };
        // The request already holds memory, so waiting for more could deadlock with other requests.
        let permit = ex.holder.try_acquire(class, parsed_bytes);
        document.memory.push(permit.ok_or_else(no_memory)?);
    }
    Ok(document)
}

/// Reads the body and verifies it against `declared`. Only the bytes of the document are charged to
/// the memory budget.
pub(crate) async fn read_with_digests(
    ex: &mut Exchange<'_, '_>,
    declared: &DeclaredDigests,
) -> S3Result<Document> {
    let declared_length = ex.body.declared_length();
    if declared_length.is_some_and(|size| size > limits::XML_BODY_BYTES_MAX as u64) {
        return Err(Code::MaxMessageLengthExceeded.into());
    }

    let mut document = Document::default();
    let mut chunk_hasher = Sha256::new();
    loop {
        let space = document.space(ex).await?;
        match ex.body.read(space).await? {
            BodyEvent::Data(count) => {
                chunk_hasher.update(&space[..count]);
                document.received += count;
                if document.received > limits::XML_BODY_BYTES_MAX {
                    return Err(Code::MaxMessageLengthExceeded.into());
                }
            }
            BodyEvent::ChunkEnd => ex
                .body
                .verify_chunk(&std::mem::take(&mut chunk_hasher).finish())?,
            // The bytes of a document cannot be read again, so no buffer can be released.
            BodyEvent::Shrink => ex.body.ready().await?,
            BodyEvent::End => break,
        }
    }

    let plan = Plan {
        md5: declared.content_md5.is_some(),
        sha256: matches!(ex.payload, PayloadMode::Signed(_)),
        checksum: declared.algorithm(),
        ..Plan::default()
    };
    let mut hash = ex.service.shard_store.hashes().open(plan);
    for slice in document.chunks(HASH_STEP_BYTES) {
        hash.update_now(slice);
        io::yield_if_needed().await;
    }
    verify_body(ex, declared, &hash.finish())?;
    Ok(document)
}

#[cfg(test)]
mod tests {
    use engine::budget::BudgetClass;

    use crate::test_support::{Client, on_a_node};

    /// Regression: five long documents each held a fifth of a small budget, and all waited for more
    /// until their timeout.
    #[test]
    fn a_long_document_does_not_wait_for_memory_while_it_holds_some() {
        on_a_node(async |service, address| {
            let budget = service.shard_store.budget();
            let mut others = Vec::new();
            others.extend(std::iter::from_fn(|| {
                budget.holder().try_acquire(BudgetClass::Large, 256 << 10)
            }));
            others.pop();
            let mut client = Client::connect(address).await;
            let (head, body) = client
                .request(
                    "POST /bucket?delete=",
                    &[("content-md5", "1B2M2Y8AsgTpgAmY7PhCfg==")],
                    &" ".repeat(300_000),
                )
                .await;
            assert!(
                head.starts_with("HTTP/1.1 503 ") && body.contains("memory for the request body"),
                "{head}{body}"
            );
        });
    }
}
