//! Passes requests from the admin port's thread to the cores.
//!
//! Admin operations run on core 0, which also runs Raft. They are therefore ordinary rather than urgent tasks, and each
//! key may run only a few at a time.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine::io::{spawn, spawn_urgent};
use flume::{Receiver, Sender};
use futures_lite::future::BoxedLocal;
use hamster_node::admin::Admin;
use hamster_node::admin::api::{Level, TABLE};
use hamster_node::startup::AdminPort;
use s3::Forwarded;
use s3::accept::{Client, Throttle};
use s3::auth::sigv4::{Verified, Verifier};
use s3::error::{Fault, S3Result};
use s3::iam::principal::Principal;
use s3::service::{Service, authenticate};
use tokio::sync::OwnedSemaphorePermit;

use super::error::{ApiError, ApiResult};
use super::keyed_semaphore::KeyedSemaphore;

/// The maximum number of calls, and of S3 connections, that wait for a core.
const QUEUE_LENGTH: usize = 256;
/// The time limit of a call. It is longer than that of any operation, so that an operation that times out can send its
/// own error.
const CALL_TIMEOUT: Duration = longest_response_time().saturating_add(Duration::from_secs(3));
/// The maximum number of operations that one key runs at a time.
const OPERATIONS_PER_KEY: usize = 8;
/// How long an operation beyond that limit waits for another of the key's operations to finish.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 5 });
/// The time within which the admin API responds. It makes one call to authenticate a request, and one to run it.
pub const API_RESPONSE_TIME: Duration = CALL_TIMEOUT
    .saturating_mul(2)
    .saturating_add(ADMISSION_TIMEOUT);

/// Returns the longest response time of the operations that the admin port allows.
const fn longest_response_time() -> Duration {
    let mut longest = Duration::ZERO;
    let mut rows = TABLE;
    while let [row, rest @ ..] = rows {
        let is_allowed = !matches!(row.level, Level::Local);
        if is_allowed && row.response_time.as_millis() > longest.as_millis() {
            longest = row.response_time;
        }
        rows = rest;
    }
    longest
}

type Call = Box<dyn FnOnce(Rc<Backend>) -> BoxedLocal<()> + Send>;

/// The queues between the admin port and the cores. Clones share them.
#[derive(Clone)]
pub struct Gateway {
    calls: Queue<Call>,
    connections: Queue<Forwarded>,
    /// Set once core 0 accepts calls.
    is_open: Arc<AtomicBool>,
    /// The permits of the keys that run operations, by name.
    permits: Arc<KeyedSemaphore<String>>,
}

/// Both ends of a bounded channel to the cores.
struct Queue<T> {
    sender: Sender<T>,
    receiver: Receiver<T>,
}

impl<T> Queue<T> {
    fn new() -> Self {
        let (sender, receiver) = flume::bounded(QUEUE_LENGTH);
        Queue { sender, receiver }
    }
}

impl<T> Clone for Queue<T> {
    fn clone(&self) -> Self {
        Queue {
            sender: self.sender.clone(),
            receiver: self.receiver.clone(),
        }
    }
}

/// The state with which core 0 runs calls.
pub(super) struct Backend {
    pub(super) admin: Admin,
    /// `None` if the node has no root credentials, and so cannot decrypt the secret of any key.
    verifier: Option<RefCell<Verifier>>,
    has_wrong_credential: Arc<AtomicBool>,
}

impl Default for Gateway {
    fn default() -> Gateway {
        Gateway {
            calls: Queue::new(),
            connections: Queue::new(),
            is_open: Arc::default(),
            permits: Arc::new(KeyedSemaphore::new(OPERATIONS_PER_KEY)),
        }
    }
}

impl AdminPort for Gateway {
    fn serve_calls(&self, admin: Admin, region: &str, has_wrong_credential: Arc<AtomicBool>) {
        let verifier = admin.root_credentials().cloned().map(|roots| {
            RefCell::new(Verifier::with_keys(
                region,
                roots,
                admin.metadata.keys().clone(),
            ))
        });
        let backend = Rc::new(Backend {
            admin,
            verifier,
            has_wrong_credential,
        });

        let calls = self.calls.receiver.clone();
        spawn_urgent(async move {
            while let Ok(call) = calls.recv_async().await {
                spawn_urgent(call(backend.clone()));
            }
        });

        self.is_open.store(true, Ordering::Release);
    }

    fn serve_s3(&self, service: Rc<Service>) {
        let connections = self.connections.receiver.clone();
        spawn(async move {
            while let Ok(connection) = connections.recv_async().await {
                s3::serve_forwarded(&service, connection);
            }
        });
    }
}

