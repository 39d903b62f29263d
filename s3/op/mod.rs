//! The handlers of the S3 operations, sorted by resource. Each handler parses, validates, executes
//! and builds a reply.
//!
//! A handler is given an [`Exchange`]: a request that is authenticated and authorised, and whose
//! bucket and key are well-formed. [`crate::server`] sends the reply that it returns. The steps
//! that handlers share are in [`crate::pipeline`].

mod acl;
pub(crate) mod bucket;
mod iam;
mod list;
mod multipart;
mod not_implemented;
pub(crate) mod object;
mod query_api;
mod sts;

use crate::conn::Reply;
use crate::error::S3Result;
use crate::operation::{Operation, operations};
use crate::pipeline::Exchange;

/// Awaits a handler. The futures of the most frequent handlers are stored inline in the connection's future, which
/// avoids allocating and copying several KiB. The others are boxed, so that they do not enlarge every connection.
macro_rules! run {
    (GetObject, $handler:expr) => {
        $handler.await
    };
    (HeadObject, $handler:expr) => {
        $handler.await
    };
    (PutObject, $handler:expr) => {
        $handler.await
    };
    ($other:ident, $handler:expr) => {
        Box::pin($handler).await
    };
}

macro_rules! dispatch {
    ($($name:ident $target:ident $method:ident $selectors:tt $action:literal $class:ident $features:tt
       $handler:path;)+) => {
        /// Calls the operation's handler.
        pub(crate) async fn dispatch(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
            match ex.route.operation {
                $(Operation::$name => run!($name, $handler(ex)),)+
            }
        }
    };
}
operations!(dispatch);
