//! Sheds load by queueing delay, per core and class of request, and divides a core's resources fairly between callers.
//! In this module a *key* is an access key, which forms one `Share` together with its sessions.
//!
//! A core has [`WORKING_REQUESTS`] *places* for each class of request, and works only on the requests that hold a
//! place. Further requests queue. A request that has queued for [`QUEUE_DELAY_MAX`] gets 503 `SlowDown` before any work
//! was done for it. The wait also slows down a client that retries immediately, so rejections take little of the core's
//! time.
//!
//! A request holds no place while it waits for its client or sends its reply, so slow clients do not keep others out.
//! The service time of a request does not matter either: requests are rejected only if the queue does not move.
//!
//! Separate `FairSemaphore`s limit the requests, commands, scans, XML documents and copies in progress, and the
//! `Scheduler` divides the core's time. So only a key that wants more than its fair share has to queue, and only that
//! key's requests are shed.
//!
//! A metadata command is admitted according to its size. If applying it takes much more work than its size suggests,
//! apply adds that work to the key's [debt](raft::consensus::debts). A key with too much debt is *throttled*: its next
//! commands wait here.

use std::cell::Cell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use engine::budget::{Account, BudgetHolder, CoreMemory};
use engine::io;
use engine::limits::{COPY_CONCURRENCY, QUEUE_TIMEOUT, SMALL_COPY_CONCURRENCY};
use raft::consensus::debts::Debts;
use raft::state::command::CommandKind;

use super::fair_semaphore::{FairPermit, FairSemaphore, Share};
use super::scheduler::{Scheduler, Turns};
use crate::accept::network;
use crate::error::{Code, S3Error, S3Result};
use crate::iam::principal::Principal;
use crate::limits::{
    BODY_BYTES_PER_QUEUE_DELAY, COMMAND_BYTES_IN_FLIGHT, COMMAND_BYTES_MIN, COPY_QUEUE_TIMEOUT,
    DISCARD_BYTES, DOCUMENT_BYTES_IN_FLIGHT, LISTENERS, LOOKUPS_IN_FLIGHT, QUEUE_DELAY_MAX,
    SCANS_IN_FLIGHT, SCANS_IN_FLIGHT_MIN, TURN_DELAY_MAX, UNCHARGED_REPLY_BYTES, WORKING_REQUESTS,
};
use crate::operation::RequestClass;

/// The queues of one core.
pub struct Admission {
    pub(crate) scheduler: Scheduler,
    /// The places for requests in progress, indexed by [`RequestClass`].
    places: [FairSemaphore; 5],
    /// The bytes of the commands that this core's requests have in flight.
    commands: FairSemaphore,
    debts: Arc<Debts>,
    scans: FairSemaphore,
    lookups: FairSemaphore,
    /// The bytes of long request documents. These documents stay in memory while their requests wait, so the memory
    /// budget cannot reclaim them.
    documents: FairSemaphore,
    /// The bytes of long replies, until they are sent. A request acquires `documents` and `scans`
    /// before `replies`.
    replies: FairSemaphore,
    /// The large copies that hold a copy permit or are next in line for one. The copy permits themselves are shared
    /// with repair.
    large_copies: FairSemaphore,
    small_copies: FairSemaphore,
    listeners: FairSemaphore,
    /// The number of requests that were rejected, indexed by [`RequestClass`].
    pub shed: [Cell<u64>; 5],
    /// The number of commands that were rejected.
    pub shed_commands: Cell<u64>,
}

/// A request that was admitted.
pub(crate) struct Admitted<'a> {
    places: &'a FairSemaphore,
    share: Share,
    permit: Option<FairPermit>,
}

/// Returns the account to which a request's memory is charged. IPv6 addresses are grouped by their
/// /64 prefix.
pub(crate) fn account(principal: &Principal, peer: Option<SocketAddr>) -> Account {
    Account {
        credential: Share::of(principal).0,
        address: network(peer),
    }
}

