//! The HTTP/1.1 server of the S3 port. Each connection runs a loop that reads a request,
//! authenticates it, calls its handler in [`crate::op`] and sends the reply.
//!
//! Guarantees:
//!
//! - Every request is answered exactly once, or its connection is closed.
//! - If a request is rejected while its client still waits for `100 Continue`, the connection is closed.
//! - The memory per connection is bounded, whatever the client sends.
//! - A connection stays on the core to which it was assigned before its first byte.

mod accept;
mod minio_admin;
mod minio_metrics;
mod other_clients;
mod probe;
mod website;

use std::io::ErrorKind;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::io::{self, Stream};
use raft::metadata::audit::{AUDIT, REFUSAL};
use raft::state::audit::Route;

use crate::auth::sigv4::{PayloadMode, Verified};
use crate::conn::body::{Body, UnreadBody, abort_code};
use crate::conn::early_reply::EarlyReply;
use crate::conn::reply::{Reply, ReplyBody, Sent};
use crate::conn::wire::Wire;
use crate::error::{Code, Fault, S3Error, S3Result};
use crate::http::head::{Method, RequestHead};
use crate::iam::principal::Principal;
use crate::minio::Dialect;
use crate::name::{BucketName, ObjectKey};
use crate::operation::{Operation, RequestClass};
use crate::pipeline::confirm::{KnownVersions, barrier_for};
use crate::pipeline::{self, Access, Exchange, HeadValues};
use crate::service::access::Barrier;
use crate::service::admission::account;
use crate::service::deadline::Deadline;
use crate::service::scheduler::Turns;
use crate::service::stages::{Stage, Stopwatch};
use crate::service::{Peer, Port, RequestId, RequestRecord, Service};
use crate::{limits, op, xml};

pub use accept::{Forwarded, serve, serve_forwarded};

/// The connection's next step after a reply.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    /// Read the next request.
    Request,
    /// Close the connection, after briefly reading any remaining input (lingering close).
    Close,
    /// Drop the connection without a lingering close: it is lost, has been idle for too long, or its reply was aborted.
    Lost,
}

/// The result of waiting for a head.
enum HeadResult {
    Head,
    /// The client sent nothing within the timeout.
    Idle,
    /// The client has disconnected.
    Lost,
    /// The head was malformed or too slow, or was aborted because of memory pressure.
    Refused(S3Error),
}

/// The maximum capacity of the output buffer that a connection keeps between two requests, in
/// bytes.
const KEEP_OUT_BYTES: usize = 8 << 10;

/// Serves one connection until it is closed. The connection waits here while it is idle for long, and in
/// [`serve_requests`] between closely spaced requests.
async fn serve_connection(
    service: Rc<Service>,
    stream: Stream,
    peer: Peer,
    deadline: Rc<Deadline>,
) {
    let holder = service.shard_store.budget().holder();
    let mut wire = Wire::new(stream, deadline, holder, limits::STALL_TIMEOUT);
    let mut head = RequestHead::new();
    let mut out = Vec::new();

    loop {
        let next = match receive_head(&mut wire, &mut head, limits::IDLE_TIMEOUT).await {
            // Boxed, so that an idle connection does not keep the request future, which is several
            // KiB.
            HeadResult::Head => {
                Box::pin(serve_requests(
                    &service, &mut wire, &mut head, peer, &mut out,
                ))
                .await
            }
            HeadResult::Idle | HeadResult::Lost => Next::Lost,
            HeadResult::Refused(error) => {
                refuse_head(&service, &mut wire, peer, &error, &mut out).await
            }
        };

        match next {
            Next::Request if !service.draining() => {}
            Next::Request | Next::Close => {
                wire.linger(limits::LINGER_BYTES, limits::LINGER).await;
                return;
            }
            Next::Lost => return,
        }
    }
}

