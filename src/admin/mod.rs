//! Administration: the operations that the CLI calls, the status report, and the HTTP admin port.

pub(crate) mod http;
pub(crate) mod status;