impl Gateway {
    /// Like [`Gateway::call`], for an operation of the key with this name. It waits for its turn
    /// among the key's operations, and then among the tasks of the core.
    pub(super) async fn run_operation<T: Send + 'static>(
        &self,
        key: &str,
        run: impl FnOnce(Rc<Backend>) -> BoxedLocal<ApiResult<T>> + Send + 'static,
    ) -> ApiResult<T> {
        let permit = self.admit(key).await?;
        self.call(move |backend| {
            Box::pin(async move {
                // The core holds the permit, so that a client cannot get it back by disconnecting.
                let _permit = permit;
                spawn(run(backend)).await.unwrap_or_else(|| {
                    Err(ApiError::unavailable(
                        "the node is stopping: try another node",
                    ))
                })
            })
        })
        .await
    }

    async fn admit(&self, key: &str) -> ApiResult<OwnedSemaphorePermit> {
        self.permits.acquire_within(key.to_owned(), ADMISSION_TIMEOUT).await.ok_or_else(|| {
            ApiError::unavailable(format!(
                "the key {key} is already running {OPERATIONS_PER_KEY} operations at this node, \
                 so nothing was done: try again"
            ))
        })
    }

    /// Runs a function on core 0, as an urgent task. The function runs to completion even if the caller stops waiting.
    pub(super) async fn call<T: Send + 'static>(
        &self,
        run: impl FnOnce(Rc<Backend>) -> BoxedLocal<ApiResult<T>> + Send + 'static,
    ) -> ApiResult<T> {
        if !self.is_open.load(Ordering::Acquire) {
            return Err(ApiError::unavailable("the node is starting: try again"));
        }

        let (sender, result) = flume::bounded(1);
        let call: Call = Box::new(move |backend| {
            Box::pin(async move {
                let _ = sender.send(run(backend).await);
            })
        });
        self.calls.sender.try_send(call).map_err(|_| busy())?;

        match tokio::time::timeout(CALL_TIMEOUT, result.recv_async()).await {
            Ok(Ok(result)) => result,
            _ => Err(ApiError::unavailable(
                "the node did not respond, and the request may still take effect: see its log",
            )),
        }
    }

    /// Hands a connection to any core.
    pub(super) fn forward(&self, connection: Forwarded) -> ApiResult<()> {
        if !self.try_forward(connection) {
            return Err(busy());
        }
        Ok(())
    }

    /// Like [`Gateway::forward`], but returns false if too many connections are waiting.
    pub(crate) fn try_forward(&self, connection: Forwarded) -> bool {
        self.connections.sender.try_send(connection).is_ok()
    }
}

fn busy() -> ApiError {
    ApiError::unavailable("the node has too many requests: try again")
}

impl Backend {
    /// Returns the verifier of credentials. Fails if this node's root credentials are missing or wrong.
    pub(super) fn verifier(&self) -> ApiResult<&RefCell<Verifier>> {
        match &self.verifier {
            Some(verifier) if !self.has_wrong_credential.load(Ordering::Relaxed) => Ok(verifier),
            _ => Err(ApiError::unavailable(
                "this node does not have the cluster's root credentials, so it cannot verify access keys: \
                 use a node that serves S3",
            )),
        }
    }

    /// Verifies a credential as the S3 port does. Only the root credentials work without a quorum.
    pub(super) async fn authenticate(
        &self,
        throttled: Option<(&Throttle, Client<'_>)>,
        verify: impl Fn(&mut Verifier) -> S3Result<Verified>,
    ) -> ApiResult<Principal> {
        let verifier = self.verifier()?;

        match authenticate(&self.admin.metadata, verifier, throttled, verify).await {
            // Metadata that has failed its check may still hold a revoked key. The root credentials are not in it.
            Ok(verified)
                if self.admin.metadata.has_failed_check()
                    && !matches!(verified.principal, Principal::Root(_)) =>
            {
                Err(ApiError::unavailable(
                    "cannot verify the key, because this node's metadata has failed its consistency check: \
                     use another node, or the root credentials",
                ))
            }
            Ok(verified) => Ok(verified.principal),
            Err(error) if error.not_before().is_some() => Err(ApiError::too_many_attempts()),
            Err(error) if error.status() >= 500 && error.status() != 501 => {
                Err(ApiError::unavailable(format!(
                    "cannot verify the key ({}): without a quorum, only the root credentials work",
                    error.message()
                )))
            }
            // The reply must not reveal which access key ids exist. Only an error about the clock, which has a
            // `ServerTime`, is passed on unchanged.
            Err(error)
                if error.code().fault() == Fault::Identity
                    && error.field_value("ServerTime").is_none() =>
            {
                Err(ApiError::unauthenticated(
                    "the access key id or the secret is wrong, or the key has expired",
                ))
            }
            Err(error) => Err(ApiError::unauthenticated(error.message())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a read-only administrator could fill core 0 with any number of operations.
    #[test]
    fn a_key_has_few_operations_at_the_core_even_if_its_clients_stop_waiting() {
        let gateway = Gateway::default();
        gateway.is_open.store(true, Ordering::Release);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        for key in ["flood"; 3 * OPERATIONS_PER_KEY]
            .into_iter()
            .chain(["other"])
        {
            let operation = gateway.run_operation(key, |_| Box::pin(async { Ok(()) }));
            drop(runtime.block_on(futures_lite::future::poll_once(operation)));
        }
        assert_eq!(
            gateway.calls.receiver.drain().count(),
            OPERATIONS_PER_KEY + 1
        );
        assert!(runtime.block_on(gateway.admit("flood")).is_ok());
        assert_eq!(gateway.permits.key_count(), 1, "idle keys are forgotten");
    }
}