/// Serves requests until the connection closes or is idle for [`limits::KEEP_STATE`].
async fn serve_requests(
    service: &Rc<Service>,
    wire: &mut Wire,
    head: &mut RequestHead,
    peer: Peer,
    out: &mut Vec<u8>,
) -> Next {
    loop {
        match serve_request(service, wire, head, peer, out).await {
            Next::Request if !service.draining() => {}
            next => return next,
        }

        if !wire.buffered().is_empty() {
            // Pipelined requests may never have to wait for anything, so give other tasks a turn.
            io::yield_if_needed().await;
        }

        match receive_head(wire, head, limits::KEEP_STATE).await {
            HeadResult::Head => {}
            HeadResult::Idle if !service.draining() => return Next::Request,
            HeadResult::Idle | HeadResult::Lost => return Next::Lost,
            HeadResult::Refused(error) => {
                return refuse_head(service, wire, peer, &error, out).await;
            }
        }
    }
}

/// Waits for a head, which has to begin within `timeout`, and parses it.
async fn receive_head(wire: &mut Wire, head: &mut RequestHead, timeout: Duration) -> HeadResult {
    engine::reach!("request-behind-another", !wire.buffered().is_empty());
    let mut begun = false;
    loop {
        if wire.buffered().is_empty() {
            head.trim();
            wire.end_request();
            wire.begin_idle(timeout);
        } else {
            if !begun {
                wire.holder().reset_stall();
                wire.end_idle();
            }

            match head.parse(wire.buffered()) {
                Ok(Some(head_bytes)) => {
                    wire.consume(head_bytes);
                    return match wire.begin(head.size_bytes()) {
                        Ok(()) => HeadResult::Head,
                        Err(_) => HeadResult::Refused(Code::SlowDown.into()),
                    };
                }
                Ok(None) => {
                    wire.compact();
                    // The timeout runs from the first byte of the head, however many pieces the head arrives in.
                    if !begun {
                        begun = true;
                        wire.extend(limits::HEAD_TIMEOUT);
                    }
                }
                Err(error) => return HeadResult::Refused(error),
            }
        }

        match wire.fill().await {
            Ok(0) => return HeadResult::Lost,
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::TimedOut && wire.buffered().is_empty() => {
                return HeadResult::Idle;
            }
            // There is no memory for the head. Read it to its end before rejecting it, because a client that is
            // rejected immediately also retries immediately.
            Err(error)
                if error.kind() == ErrorKind::ResourceBusy && !wire.buffered().is_empty() =>
            {
                return match wire.skip_head().await {
                    Err(error) if error.kind() == ErrorKind::UnexpectedEof => HeadResult::Lost,
                    _ => HeadResult::Refused(Code::SlowDown.into()),
                };
            }
            Err(error) => {
                // A client that has sent nothing expects no reply.
                let has_begun = !wire.buffered().is_empty();
                return match abort_code(&error) {
                    Some(code) if has_begun => HeadResult::Refused(code.into()),
                    _ => HeadResult::Lost,
                };
            }
        }
    }
}

/// Sends the error for a head that could not be received or parsed. The connection cannot be
/// reused.
async fn refuse_head(
    service: &Service,
    wire: &mut Wire,
    peer: Peer,
    error: &S3Error,
    out: &mut Vec<u8>,
) -> Next {
    let request_id = service.next_request_id();
    wire.end_idle();

    let reply = Reply::error(error, "", &request_id);
    out.clear();
    let close = true;
    reply.write_head(out, service, &request_id, close);
    if let ReplyBody::Bytes(body) = &reply.body {
        out.extend_from_slice(body);
    }

    let unparsed = RequestRecord::unparsed(error.status(), &request_id);
    service.record_request(&RequestRecord {
        peer: peer.address,
        error: Some(error.code()),
        ..unparsed
    });

    match wire.write_all(out).await {
        Ok(()) => Next::Close,
        Err(_) => Next::Lost,
    }
}

