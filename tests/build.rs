//! Says what a build without the feature `kernel` leaves out.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // The demo, which is built without the default features, runs no tests.
    let has = |feature: &str| std::env::var_os(format!("CARGO_FEATURE_{feature}")).is_some();
    if has("DEFAULT") && !has("KERNEL") {
        println!(
            "cargo:warning=without the kernel tests: `cargo xtask test` runs them, with the programs, \
             the privileges and the kernels that they need"
        );
    }
}
