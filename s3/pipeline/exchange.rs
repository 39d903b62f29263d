//! The context of one request, and the steps that many handlers share.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use engine::budget::BudgetHolder;
use engine::io;
use engine::placement::{self, Partition};
use raft::state::command::{
    ChangeBucket, ChangeVersion, CommandKind, Outcome, Selector, Setting, VersionChange,
};
use raft::state::generation::READ_BACK_GENERATION;
use raft::state::record::{BucketRecord, ObjectLock, PlainSetting, VersionRecord};

use super::{Access, HeadValues, headers, import, lookup, outcome};
use crate::auth::sigv4::{PayloadMode, Verified};
use crate::conn::{Body, EarlyReply, Reply};
use crate::error::{Code, S3Error, S3Result};
use crate::http::head::RequestHead;
use crate::iam::OWNER;
use crate::limits::END_OF_UPLOAD_BYTES_MIN;
use crate::operation::Operation;
use crate::request::copy_source::CopySource;
use crate::request::encryption::{CustomerKey, KeyHeaders};
use crate::request::{condition, encryption as sse, ineffective, inputs, object_lock};
use crate::route::Route;
use crate::service::Service;
use crate::service::admission::{Admitted, account};
use crate::service::fair_semaphore::{FairPermit, Share};
use crate::service::scheduler::Turns;
use crate::service::stages::Stage;

/// The context of one request and its reply, which is passed to the request's handler.
pub(crate) struct Exchange<'r, 'w> {
    pub(crate) service: &'r Rc<Service>,
    pub(crate) head: &'r RequestHead,
    /// The head that arrived over the connection, even in a [derived](Exchange::derive) exchange. Only this head has
    /// the headers in which proxies describe the client.
    pub(crate) received_head: &'r RequestHead,
    /// The values of condition keys that were parsed from `head`.
    pub(crate) head_values: HeadValues,
    pub(crate) access: &'r mut Access,
    pub(crate) route: Route,
    pub(crate) now_ms: u64,
    pub(crate) payload: PayloadMode,
    /// The connection's handle to the memory budget.
    pub(crate) holder: &'r Rc<BudgetHolder>,
    pub(crate) early_reply: &'r mut EarlyReply,
    pub(crate) body: &'r mut Body<'w>,
    pub(crate) turns: &'r Turns<'r>,
}

