//! Messaging between the cores of a node ([`mesh`]) and between nodes ([`link`]).

pub mod link;
pub mod link_pool;
pub mod mesh;
pub mod peer_health;
pub mod wire;