/// Serves one request. Its work is scheduled in the caller's fair share of the core's time, its *turns*.
async fn serve_request(
    service: &Rc<Service>,
    wire: &mut Wire,
    head: &RequestHead,
    peer: Peer,
    out: &mut Vec<u8>,
) -> Next {
    if peer.port == Port::S3
        && let Some(probe) = service.probe(head)
    {
        return probe::respond(service, wire, head, probe, out).await;
    }

    let turns = service.admission.scheduler.begin();
    wire.deadline().slot.set_idle(false);
    let next = turns
        .run(pin!(answer(service, wire, head, peer, out, &turns)))
        .await;
    wire.deadline().slot.set_idle(true);
    next
}

/// Handles an S3 request, sends its reply and records it.
async fn answer(
    service: &Rc<Service>,
    wire: &mut Wire,
    head: &RequestHead,
    peer: Peer,
    out: &mut Vec<u8>,
    turns: &Turns<'_>,
) -> Next {
    let client = peer.client(&service.settings.proxies, |name| head.header_all(name));
    // The scheduler has just read the clock.
    let started = io::recent_time();
    let stopwatch = Stopwatch::start(service.is_traced.load(Ordering::Relaxed), started);
    let dialect = Dialect::of(&service.metadata.settings(), peer.port);
    let mut access = Access::new(peer, client, wire.deadline().clone(), dialect, stopwatch);

    let request_id = service.next_request_id();
    let bytes_in = wire.bytes_in;
    let bytes_out = wire.bytes_out;
    let mut record = RequestRecord::begin(head, client, &request_id);
    let mut unread_body = UnreadBody::from_head(head);
    let mut early_reply = EarlyReply::new(service, head, &request_id, started);

    let result = handle(
        service,
        wire,
        head,
        &mut access,
        &mut record,
        &mut unread_body,
        &mut early_reply,
        turns,
    )
    .await;
    access.stopwatch.lap(Stage::Metadata);

    // Apply the throttle's delay only now that the request has released its resources.
    if let Err(error) = &result
        && let Some(not_before) = error.not_before()
    {
        let delay = io::sleep(not_before - io::now());
        // The wait fails if the connection is evicted. Sending the reply then fails too, so ignore the error here.
        let _ = Box::pin(wire.deadline().limit(limits::STALL_TIMEOUT, delay)).await;
        access.stopwatch.lap(Stage::Queue);
    }

    // Record who sent the request and, if access was denied, why.
    record.denial = access.denial.take();
    if record.denial.is_none()
        && let Err(error) = &result
        && error.code().fault() == Fault::Identity
    {
        record.denial = Some(error.message().to_owned());
    }
    if let Err(error) = &result
        && (record.denial.is_some() || error.status() == 403 || error.not_before().is_some())
    {
        log_refusal(&access, error);
    }
    record.principal = access.principal;
    record.audit = access.audit.into_inner();

    // The memory budget may have decided to abort this connection just as the last bytes of the body arrived. Discard
    // that decision: the work is done, so its reply must be sent.
    wire.holder().reset_stall();
    let (sent, close) = if early_reply.has_begun() {
        let ended = Box::pin(early_reply.finish(result, head.path(), wire)).await;
        record.status = 200;
        record.error = ended.error;
        (ended.sent, ended.close)
    } else {
        let close = !head.keep_alive() || !unread_body.can_discard() || service.draining();
        let sender = ReplySender {
            service,
            head,
            request_id: &request_id,
            port: peer.port,
            close,
            cors: &early_reply.cors,
        };
        (sender.send(result, wire, out, &mut record).await, close)
    };

    // The buffer is no longer charged to the memory budget, so free it if it is large.
    if out.capacity() > KEEP_OUT_BYTES {
        *out = Vec::new();
    }

    if let Sent::Aborted(code) = sent {
        record.error = Some(code);
    }
    record.stages = access.stopwatch.finish();
    record.duration = started.elapsed();
    record.bytes_in = wire.bytes_in - bytes_in;
    record.bytes_out = wire.bytes_out - bytes_out;
    service.count_traffic(&record, peer.port, access.bucket.as_ref());
    service.record_request(&record);

    match (sent, unread_body) {
        (Sent::Lost | Sent::Aborted(_), _) => Next::Lost,
        (Sent::Complete, _) if close => Next::Close,
        // The unread rest of the body is discarded only now, so that the reply did not have to wait for it.
        (Sent::Complete, UnreadBody::Bytes(unread_bytes))
            if wire.discard(unread_bytes).await.is_ok() =>
        {
            Next::Request
        }
        (Sent::Complete, _) => Next::Lost,
    }
}

