//! The SIMD kernels of MD5 and SHA-256. Other crates use them through `engine::hash`.
//!
//! The kernels are a separate crate so that every build profile can optimise them. Without optimisation, each vector
//! instruction is a function call.

#![cfg_attr(
    not(target_arch = "x86_64"),
    allow(unused, reason = "only x86-64 has vector kernels")
)]
#![cfg_attr(sim, allow(unused, reason = "the simulator runs no kernels"))]

mod blocks;
mod lanes;
mod md5;
mod sha256;
#[cfg(target_arch = "x86_64")]
mod sha_ni;
pub mod stitch;
pub mod stream;

pub use self::md5::Md5;
pub use self::sha256::Sha256;
