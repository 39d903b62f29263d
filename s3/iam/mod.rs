//! Authorisation: decides whether an authenticated caller may perform an action on a resource.

pub mod access;