impl Admission {
    /// Creates the queues of a core that has this memory.
    pub(crate) fn new(memory: CoreMemory, debts: Arc<Debts>) -> Admission {
        Admission {
            scheduler: Scheduler::default(),
            places: RequestClass::ALL.map(|_| FairSemaphore::new(WORKING_REQUESTS)),
            commands: FairSemaphore::new(COMMAND_BYTES_IN_FLIGHT),
            debts,
            scans: FairSemaphore::new(memory.scale(SCANS_IN_FLIGHT).max(SCANS_IN_FLIGHT_MIN)),
            lookups: FairSemaphore::new(LOOKUPS_IN_FLIGHT),
            documents: FairSemaphore::new(memory.scale(DOCUMENT_BYTES_IN_FLIGHT)),
            replies: FairSemaphore::new(memory.scale(DOCUMENT_BYTES_IN_FLIGHT)),
            large_copies: FairSemaphore::new(2 * COPY_CONCURRENCY),
            small_copies: FairSemaphore::new(2 * SMALL_COPY_CONCURRENCY),
            listeners: FairSemaphore::new(LISTENERS),
            shed: Default::default(),
            shed_commands: Cell::new(0),
        }
    }

    /// Assigns a request to its caller's share of the core's time, and waits for its first turn.
    ///
    /// # Errors
    /// Returns `SlowDown` if the wait took longer than [`TURN_DELAY_MAX`].
    pub(crate) async fn first_turn(
        &self,
        turns: &Turns<'_>,
        caller: &Principal,
        class: RequestClass,
    ) -> S3Result<()> {
        if turns.join(Share::of(caller)).await > TURN_DELAY_MAX {
            return Err(self.shed(caller, class));
        }
        Ok(())
    }