/// Reports a request that was rejected for its credentials or permissions to the audit log, which summarises such
/// rejections.
#[cold]
fn log_refusal(access: &Access, error: &S3Error) {
    let port = match access.peer.port {
        Port::S3 | Port::Replication => "s3",
        Port::Website => "website",
        Port::Admin => "admin",
    };

    tracing::info!(
        name: REFUSAL,
        target: AUDIT,
        port,
        caller = %access.principal.actor(Route::S3, access.client),
        reason = error.code().name(),
        "refused an S3 request"
    );
}

/// Adds `x-amz-bucket-region` to an error if the client signed for another region or sent a HEAD. Clients look up a
/// bucket's region with HEAD, whose reply has no body that could report the region.
fn with_region(error: S3Error, head: &RequestHead, service: &Service) -> S3Error {
    let wrong_region = error.field_value("Region").is_some();
    let refused_head = head.method() == Method::Head && error.status() >= 400;
    if wrong_region || refused_head {
        error.header("x-amz-bucket-region", service.region())
    } else {
        error
    }
}

/// Routes, authenticates and authorises a request, and runs its handler. `unread_body` is set to what remains of the
/// body.
async fn handle(
    service: &Rc<Service>,
    wire: &mut Wire,
    head: &RequestHead,
    access: &mut Access,
    record: &mut RequestRecord<'_>,
    unread_body: &mut UnreadBody,
    early_reply: &mut EarlyReply,
    turns: &Turns<'_>,
) -> S3Result<Reply> {
    // Route the request. Requests that are not meant for S3 are answered here.
    let is_website = access.peer.port == Port::Website;
    let route = if is_website {
        website::route(head, &service.settings.website_domains)
    } else if let Some(call) = other_clients::admin_call(access, head) {
        return Box::pin(minio_admin::serve(
            service,
            call,
            head,
            wire,
            access,
            unread_body,
        ))
        .await;
    } else if let Some(answer) = other_clients::answer(&service.settings, head) {
        return answer;
    } else if let Some(reply) = minio_metrics::answer(service, access, head) {
        return Ok(reply);
    } else {
        service.route(head)
    };
    record.operation = route.as_ref().ok().map(|route| route.operation);

    let now_ms = io::unix_ms();
    // Authenticate the caller. An operation without an IAM action does that in its handler instead.
    let is_checked_here = record
        .operation
        .is_none_or(|operation| operation.row().action.is_some());
    let verified = match service.unavailable_reason() {
        Some(reason) => Err(Code::ServiceUnavailable.with(reason)),
        None if access.peer.port == Port::Replication => admit_replication(head, access),
        None if is_checked_here && !is_website => {
            authenticate(service, head, record.operation, access, now_ms).await
        }
        None => Ok(Verified::anonymous(PayloadMode::Unsigned)),
    };
    access.claim_connection();
    access.stopwatch.lap(Stage::Auth);

    // From here on, the request runs in its caller's share of the core's time. A request that has failed to
    // authenticate counts as anonymous.
    let class = record
        .operation
        .map_or(RequestClass::Other, |operation| operation.row().class);
    let turn = service
        .admission
        .first_turn(turns, &access.principal, class)
        .await;
    access.stopwatch.lap(Stage::Queue);

    // Find the CORS headers before returning any error, because error replies need them too.
    let bucket = route.as_ref().ok().and_then(|route| route.bucket.as_ref());
    if service.unavailable_reason().is_none() {
        early_reply.cors = cors_headers(service, head, bucket).await?;
    }
    let payload = match turn.and(verified) {
        Ok(verified) => verified.payload,
        Err(error) => {
            record.bucket = bucket.cloned().map(BucketName::into_string);
            return Err(error);
        }
    };

    // The S3 port hides routing errors from anonymous callers.
    if route.is_err() && !is_website && access.principal == Principal::Anonymous {
        return Err(Code::AccessDenied.into());
    }
    let route = route?;

    let holder = wire.holder().clone();
    holder.set_account(account(&access.principal, record.peer));
    let (mut body, payload) = Body::new(wire, head, payload)?;
    let mut exchange = Exchange {
        service,
        head,
        received_head: head,
        head_values: HeadValues::default(),
        access,
        route,
        now_ms,
        payload,
        holder: &holder,
        early_reply,
        body: &mut body,
        turns,
    };

    let mut result = if is_website && class == RequestClass::Get {
        Box::pin(website::serve(&mut exchange, &mut record.error)).await
    } else {
        run_handler(&mut exchange).await
    };

    // If the caller was authenticated without a read barrier, confirm its credentials before it sees the result.
    if exchange.must_confirm_before(&result) {
        result = Box::pin(exchange.confirm()).await.and(result);
    }
    result = result.map_err(|error| exchange.add_error_fields(error));

    let view = exchange.access.view.take().map(|view| view.name);
    record.bucket = view.or(exchange.route.bucket).map(BucketName::into_string);
    record.key = exchange.route.key.map(ObjectKey::into_string);

    if result.is_ok()
        && let Err(error) = body.send_continue().await
    {
        // An accepted request gets its `100 Continue` even if its body was not read, for example because it is empty.
        result = Err(error);
    }
    *unread_body = body.unread();
    result
}

