//! The I/O of one client connection: buffered input and output, request bodies, replies, and streamed objects.
//!
//! Handlers in `op` use these types; the loop that drives a connection is in `server`.

pub(crate) mod body;
pub(crate) mod deferral;
pub(crate) mod object_stream;
pub(crate) mod reply;
pub(crate) mod wire;

pub(crate) use body::{Body, BodyEvent};
pub(crate) use deferral::Deferral;
pub(crate) use object_stream::ObjectStream;
pub(crate) use reply::{Reply, ReplyBody};