    /// Waits for a place among the requests in progress.
    ///
    /// # Errors
    /// Returns `SlowDown` after [`QUEUE_DELAY_MAX`].
    pub(crate) async fn admit(
        &self,
        caller: &Principal,
        class: RequestClass,
    ) -> S3Result<Admitted<'_>> {
        self.admit_with_body(caller, class, 0).await
    }

    /// Like [`Admission::admit`], for a request whose client is already sending a body of `body_bytes`. Such a request
    /// may queue longer, because rejecting it is expensive: the body must still be read, and the retry sends it again.
    pub(crate) async fn admit_with_body(
        &self,
        caller: &Principal,
        class: RequestClass,
        body_bytes: u64,
    ) -> S3Result<Admitted<'_>> {
        let delay_max = QUEUE_DELAY_MAX
            * (1 + body_bytes.min(DISCARD_BYTES) / BODY_BYTES_PER_QUEUE_DELAY) as u32;

        let places = &self.places[class as usize];
        let share = Share::of(caller);
        match places.acquire_within(share, 1, delay_max).await {
            None => Err(self.shed(caller, class)),
            permit => Ok(Admitted {
                places,
                share,
                permit,
            }),
        }
    }

    /// Waits until a request may propose a command. Hold the permit until the outcome is known.
    ///
    /// # Errors
    /// Returns `SlowDown` after [`QUEUE_TIMEOUT`]. The timeout is long because the request has already done its work.
    /// The request keeps its place while it waits, so newer requests of its key are shed before they have cost
    /// anything.
    pub(crate) async fn admit_command(
        &self,
        share: Share,
        command: &CommandKind,
    ) -> S3Result<FairPermit> {
        self.admit_command_bytes(share, command.encoded_len()).await
    }

    /// Like [`Admission::admit_command`], for work that costs the log and apply as much as a
    /// command of `bytes`.
    pub(crate) async fn admit_command_bytes(
        &self,
        share: Share,
        bytes: usize,
    ) -> S3Result<FairPermit> {
        if self.debt_delay(share).is_none() {
            let permit = self.acquire_command_bytes(share, bytes).await?;
            // Check again, because the key's commands ahead of this one in the queue may have been expensive.
            if self.debt_delay(share).is_none() {
                return Ok(permit);
            }
        }

        Box::pin(self.admit_throttled_command(share)).await
    }

    /// Admits the commands of a throttled key one at a time, so that each is charged before the
    /// next one is proposed.
    async fn admit_throttled_command(&self, share: Share) -> S3Result<FairPermit> {
        let permit = self
            .acquire_command_bytes(share, COMMAND_BYTES_IN_FLIGHT)
            .await?;

        if let Some(delay) = self.debt_delay(share) {
            io::sleep(delay).await;
        }
        Ok(permit)
    }

    /// Returns how long a share's next command must wait; `None` if the share is not throttled.
    fn debt_delay(&self, share: Share) -> Option<Duration> {
        if !self.debts.has_throttled() {
            return None;
        }
        self.debts.delay(share.debtor(), io::now())
    }

    async fn acquire_command_bytes(&self, share: Share, bytes: usize) -> S3Result<FairPermit> {
        let permit = self
            .commands
            .acquire_within(share, bytes.max(COMMAND_BYTES_MIN), QUEUE_TIMEOUT)
            .await;
        permit.ok_or_else(|| {
            self.shed_commands.update(|count| count + 1);
            Code::SlowDown.with("Too many metadata writes are pending. Try again.")
        })
    }

    /// Waits until a request may scan the metadata. Hold the permit until the scan has ended.
    ///
    /// # Errors
    /// Returns `SlowDown` after [`QUEUE_TIMEOUT`]. The request keeps its place while it waits, so newer requests of its
    /// key are shed first.
    pub(crate) async fn admit_scan(&self, share: Share) -> S3Result<FairPermit> {
        let permit = self.scans.acquire_within(share, 1, QUEUE_TIMEOUT).await;
        permit.ok_or_else(|| {
            Code::SlowDown.with("This access key has too many listings in progress. Try again.")
        })
    }

    /// Waits until a request may read a version that no cache has. Hold the permit until the read
    /// has ended.
    ///
    /// # Errors
    /// Returns `SlowDown` after [`QUEUE_TIMEOUT`].
    pub(crate) async fn admit_lookup(&self, share: Share) -> S3Result<FairPermit> {
        let permit = self.lookups.acquire_within(share, 1, QUEUE_TIMEOUT).await;
        permit.ok_or_else(|| {
            Code::SlowDown
                .with("This access key has too many reads of versions in progress. Try again.")
        })
    }

    /// Admits a request that listens for changes. Hold the permit until its response has ended.
    ///
    /// # Errors
    /// Returns `SlowDown` after [`QUEUE_DELAY_MAX`].
    pub(crate) async fn admit_listener(&self, share: Share) -> S3Result<FairPermit> {
        let permit = self
            .listeners
            .acquire_within(share, 1, QUEUE_DELAY_MAX)
            .await;
        permit.ok_or_else(|| {
            Code::SlowDown.with("This access key has too many listeners for changes.")
        })
    }

    /// Waits until a request may read a document of `bytes`. Hold the permit for as long as the document is in memory.
    ///
    /// # Errors
    /// Returns `SlowDown` after [`QUEUE_TIMEOUT`].
    pub(crate) async fn admit_document(&self, share: Share, bytes: usize) -> S3Result<FairPermit> {
        let permit = self
            .documents
            .acquire_within(share, bytes, QUEUE_TIMEOUT)
            .await;
        permit.ok_or_else(|| {
            Code::SlowDown.with(
                "This access key is sending too many large request bodies at once. Try again.",
            )
        })
    }

    /// Waits until a request may reserve `bytes` for its reply. Hold the permit until the reply is
    /// sent.
    ///
    /// # Errors
    /// Returns `SlowDown` after [`QUEUE_TIMEOUT`].
    pub(crate) async fn admit_reply(&self, share: Share, bytes: usize) -> S3Result<FairPermit> {
        let permit = self
            .replies
            .acquire_within(share, bytes, QUEUE_TIMEOUT)
            .await;
        permit.ok_or_else(too_many_replies)
    }

    /// Admits a reply that a read has already built without a reservation. Returns `None` for a short reply, which
    /// needs no permit. Hold the permit until the reply is sent.
    ///
    /// # Errors
    /// Returns `SlowDown` if the share already holds too many bytes. This function does not wait, because waiting would
    /// keep the reply in memory.
    pub(crate) fn admit_built_reply(
        &self,
        share: Share,
        bytes: usize,
    ) -> S3Result<Option<FairPermit>> {
        if bytes <= UNCHARGED_REPLY_BYTES {
            return Ok(None);
        }
        let permit = self.replies.try_overdraw(share, bytes);
        permit.map(Some).ok_or_else(too_many_replies)
    }

    /// Waits until a copy may queue for a copy permit. Returns `None` after [`COPY_QUEUE_TIMEOUT`].
    pub(crate) async fn admit_copy(&self, share: Share, is_small: bool) -> Option<FairPermit> {
        let copies = if is_small {
            &self.small_copies
        } else {
            &self.large_copies
        };
        copies.acquire_within(share, 1, COPY_QUEUE_TIMEOUT).await
    }

    #[cfg(test)]
    pub(crate) fn has_waiting_commands(&self) -> bool {
        self.commands.has_waiters()
    }

    fn shed(&self, caller: &Principal, class: RequestClass) -> S3Error {
        engine::reach!("request-shed");
        self.shed[class as usize].update(|count| count + 1);
        tracing::warn!(
            key = caller.name().unwrap_or("(anonymous)"),
            class = class.name(),
            "refusing requests with 503 SlowDown because an access key exceeds its share of a \
             core"
        );
        Code::SlowDown.into()
    }
}

