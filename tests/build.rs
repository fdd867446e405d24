//! Warns that the kernel tests are left out when the crate is built without the `kernel` feature.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_FEATURE_KERNEL").is_none() {
        println!(
            "cargo:warning=the kernel tests are not included in this build: run `cargo xtask test`, \
             which sets up the tools, privileges and kernels that they need"
        );
    }
}
