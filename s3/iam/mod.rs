//! Identity and access management: who a caller is, and what policies and ACLs allow. Does no I/O.

pub mod access;
pub mod acl;
pub mod action;
mod condition;
pub mod context;
pub(crate) mod json;
pub mod pattern;
pub mod policy;
pub mod principal;

#[cfg(test)]
mod tests;
