//! Carries the requests of `mc admin` to core 0.
//!
//! Decrypting a body takes 0.1 s. Users therefore have their own queue, so that they cannot delay administrators, and
//! each user may occupy only a few places in that queue.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine::io;
use futures_lite::future::zip;
use parking_lot::Mutex;
use s3::error::Code;
use s3::minio::admin::{Handler, Request, Response};

use super::server::{REQUEST_TIME_MAX, refusal, run};
use super::update::keep_keys_updated;
use crate::admin::Admin;
use crate::admin::gateway::Queue;

/// The maximum number of queued or running requests per user.
const PLACES_PER_USER: usize = 4;

/// A reference to a user's entry in [`Places`]. The reference count gives the number of places that the user occupies.
/// A request holds its place until core 0 has finished it, even if the client has disconnected.
type Place = Arc<()>;

/// Counts the requests of each user, by the name of its key.
#[derive(Clone, Default)]
struct Places(Arc<Mutex<BTreeMap<String, Place>>>);

impl Places {
    /// Returns `None` if the user has taken all its places.
    fn take(&self, user: &str) -> Option<Place> {
        let mut users = self.0.lock();
        users.retain(|_, place| Arc::strong_count(place) > 1);

        let place = users.entry(user.to_owned()).or_default();
        (Arc::strong_count(place) <= PLACES_PER_USER).then(|| place.clone())
    }
}

/// The queues of a node. Clones share them.
#[derive(Clone, Default)]
pub struct Queues {
    administrators: Queue<Request, Response>,
    users: Queue<(Request, Place), Response>,
    places: Places,
}

impl Queues {
    /// Returns the function with which a core's S3 service submits a request.
    pub(crate) fn handler(&self) -> Handler {
        let for_administrator = self.administrators.handler(REQUEST_TIME_MAX);
        let for_user = self.users.handler(REQUEST_TIME_MAX);
        let places = self.places.clone();

        Box::new(move |request: Request| {
            if request.is_administrator {
                return for_administrator(request);
            }
            match places.take(&request.actor.key) {
                Some(place) => for_user((request, place)),
                None => Box::pin(async { Err(Code::SlowDown.into()) }),
            }
        })
    }

    /// Answers requests for as long as the core runs.
    pub(crate) async fn serve(self, admin: Admin) {
        let started = io::now();
        let for_administrator =
            async |request: &Request| Box::pin(run(&admin, request, started)).await;
        let for_user = async |job: &(Request, Place)| Box::pin(run(&admin, &job.0, started)).await;

        let answer_all = zip(
            self.administrators
                .serve(for_administrator, |error| refusal(&error)),
            self.users.serve(for_user, |error| refusal(&error)),
        );
        zip(answer_all, Box::pin(keep_keys_updated(&admin))).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_takes_only_its_own_places_and_gets_them_back() {
        let places = Places::default();
        let mut taken = Vec::from_iter(std::iter::from_fn(|| places.take("flood")).take(100));
        assert_eq!(taken.len(), PLACES_PER_USER);
        assert!(places.take("other").is_some());

        taken.pop();
        assert!(places.take("flood").is_some());
    }
}