fn too_many_replies() -> S3Error {
    Code::SlowDown.with("This access key has too many large responses in progress. Try again.")
}

impl Admitted<'_> {
    /// Frees the request's place. Used for copies and event listeners, which have limits of their own.
    pub(crate) fn release(&mut self) {
        self.permit = None;
    }

    /// Runs the request's handler. The request gives up its place while it waits for its client. It then takes a place
    /// again without queueing, even beyond the limit, because it may hold memory that the queued requests are waiting
    /// for.
    pub(crate) async fn run<F: Future>(
        mut self,
        client: &BudgetHolder,
        mut handler: Pin<&mut F>,
    ) -> F::Output {
        let is_counted = self.permit.is_some();
        poll_fn(|cx| {
            let polled = handler.as_mut().poll(cx);

            // Give up the place while the request waits for its client, and take it back afterwards.
            if client.is_waiting() {
                self.permit = None;
            } else if is_counted && polled.is_pending() && self.permit.is_none() {
                self.permit = Some(self.places.overdraw(self.share, 1));
            }
            polled
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;
    use crate::iam::principal::Identity;
    use crate::test_support::{Client, form_request, on_a_node, sts_request};

    #[test]
    fn a_full_class_sheds_alone_and_a_request_that_waits_for_its_client_makes_room() {
        on_a_node(async |service, _| {
            let admission = &service.admission;
            let client = service.shard_store.budget().holder();
            let mut working = Vec::new();
            for _ in 0..WORKING_REQUESTS {
                working.push(
                    admission
                        .admit(&Principal::Anonymous, RequestClass::Put)
                        .await
                        .unwrap(),
                );
            }
            assert!(
                admission
                    .admit(&Principal::Anonymous, RequestClass::Put)
                    .await
                    .is_err_and(|error| error.code() == Code::SlowDown)
            );
            assert!(
                admission
                    .admit(&Principal::Anonymous, RequestClass::Get)
                    .await
                    .is_ok()
            );
            assert_eq!(admission.shed.each_ref().map(Cell::get), [0, 1, 0, 0, 0]);

            let handler = pin!(std::future::pending::<()>());
            let cx = &mut Context::from_waker(Waker::noop());
            let mut upload = pin!(working.pop().unwrap().run(&client, handler));
            assert!(client.poll_demand(cx).is_pending() && upload.as_mut().poll(cx).is_pending());
            working.push(
                admission
                    .admit(&Principal::Anonymous, RequestClass::Put)
                    .await
                    .unwrap(),
            );
            client.reset_stall();
            assert!(upload.as_mut().poll(cx).is_pending());
            working.pop();
            assert!(
                admission
                    .admit(&Principal::Anonymous, RequestClass::Put)
                    .await
                    .is_err(),
                "the upload counts again"
            );
        });
    }

    /// Regression: the places were shared in the order of arrival, so one key could have everyone's
    /// requests shed.
    #[test]
    fn a_key_that_holds_every_place_and_every_command_does_not_delay_another() {
        on_a_node(async |service, address| {
            let admission = &service.admission;
            let flood = Principal::Key(
                Identity {
                    name: "flood".into(),
                    ..Identity::of_root("id".into())
                }
                .into(),
            );
            let mut working = Vec::new();
            for _ in 0..WORKING_REQUESTS {
                working.push(admission.admit(&flood, RequestClass::Put).await.unwrap());
            }
            assert!(admission.admit(&flood, RequestClass::Put).await.is_err());
            let _commands = admission
                .admit_command_bytes(Share::of(&flood), COMMAND_BYTES_IN_FLIGHT)
                .await
                .unwrap();
            let (head, _) = Client::connect(address)
                .await
                .request("PUT /bucket/k", &[], "content")
                .await;
            assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
        });
    }

    /// Sends a request while `semaphore` is exhausted by its own key. It must wait, and succeed or
    /// fail afterwards.
    async fn waits_for(
        semaphore: &FairSemaphore,
        address: SocketAddr,
        line: &str,
        body: &str,
    ) -> String {
        let all = semaphore.overdraw(Share::of(&Principal::Root("id".into())), usize::MAX / 2);
        let md5 = crate::request::checksum::base64_encode(&<md5::Md5 as md5::Digest>::digest(body));
        let mut client = Client::connect(address).await;
        let headers = [("content-md5", md5.as_str())];
        let mut reply = pin!(client.request(line, &headers, body));
        while !semaphore.has_waiters() {
            assert!(
                futures_lite::future::poll_once(&mut reply).await.is_none(),
                "{line} did not wait"
            );
            engine::io::yield_now().await;
        }
        drop(all);
        reply.await.0
    }

    /// Regression: one key filled the queue of the scanning threads, and everyone's listings took
    /// seconds.
    #[test]
    fn every_scan_waits_while_its_own_key_has_too_many_in_flight() {
        on_a_node(async |service, address| {
            let upload = format!("/bucket/k?uploadId={}", "0".repeat(32));
            let parts = "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>a</ETag></Part></CompleteMultipartUpload>";
            for line in [
                "GET /",
                "GET /bucket",
                "GET /bucket?list-type=2",
                "GET /bucket?versions=",
                "GET /bucket?uploads=",
                &format!("GET {upload}"),
                &format!("POST {upload}"),
            ] {
                let body = if line.starts_with("POST") { parts } else { "" };
                let head = waits_for(&service.admission.scans, address, line, body).await;
                assert!(!head.starts_with("HTTP/1.1 5"), "{line}: {head}");
            }
        });
    }

    /// Regression: forms and STS requests took the places of the anonymous share, which a stranger
    /// could fill.
    #[test]
    fn a_request_with_credentials_in_its_body_takes_a_place_of_its_caller() {
        on_a_node(async |service, address| {
            let anonymous = Share::of(&Principal::Anonymous);
            let _documents = service
                .admission
                .documents
                .overdraw(anonymous, usize::MAX / 2);
            for (request, class) in [
                (sts_request(), RequestClass::Other),
                (form_request(), RequestClass::Put),
            ] {
                for (flood, status) in [
                    (Principal::Anonymous, "20"),
                    (Principal::Root("id".into()), "503"),
                ] {
                    let places = &service.admission.places[class as usize];
                    let _all = places.overdraw(Share::of(&flood), WORKING_REQUESTS);
                    let mut client = Client::connect(address).await;
                    client.send_text(&request).await;
                    let head = client.head().await;
                    assert!(
                        head.starts_with(&format!("HTTP/1.1 {status}")),
                        "{class:?}, {flood:?}: {head}"
                    );
                }
            }
        });
    }

    /// Regression: the DeleteObjects of one key held all memory while they waited for that key's
    /// commands.
    #[test]
    fn a_long_document_waits_while_its_own_key_has_too_many_in_flight() {
        on_a_node(async |service, address| {
            let object = format!("<Object><Key>{}</Key></Object>", "k".repeat(1000));
            let list = format!("<Delete>{}</Delete>", object.repeat(40));
            for semaphore in [&service.admission.documents, &service.admission.replies] {
                let head = waits_for(semaphore, address, "POST /bucket?delete=", &list).await;
                assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
            }
        });
    }

    /// Regression: the unread replies of one key could take all memory.
    #[test]
    fn a_long_reply_to_a_read_counts_against_its_keys_share() {
        on_a_node(async |service, address| {
            let mut client = Client::connect(address).await;
            for number in 0..10 {
                let line = format!("PUT /bucket/{number}{}", "k".repeat(1000));
                client.request(&line, &[], "").await;
            }
            let replies = &service.admission.replies;
            let head = waits_for(replies, address, "GET /bucket?list-type=2", "").await;
            assert!(head.starts_with("HTTP/1.1 200 "), "{head}");

            let tag = |key| {
                format!(
                    "<Tag><Key>{key}</Key><Value>{}</Value></Tag>",
                    "v".repeat(250)
                )
            };
            let tags: String = (0..50).map(tag).collect();
            let tagging = format!("<Tagging><TagSet>{tags}</TagSet></Tagging>");
            client.request("PUT /bucket?tagging=", &[], &tagging).await;

            let root = Share::of(&Principal::Root("id".into()));
            for (holder, status) in [(Share(0), "200"), (root, "503")] {
                let _all = replies.overdraw(holder, usize::MAX / 4);
                let (head, _) = client.request("GET /bucket?tagging=", &[], "").await;
                assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{head}");
            }
        });
    }

    #[test]
    fn a_read_by_version_id_waits_while_its_own_key_has_too_many_in_flight() {
        on_a_node(async |service, address| {
            let line = format!("GET /bucket/k?versionId={}", "0".repeat(32));
            let head = waits_for(&service.admission.lookups, address, &line, "").await;
            assert!(head.starts_with("HTTP/1.1 404 "), "{head}");
        });
    }

    #[test]
    fn a_key_in_debt_waits_before_its_next_command_and_another_key_does_not() {
        on_a_node(async |service, _| {
            let work = raft::state::apply::Work {
                total_bytes: 1 << 40,
                excess_bytes: vec![(Some("heavy".into()), 1 << 40)],
            };
            let now = io::now();
            let debts = service.metadata.debts();
            debts.charge(&work, now, now + Duration::from_secs(600));

            for (name, is_admitted) in [("heavy", false), ("other", true)] {
                let identity = Identity {
                    name: name.into(),
                    ..Identity::of_root("id".into())
                };
                let share = Share::of(&Principal::Key(identity.into()));
                let admitted = service.admission.admit_command_bytes(share, 1);
                let permit = futures_lite::future::poll_once(admitted).await;
                assert_eq!(permit.is_some(), is_admitted, "{name}");
            }
        });
    }

    #[test]
    fn every_write_waits_while_its_own_key_has_too_many_commands_in_flight() {
        on_a_node(async |service, address| {
            let list = "<Delete><Object><Key>k</Key></Object></Delete>";
            for line in [
                "PUT /bucket/k",
                "DELETE /bucket/k?tagging=",
                "DELETE /bucket/k",
                "POST /bucket?delete=",
                "DELETE /bucket?cors=",
                "DELETE /bucket",
            ] {
                let head = waits_for(&service.admission.commands, address, line, list).await;
                assert!(head.starts_with("HTTP/1.1 20"), "{line}: {head}");
            }
        });
    }
}
