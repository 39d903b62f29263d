//! Forwards administrative requests that arrive on the S3 port, in the protocols of IAM and MinIO, to the admin
//! operations.
//!
//! The core that receives such a request authenticates it and puts it into a [`Queue`]. Core 0 answers the requests of
//! a queue one at a time. Core 0 makes every change through a [`Client`], so that the change is audited and its caller
//! is checked again when the change takes effect.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use engine::io::{self, Instant, timeout, unix_ms};
use futures_lite::future::BoxedLocal;
use raft::state::audit::Actor;
use s3::auth::sigv4::Verifier;
use s3::auth::sigv4::keys::Secret;
use s3::error::{Code, S3Result};
use s3::iam::principal::Principal;

use super::api::{self, Caller, Handled, Level};
use super::level::Authorise;
use super::{Admin, lost_authority};
use crate::cluster::{ErrorCode, RpcError, RpcResult};

/// The maximum number of requests that can wait in a queue.
const QUEUE_LENGTH: usize = 64;
/// A request that has waited for this long is not started.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

struct Job<Request, Response> {
    request: Request,
    queued: Instant,
    answer: flume::Sender<Response>,
}

/// Carries the requests of one protocol from all cores to core 0. Clones share the same queue.
pub struct Queue<Request, Response> {
    sender: flume::Sender<Job<Request, Response>>,
    receiver: flume::Receiver<Job<Request, Response>>,
}

impl<Request, Response> Clone for Queue<Request, Response> {
    fn clone(&self) -> Self {
        Queue {
            sender: self.sender.clone(),
            receiver: self.receiver.clone(),
        }
    }
}

impl<Request, Response> Default for Queue<Request, Response> {
    fn default() -> Self {
        let (sender, receiver) = flume::bounded(QUEUE_LENGTH);
        Queue { sender, receiver }
    }
}

impl<Request: 'static, Response: 'static> Queue<Request, Response> {
    /// Returns the function with which a core's S3 service submits a request. `work_time` is the longest time that core
    /// 0 spends on one request, unless it is stuck.
    pub(crate) fn handler(
        &self,
        work_time: Duration,
    ) -> Box<dyn Fn(Request) -> BoxedLocal<S3Result<Response>>> {
        let sender = self.sender.clone();
        Box::new(move |request| {
            let (answer, response) = flume::bounded(1);
            let job = Job {
                request,
                queued: io::now(),
                answer,
            };
            let is_queued = sender.try_send(job).is_ok();

            Box::pin(async move {
                if !is_queued {
                    return Err(Code::SlowDown.into());
                }
                match timeout(QUEUE_TIMEOUT + work_time, response.recv_async()).await {
                    Ok(Ok(response)) => Ok(response),
                    _ => Err(Code::ServiceUnavailable.with(
                        "The node did not respond, and the request may still take effect. Try again.",
                    )),
                }
            })
        })
    }

    /// Answers requests with `run` for as long as the core runs. `refusal` converts an error into the protocol's error
    /// response.
    pub(crate) async fn serve(
        self,
        run: impl AsyncFn(&Request) -> RpcResult<Response>,
        refusal: impl Fn(RpcError) -> Response,
    ) {
        while let Ok(job) = self.receiver.recv_async().await {
            let result = if job.queued.elapsed() > QUEUE_TIMEOUT {
                Err(ErrorCode::Unavailable
                    .with("the node has too many requests, so nothing was done: try again"))
            } else {
                run(&job.request).await
            };

            // The receiver is gone if the client's connection has ended.
            let _ = job.answer.send(result.unwrap_or_else(&refusal));
        }
    }
}

/// Runs admin operations for the sender of one request.
pub(super) struct Client<'a> {
    admin: &'a Admin,
    actor: &'a Actor,
    authorise: Authorise,
}

impl<'a> Client<'a> {
    /// Returns a client that acts for the administrator who signed a request with this access key id and secret.
    ///
    /// # Errors
    /// Returns [`ErrorCode::Denied`] if the caller ceased to be an administrator while its request was queued.
    pub(super) fn administrator(
        admin: &'a Admin,
        actor: &'a Actor,
        access_key_id: &str,
        secret: &Secret,
    ) -> RpcResult<Client<'a>> {
        Client::checked_by(
            admin,
            actor,
            access_key_id,
            secret,
            Principal::is_administrator,
        )
    }

    /// Returns a client that acts for any signer, for as long as `is_allowed` accepts the signer. The protocol's server
    /// is responsible for restricting what such a client does.
    ///
    /// # Errors
    /// Returns [`ErrorCode::Denied`] if the caller is no longer accepted.
    pub(super) fn checked_by(
        admin: &'a Admin,
        actor: &'a Actor,
        access_key_id: &str,
        secret: &Secret,
        is_allowed: impl Fn(&Principal) -> bool + 'static,
    ) -> RpcResult<Client<'a>> {
        let roots = admin.root_credentials().ok_or_else(lost_authority)?;
        let keys = admin.metadata.keys().clone();
        let verifier = RefCell::new(Verifier::with_keys("", roots.clone(), keys));
        let id = access_key_id.to_owned();
        let secret = secret.clone();

        let authorise: Authorise = Rc::new(move || {
            let mut verifier = verifier.borrow_mut();
            let verified = verifier.verify_secret(&id, &secret, None, unix_ms() / 1000);
            let principal = verified.ok()?.principal;
            is_allowed(&principal).then(|| principal.authority())
        });
        authorise().ok_or_else(lost_authority)?;

        Ok(Client {
            admin,
            actor,
            authorise,
        })
    }

    /// Runs an operation of the level `operate` or below.
    pub(super) async fn call<O: Handled>(&self, request: O::Request) -> RpcResult<O::Response> {
        let caller = Caller {
            actor: self.actor,
            level: Level::Operate,
            authorise: Some(self.authorise.clone()),
        };
        Box::pin(api::run::<O>(self.admin, caller, request)).await
    }
}
