//! The operations that list buckets, objects, versions, uploads and parts.

pub(super) mod buckets;
mod metadata;
pub(super) mod objects;
mod params;
pub(super) mod uploads;
pub(super) mod versions;
