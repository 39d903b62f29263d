//! Sets `cfg(unoptimised)`, so that a slow server can say why. `debug_assertions` cannot tell:
//! the optimised build of the tests has them too.

#![allow(clippy::print_stdout, reason = "cargo reads the standard output")]

fn main() {
    println!("cargo::rerun-if-changed=src/build.rs");
    println!("cargo::rustc-check-cfg=cfg(unoptimised)");
    if std::env::var("OPT_LEVEL").is_ok_and(|level| level == "0") {
        println!("cargo::rustc-cfg=unoptimised");
    }
}