/// Lets this node's own replication read with the root credentials' permissions. That needs no signature, because its
/// connections are socket pairs within the process.
fn admit_replication(head: &RequestHead, access: &mut Access) -> S3Result<Verified> {
    if !matches!(head.method(), Method::Get | Method::Head) {
        return Err(Code::MethodNotAllowed.into());
    }
    access.principal = Principal::Root("replication".into());
    Ok(Verified::anonymous(PayloadMode::Unsigned))
}

/// Verifies a request's signature, and records its caller in `access`.
async fn authenticate(
    service: &Service,
    head: &RequestHead,
    operation: Option<Operation>,
    access: &mut Access,
    now_ms: u64,
) -> S3Result<Verified> {
    let barrier = barrier_for(service, operation, head);
    let verified = service
        .verify(head, || access.as_client(head), now_ms / 1000, barrier)
        .await?;
    match barrier {
        Barrier::First => access.adopt(&verified),
        Barrier::Deferred => access.adopt_unconfirmed(&verified, KnownVersions::of(service)),
    }
    Ok(verified)
}

/// Authorises a request, waits until it is admitted, and runs its handler.
async fn run_handler(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let operation = ex.route.operation;
    pipeline::minio_keys::resolve(ex).await?;
    let mut checked = pipeline::check_head(ex, operation).await;

    // The check may have failed on stale metadata, so pass the read barrier and check again.
    if checked.is_err() && ex.must_confirm_before(&checked) {
        Box::pin(ex.confirm()).await?;
        checked = Box::pin(pipeline::check_head(ex, operation)).await;
    }
    ex.access.stopwatch.lap(Stage::Auth);
    checked?;

    // The handler of such an operation admits the request itself, once it knows the caller.
    if operation.authenticates_late() {
        return op::dispatch(ex).await;
    }

    // A client that waits for `100 Continue` has not sent its body, so rejecting its request wastes no transfer.
    let admission = &ex.service.admission;
    let body_bytes = if ex.head.expect_continue() {
        0
    } else {
        ex.head.content_length().unwrap_or(0)
    };
    let admitted = admission
        .admit_with_body(&ex.access.principal, operation.row().class, body_bytes)
        .await;
    ex.access.stopwatch.lap(Stage::Queue);
    let mut admitted = admitted?;

    // Copies and event listeners have limits of their own, so they give up their place among the requests in progress.
    if matches!(
        operation,
        Operation::CopyObject | Operation::UploadPartCopy | Operation::ListenBucketNotification
    ) {
        admitted.release();
    }
    let mut result = admitted.run(ex.holder, pin!(op::dispatch(ex))).await;

    // Charge a long reply to the caller's share of memory. Only a read may still be rejected at this point; a write
    // whose reply can be long has reserved its share in advance.
    if let Ok(reply) = &mut result
        && let ReplyBody::Bytes(bytes) = &reply.body
        && reply.share.is_none()
        && ex.head.method() == Method::Get
    {
        reply.share = admission.admit_built_reply(ex.share(), bytes.len())?;
    }
    result
}

