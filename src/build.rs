//! Sets `cfg(unoptimised)`, so that an unoptimised server can warn that it is slow. `debug_assertions` cannot serve
//! that purpose, because the optimised build for the tests enables them too.

#![allow(clippy::print_stdout, reason = "cargo reads the standard output")]

fn main() {
    println!("cargo::rerun-if-changed=src/build.rs");
    println!("cargo::rustc-check-cfg=cfg(unoptimised)");
    if std::env::var("OPT_LEVEL").is_ok_and(|level| level == "0") {
        println!("cargo::rustc-cfg=unoptimised");
    }
}
