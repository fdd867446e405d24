//! Runs the checks of `cargo xtask demo --host` as a test.

use anyhow::{Result, ensure};
use overlay_tests::demo;

/// On a kernel without IPsec, the demo must show that the encrypted network stays closed.
#[test]
fn demo_passes_on_the_running_kernel() -> Result<()> {
    ensure!(
        demo::run(false, true)?,
        "a demo check failed; see its output"
    );
    Ok(())
}
