//! Receives the requests of `mc admin`, and passes the authorised requests to the node.
//!
//! No part of a request's body is read before the request has been authorised.

use raft::state::audit::Route;
use sha2::{Digest, Sha256};

use crate::auth::sigv4::{PayloadMode, Version};
use crate::conn::BodyEvent;
use crate::conn::body::{Body, UnreadBody};
use crate::conn::reply::{Reply, ReplyBody};
use crate::conn::wire::Wire;
use crate::error::{Code, S3Result};
use crate::http::head::RequestHead;
use crate::minio::admin::{Call, Request, Response};
use crate::pipeline::Access;
use crate::service::Service;
use crate::service::access::Barrier;

/// The maximum size of a request's body, in bytes.
const BODY_BYTES_MAX: usize = 64 << 10;

/// Authenticates and authorises a request, reads its body, and asks the node to run it.
pub(super) async fn serve(
    service: &Service,
    call: Call,
    head: &RequestHead,
    wire: &mut Wire,
    access: &mut Access,
    unread_body: &mut UnreadBody,
) -> S3Result<Reply> {
    if let Some(reason) = service.unavailable_reason() {
        return Err(Code::ServiceUnavailable.with(reason));
    }

    let now_s = engine::io::unix_ms() / 1000;
    let verified = service
        .authenticate(
            || access.as_client(head),
            Barrier::First,
            |verifier| {
                // mc signs these requests without a region.
                let accepts_any_region = std::mem::replace(&mut verifier.accepts_any_region, true);
                let verified = verifier.verify(head, None, now_s);
                verifier.accepts_any_region = accepts_any_region;
                verified
            },
        )
        .await?;
    access.adopt(&verified);
    access.claim_connection();

    // Version 2 does not sign the parameters that specify the user and the policy.
    if verified
        .signature
        .is_some_and(|signature| signature.version != Version::V4)
    {
        return Err(Code::AccessDenied.with("`mc admin` needs Signature Version 4."));
    }

    let principal = &verified.principal;
    let is_administrator = principal.is_administrator();
    let is_allowed =
        is_administrator || call.is_allowed_to_user(principal, service.metadata.keys());
    let Some(access_key_id) = principal.access_key().filter(|_| is_allowed) else {
        return Err(Code::AccessDenied.with(
            "Only the root credentials and admin keys without a policy may use `mc admin`. A user may manage \
             its own service accounts if its policy allows admin:CreateServiceAccount and the related actions.",
        ));
    };
    let signer = service
        .verifier
        .borrow_mut()
        .identities
        .find(access_key_id, None, now_s)?;

    let (mut body, payload) = Body::new(wire, head, verified.payload)?;
    let bytes = read_signed(&mut body, &payload).await;
    *unread_body = body.unread();
    let request = Request {
        call,
        query: head.query().raw().to_vec(),
        body: bytes?,
        actor: principal.actor(Route::MinioAdmin, access.client),
        is_administrator,
        access_key_id: access_key_id.to_string(),
        secret: signer.secret,
    };

    let Response { status, body } = (service.minio_admin)(request).await?;
    Ok(Reply {
        body: ReplyBody::Bytes(body),
        ..Reply::empty(status)
    })
}

/// Reads a body, and requires that the signature covers its hash. Otherwise anyone who can modify the request in
/// transit could choose the text of a policy.
async fn read_signed(body: &mut Body<'_>, payload: &PayloadMode) -> S3Result<Vec<u8>> {
    let PayloadMode::Signed(hash) = payload else {
        return Err(Code::InvalidRequest.with("The signature must cover the SHA-256 of the body."));
    };

    let mut bytes = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        match body.read(&mut buffer).await? {
            BodyEvent::Data(count) if bytes.len() + count > BODY_BYTES_MAX => {
                return Err(Code::MaxMessageLengthExceeded.into());
            }
            BodyEvent::Data(count) => bytes.extend_from_slice(&buffer[..count]),
            BodyEvent::Shrink | BodyEvent::ChunkEnd => body.ready().await?,
            BodyEvent::End => break,
        }
    }

    if Sha256::digest(&bytes)[..] != hash[..] {
        return Err(Code::XAmzContentSHA256Mismatch.into());
    }
    Ok(bytes)
}