/// Returns the CORS header lines of the reply to a request. An error reply needs them too, or a browser would hide it
/// from the page.
async fn cors_headers(
    service: &Service,
    head: &RequestHead,
    bucket: Option<&BucketName>,
) -> S3Result<Vec<u8>> {
    if head.header("origin").is_none() || head.method() == Method::Options {
        return Ok(Vec::new());
    }

    let rules = Box::pin(op::bucket::cors::RulesInForce::load(service, bucket)).await?;
    Ok(rules
        .get()
        .and_then(|cors| op::bucket::cors::headers(cors, head))
        .unwrap_or_default())
}

/// Sends the reply to one request.
struct ReplySender<'a> {
    service: &'a Service,
    head: &'a RequestHead,
    request_id: &'a RequestId,
    port: Port,
    close: bool,
    cors: &'a [u8],
}

impl ReplySender<'_> {
    /// Records an error, and builds its reply.
    fn error_reply(&self, error: S3Error, record: &mut RequestRecord<'_>) -> Reply {
        let request_id = self.request_id.as_str();
        error.log_if_internal(request_id);
        let error = with_region(error, self.head, self.service);
        record.error = Some(error.code());

        if self.port == Port::Website {
            return website::error_page(&error, self.request_id);
        }
        if record.operation == Some(Operation::SecurityTokenService) {
            return Reply {
                status: error.status(),
                ..Reply::xml(|out| xml::error::write_sts(&error, request_id, out))
            };
        }

        let resource = String::from_utf8_lossy(self.head.path());
        let mut reply = Reply::error(&error, &resource, self.request_id);
        if crate::route::is_control(self.head) {
            let mut body = Vec::new();
            xml::control::write_error(&error, request_id, &mut body);
            reply.body = ReplyBody::Bytes(body);
        }
        reply
    }

    /// Sends the reply of a handler. Sends an error reply instead if the handler failed, or if the first byte of the
    /// reply's object cannot be read.
    async fn send(
        &self,
        result: S3Result<Reply>,
        wire: &mut Wire,
        out: &mut Vec<u8>,
        record: &mut RequestRecord<'_>,
    ) -> Sent {
        let mut next = result;
        loop {
            let is_error_reply = next.is_err();
            let mut reply = next.unwrap_or_else(|error| self.error_reply(error, record));
            reply.lines().raw(self.cors);

            out.clear();
            reply.write_head(out, self.service, self.request_id, self.close);
            record.status = reply.status;
            if self.head.method() == Method::Head {
                reply.body = ReplyBody::Empty;
            }

            match reply.send(wire, out).await {
                Ok(sent) => return sent,
                Err(_) if is_error_reply => return Sent::Lost,
                // Nothing has been sent yet, so the client can still get this error.
                Err(error) => next = Err(error),
            }
        }
    }
}

#[cfg(test)]
mod tests;
