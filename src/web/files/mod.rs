//! The console's access to objects.

pub(super) mod archive;
pub(super) mod downloads;
pub(super) mod objects;