impl<'r, 'w> Exchange<'r, 'w> {
    /// Returns an exchange for a request that is derived from this one, such as the PutObject that a form describes.
    /// The new exchange has the same caller and connection, and no signed payload.
    pub(crate) fn derive<'d>(
        &'d mut self,
        head: &'d RequestHead,
        route: Route,
    ) -> Exchange<'d, 'w> {
        Exchange {
            service: self.service,
            head,
            received_head: self.received_head,
            head_values: HeadValues::default(),
            access: &mut *self.access,
            route,
            now_ms: self.now_ms,
            payload: PayloadMode::Unsigned,
            holder: self.holder,
            early_reply: &mut *self.early_reply,
            body: &mut *self.body,
            turns: self.turns,
        }
    }

    /// Whether the client has used TLS; see [`Service::is_secure`].
    pub(crate) fn is_secure(&self) -> bool {
        self.service.is_secure(self.access.peer, self.received_head)
    }

    /// Moves a request that [authenticates late](Operation::authenticates_late) to the [`Share`] of its caller, and
    /// admits it there. Until then the request counts as anonymous. It skips the admission queue during that time,
    /// because unauthenticated clients could otherwise block it by filling the anonymous share.
    pub(crate) async fn admit_caller(&mut self, verified: &Verified) -> S3Result<Admitted<'r>> {
        self.access.adopt(verified);
        self.access.claim_connection();
        self.access.stopwatch.lap(Stage::Auth);

        let admission = &self.service.admission;
        let class = self.route.operation.row().class;
        self.holder
            .set_account(account(&verified.principal, self.access.client));
        admission
            .first_turn(self.turns, &verified.principal, class)
            .await?;
        let admitted = admission.admit(&verified.principal, class).await;
        self.access.stopwatch.lap(Stage::Queue);
        admitted
    }

    /// Returns the name of the request's bucket.
    pub(crate) fn bucket(&self) -> S3Result<&str> {
        match &self.route.bucket {
            Some(name) => Ok(name.as_str()),
            None => Err(Code::InvalidBucketName.into()),
        }
    }

    /// Returns the request's key.
    pub(crate) fn key(&self) -> S3Result<&str> {
        match &self.route.key {
            Some(key) => Ok(key.as_str()),
            None => Err(Code::InvalidURI.into()),
        }
    }

    /// Returns the source of the request's copy. If [MinIO compatibility](super::minio_keys) has replaced the source's
    /// key, the new source is kept in the notes for the access log, and takes precedence over the header.
    pub(crate) fn copy_source(&self) -> S3Result<CopySource> {
        match self.access.audit.borrow().copy_source.as_deref() {
            Some(resolved) => Ok(resolved.clone()),
            None => CopySource::parse(self.head, self.access.dialect.plus_in_copy_source()),
        }
    }

    /// Passes the [read barrier](super), unless the request has just done so, for example during its authentication.
    pub(crate) async fn read_barrier(&self) -> S3Result<()> {
        let has_passed_barrier = self.access.has_passed_barrier.take();
        if !has_passed_barrier {
            self.service.metadata.read_barrier().await?;
        }
        Ok(())
    }

    /// Returns the name of the request's bucket; fails if the bucket does not exist.
    pub(crate) async fn existing_bucket(&self) -> S3Result<&str> {
        self.bucket_record().await?;
        self.bucket()
    }

    /// Returns the record of the request's bucket; fails if the bucket does not exist.
    pub(crate) async fn bucket_record(&self) -> S3Result<Arc<BucketRecord>> {
        let name = self.bucket()?;
        self.read_barrier().await?;
        let record = self.service.metadata.local_bucket(name).await?;
        record.ok_or_else(|| no_such_bucket(name))
    }

    /// Like [`Exchange::bucket_record`], but may return stale state. Use it for requests that end in a Raft command.
    /// They need no read barrier, because the command fails if another node has just deleted the bucket.
    pub(crate) async fn bucket_for_write(&self) -> S3Result<Arc<BucketRecord>> {
        let name = self.bucket()?;
        match self.service.metadata.known_bucket(name).await? {
            Some(record) => Ok(record),
            None => Err(no_such_bucket(name)),
        }
    }

    /// Returns the current object of the request's key, if there is one. Fails if the bucket does not exist.
    pub(crate) async fn current_object(&self) -> S3Result<Option<Arc<VersionRecord>>> {
        let newest = self
            .service
            .metadata
            .resolve(self.bucket()?, self.key()?, Selector::Current(true))
            .await?;
        if newest.is_none() {
            self.existing_bucket().await?;
        }
        Ok(newest.filter(|version| !version.is_delete_marker()))
    }

    /// Parses the SSE-C key in `headers`, if the request has one.
    pub(crate) fn customer_key(&self, headers: &KeyHeaders) -> S3Result<Option<CustomerKey>> {
        CustomerKey::from_head(
            self.head,
            headers,
            self.service.allows_sse_c(self.access.peer),
        )
    }

    /// Parses the SSE-C key for a new object, if any, and validates the request's other encryption
    /// headers.
    pub(crate) fn customer_key_for_write(&self) -> S3Result<Option<CustomerKey>> {
        let key = self.customer_key(&sse::OBJECT_KEY_HEADERS)?;
        sse::check_requested(
            self.head,
            key.is_some(),
            self.service.master_key().is_some(),
        )?;
        Ok(key)
    }

    /// Parses the Object Lock headers for a new object; fails if they are present and the bucket
    /// has no Object Lock.
    pub(crate) async fn new_object_lock(&self) -> S3Result<Option<ObjectLock>> {
        // The retention of an imported object may already have expired.
        let earliest_ms = if import::fields(self)?.is_some() {
            0
        } else {
            self.now_ms
        };
        let lock = object_lock::from_head(self.head, earliest_ms)?;
        if lock.is_some() && self.bucket_record().await?.object_lock.is_none() {
            return Err(object_lock::not_enabled());
        }
        Ok(lock)
    }

    /// Whether all members can store the parts of a setting that have no effect, and are kept only so that clients can
    /// read them back. Until they can, such parts are dropped, so that a cluster in the middle of an upgrade does not
    /// reject a request that it accepted before.
    pub(crate) fn can_read_back(&self) -> bool {
        self.service.metadata.generation() >= READ_BACK_GENERATION
    }

    /// Sets or deletes a [`PlainSetting`] of the request's bucket, and replies with `status`.
    pub(crate) async fn change_plain_setting(
        &mut self,
        setting: PlainSetting,
        status: u16,
    ) -> S3Result<Reply> {
        let change = Setting::Plain(setting.into());
        self.change_bucket(change, status).await
    }

    /// Changes a setting of the request's bucket, and replies with `status`.
    pub(crate) async fn change_bucket(&mut self, setting: Setting, status: u16) -> S3Result<Reply> {
        let change = ChangeBucket {
            name: self.bucket()?.to_owned(),
            setting: Some(setting),
        };
        let outcome = self
            .try_commit(CommandKind::ChangeBucket(change), None)
            .await?;
        outcome::of_setting(outcome, self.route.operation)?;
        Ok(Reply::empty(status))
    }

    /// Changes the version that the request addresses, and replies with `status`.
    pub(crate) async fn change_version(
        &mut self,
        change: VersionChange,
        status: u16,
    ) -> S3Result<Reply> {
        let selector = lookup::version_selector(self.head.query())?;
        let names_version = selector.is_some();
        let mut change = ChangeVersion {
            bucket: self.bucket()?.to_owned(),
            key: self.key()?.to_owned(),
            selector: Some(selector.unwrap_or(Selector::Current(true))),
            change: Some(change),
            expected: None,
            as_of_ms: super::import::as_of_ms(self)?,
        };
        self.authorise_change(&mut change).await?;

        // Another version may have become current by the time of the commit.
        let version = match self
            .commit(CommandKind::ChangeVersion(Box::new(change)))
            .await
        {
            Ok(Outcome::Written { version }) => version,
            Ok(_) => return Err(Code::InternalError.into()),
            // The version was deleted after it had been looked up.
            Err(error) if names_version && error.code() == Code::NoSuchKey => {
                return Err(Code::NoSuchVersion.into());
            }
            Err(error) => return Err(error),
        };

        let mut reply = Reply::empty(status);
        if let Some(id) = &headers::reported_version_id(self, self.bucket()?, &version).await? {
            reply.lines().header("x-amz-version-id", id);
        }
        Ok(reply)
    }

    /// The caller's share of the core's resources.
    pub(crate) fn share(&self) -> Share {
        Share::of(&self.access.principal)
    }

    /// Runs a scan of the metadata within the caller's share of the scanning threads.
    pub(crate) async fn scan<T>(&self, scan: impl Future<Output = raft::Result<T>>) -> S3Result<T> {
        let _permit = self.service.admission.admit_scan(self.share()).await?;
        Ok(scan.await?)
    }

    /// Waits for a permit to look up the selected version. The current version is usually cached, and needs no permit.
    pub(crate) async fn admit_lookup(&self, selector: &Selector) -> S3Result<Option<FairPermit>> {
        if let Selector::Current(_) = selector {
            return Ok(None);
        }
        let permit = self.service.admission.admit_lookup(self.share()).await?;
        Ok(Some(permit))
    }

    /// Returns an estimate of the bytes that every node writes for a command.
    pub(crate) fn cost_bytes(&self, kind: &CommandKind) -> usize {
        let mut bytes = kind.encoded_len();
        match kind.operation() {
            CommandKind::ChangeBucket(_) => bytes += self.bucket_bytes(),
            // Each shared blob makes apply write the rows of its old and its new owner, and its index row.
            CommandKind::CopyVersion(copy) => {
                let row_bytes = 128 + copy.key.len() + copy.source.key.len();
                bytes += 3 * row_bytes * copy.source.count as usize;
            }
            CommandKind::CompleteUpload(_) | CommandKind::AbortUpload(_) => {
                bytes = bytes.max(END_OF_UPLOAD_BYTES_MIN);
            }
            _ => {}
        }
        bytes
    }

    /// The size of the record of the request's bucket, in bytes. Each change of a bucket rewrites
    /// all its settings.
    pub(crate) fn bucket_bytes(&self) -> usize {
        self.access
            .bucket
            .as_ref()
            .map_or(0, |bucket| prost::Message::encoded_len(&*bucket.record))
    }

    /// Waits for work that may take a long time, and meanwhile sends keepalives to the client of a copy. The caller
    /// pins the work, so that its state, which is several KiB for a PUT, is not moved.
    pub(crate) async fn with_keepalive<T>(
        &mut self,
        mut work: Pin<&mut impl Future<Output = T>>,
    ) -> T {
        while let Some(until_keepalive) = self.early_reply.next_keepalive() {
            if let Ok(output) = io::timeout(until_keepalive, work.as_mut()).await {
                return output;
            }
            let keepalive = self.early_reply.send_keepalive(self.body);
            if let Some(output) = poll_alongside(work.as_mut(), keepalive).await {
                return output;
            }
        }
        work.await
    }

    /// Returns the partition of the request's key.
    pub(crate) fn partition(&self) -> S3Result<Partition> {
        Ok(placement::partition_of_key(
            self.bucket()?,
            self.key()?.as_bytes(),
        ))
    }
}

