//! Warns that the kernel tests are left out when the crate is built without the `kernel` feature.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // Do not warn for the demo, which is built without the default features and runs no tests.
    let has = |feature: &str| std::env::var_os(format!("CARGO_FEATURE_{feature}")).is_some();
    if has("DEFAULT") && !has("KERNEL") {
        println!(
            "cargo:warning=the kernel tests are not included in this build: run `cargo xtask test`, \
             which sets up the tools, privileges and kernels that they need"
        );
    }
}
