//! Reads an XML request body (a *document*) into memory, up to a size limit, and verifies its signature and checksums.

use std::ops::Deref;

use engine::budget::{BudgetPermit, Class};
use engine::hash::{Plan, Sha256};
use engine::io;
use engine::limits::SMALL_BLOB_BYTES;

use super::Exchange;
use super::receive::verify_body;
use crate::auth::sigv4::PayloadMode;
use crate::conn::BodyEvent;
use crate::error::{Code, S3Result};
use crate::limits;
use crate::request::checksum::DeclaredDigests;

/// The initial buffer of a document, bytes; it doubles as the document arrives.
const INITIAL_BYTES: usize = 16 << 10;

/// Bytes hashed between two yields to other tasks.
const HASH_STEP_BYTES: usize = 64 << 10;

/// An XML request body in memory, charged to the request's memory budget.
#[derive(Default)]
pub(super) struct Document {
    /// The bytes received, followed by free space.
    bytes: Vec<u8>,
    received: usize,
    memory: Vec<BudgetPermit>,
}

impl Document {
    /// Returns free space for the next bytes, growing the buffer if it is full.
    async fn space(&mut self, ex: &mut Exchange<'_, '_>) -> S3Result<&mut [u8]> {
        if self.received == self.bytes.len() {
            ex.body.ready().await?;
            let more = self.bytes.len().max(INITIAL_BYTES);
            let class = if self.bytes.len() + more <= SMALL_BLOB_BYTES { Class::Small } else { Class::Large };
            self.memory.push(ex.holder.acquire(class, more).await?);
            self.bytes.reserve_exact(more);
            self.bytes.resize(self.bytes.len() + more, 0);
        }
        Ok(&mut self.bytes[self.received..])
    }
}

impl Deref for Document {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes[..self.received]
    }
}

/// Reads the body into memory and verifies it against the digests that its headers declare.
pub(super) async fn read(ex: &mut Exchange<'_, '_>) -> S3Result<Document> {
    let declared = DeclaredDigests::from_head(ex.head)?;
    read_with_digests(ex, &declared).await
}

/// Reads the body and verifies it against `declared`, for a request whose checksum headers do not describe its body.
pub(super) async fn read_with_digests(
    ex: &mut Exchange<'_, '_>,
    declared: &DeclaredDigests,
) -> S3Result<Document> {
    if ex.body.declared_length().is_some_and(|size| size > limits::XML_BODY_BYTES_MAX as u64) {
        return Err(Code::MaxMessageLengthExceeded.into());
    }
    let mut document = Document::default();
    let mut chunk = Sha256::new();
    loop {
        let space = document.space(ex).await?;
        match ex.body.read(space).await? {
            BodyEvent::Data(count) => {
                chunk.update(&space[..count]);
                document.received += count;
                if document.received > limits::XML_BODY_BYTES_MAX {
                    return Err(Code::MaxMessageLengthExceeded.into());
                }
            }
            BodyEvent::ChunkEnd => ex.body.verify_chunk(&std::mem::take(&mut chunk).finish())?,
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
    let mut hash = ex.service.bytes.hashes().open(plan);
    for slice in document.chunks(HASH_STEP_BYTES) {
        hash.update_now(slice);
        io::yield_if_needed().await;
    }
    verify_body(ex, declared, &hash.finish())?;
    ex.reauthorise().await?;
    Ok(document)
}