/// Runs `keepalive` to completion while polling `work`. Returns the output of `work` if it
/// completed too.
pub(crate) async fn poll_alongside<T>(
    mut work: Pin<&mut impl Future<Output = T>>,
    keepalive: impl Future<Output = ()>,
) -> Option<T> {
    let mut output = None;
    let mut keepalive = pin!(keepalive);
    poll_fn(|cx| {
        if output.is_none()
            && let Poll::Ready(value) = work.as_mut().poll(cx)
        {
            output = Some(value);
        }
        keepalive.as_mut().poll(cx)
    })
    .await;
    output
}

/// NoSuchBucket, with the name of the bucket.
pub(crate) fn no_such_bucket(name: &str) -> S3Error {
    Code::NoSuchBucket.field("BucketName", name)
}

/// Makes the checks that precede a handler. They cover the sizes of lists in the head, the caller's permission, and
/// input that `operation` would ignore. A form's fields are checked here too, as the head of a PutObject.
pub(crate) async fn check_head(ex: &mut Exchange<'_, '_>, operation: Operation) -> S3Result<()> {
    // Check the sizes before authorising, because the conditions of policies parse these lists.
    condition::check_list_sizes(ex.head)?;
    if operation.row().action.is_some() {
        ex.authorise().await?;
        super::minio_keys::authorise_exact_write(ex, operation)?;
    }

    // The query of a CORS preflight belongs to the request that it announces, so it is not checked here.
    if operation != Operation::PreflightRequest {
        inputs::check(ex.head, operation, OWNER)?;
        ineffective::refuse(ex.head, operation)?;
    }

    // The call rejects the import or replica header if the caller or the operation may not use it.
    import::fields(ex)?;
    super::replication::check_identity(ex)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Regression: a copy stalled, holding its buffers and its permit, while its client did not
    /// read the keepalive.
    #[test]
    fn work_continues_while_a_keepalive_waits_for_the_client() {
        let ended = io::Event::new();
        let mut work = pin!(async {
            io::yield_now().await;
            ended.notify();
            7
        });
        let keepalive = async { ended.wait().await };
        let done = io::block_on(io::timeout(
            Duration::from_secs(10),
            poll_alongside(work.as_mut(), keepalive),
        ));
        assert_eq!(done.unwrap(), Ok(Some(7)));
    }
}
