//! An object that only a scripted scene uses, so that the scene decides when and where it is written and read.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use engine::io::sleep;

use super::{NO_CONTENT, NO_KEY, OK, Outcome, Shared, Worker};
use crate::client::Request;

/// It lies in the bucket of the probes, whose own keys are numbers.
const PATH: &str = "/probes/sentinel";
const ATTEMPTS: usize = 40;

/// The client of that object.
pub struct Sentinel(pub Rc<Shared>);

impl Sentinel {
    /// Creates the object. Returns whether that was acknowledged.
    pub async fn put(&self, server: SocketAddr) -> bool {
        let request = Request {
            body: vec![1].into(),
            ..Request::new("PUT", PATH.to_owned())
        };
        Worker::plain(&self.0, server).call(&request, &[OK]).await.0 == Outcome::Done
    }

    /// Deletes the object. Returns the status of the response, if there was one.
    pub async fn delete(&self, server: SocketAddr) -> Option<u16> {
        let request = Request::new("DELETE", PATH.to_owned());
        let (_, response) = Worker::plain(&self.0, server)
            .call(&request, &[NO_CONTENT])
            .await;
        Some(response?.status)
    }

    /// Returns whether the object exists; `None` if the node does not tell after many attempts.
    pub async fn exists(&self, server: SocketAddr) -> Option<bool> {
        let request = Request::new("HEAD", PATH.to_owned());
        for _ in 0..ATTEMPTS {
            if let (Outcome::Done, Some(response)) = Worker::plain(&self.0, server)
                .call(&request, &[OK, NO_KEY])
                .await
            {
                return Some(response.status == 200);
            }
            sleep(Duration::from_millis(100)).await;
        }
        None
    }
}
