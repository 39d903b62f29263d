//! The I/O of one client connection: buffered input and output, request bodies, replies, and
//! streamed objects.
//!
//! Handlers in `op` use these types; the loop that drives a connection is in `server`.

pub(crate) mod body;
pub(crate) mod early_reply;
pub(crate) mod object_stream;
pub(crate) mod reply;
pub(crate) mod wire;

pub(crate) use body::{Body, BodyEvent};
pub(crate) use early_reply::EarlyReply;
pub(crate) use object_stream::ObjectStream;
pub(crate) use reply::{Reply, ReplyBody};
