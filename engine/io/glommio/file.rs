//! Reads files on the threads of their drives.
//!
//! glommio's `DmaFile` is not used: it submits the operations of all drives from the core's thread
//! to shared rings, so a drive that hangs would stop the whole node.

use std::io;
use std::sync::Arc;

use super::executor;
use crate::buf::Buf;
use crate::io::Permit;
use crate::io::host::descriptor::Descriptor;
use crate::io::host::direct_file::{self, Backend, FileOperations, read_on_thread};

/// A file open for direct I/O. All cores may share it.
pub type File = direct_file::File<Glommio>;

/// Connects files to glommio's executor.
pub struct Glommio;

impl Backend for Glommio {
    fn with_operations<R>(body: impl FnOnce(&FileOperations) -> R) -> R {
        executor::with_file_operations(body)
    }

    async fn read(
        file: &Arc<Descriptor>,
        pos: u64,
        buf: Buf,
        slot: Permit,
    ) -> io::Result<(usize, Buf)> {
        read_on_thread::<Glommio>(file, pos, buf, slot).await
    }
}
