//! Sets the linker options of the binaries.

use std::env;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    if env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        // An unoptimized agent has 280,000 relocations, and tests start it and the CLI thousands of
        // times. Release builds stay position-independent.
        println!("cargo:rustc-link-arg-bins=-no-pie");
    }
}
