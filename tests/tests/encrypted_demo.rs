//! Runs the checks of `cargo xtask demo` as a test.

use anyhow::{Result, ensure};
use overlay_tests::demo;

#[test]
fn all_demo_checks_pass() -> Result<()> {
    ensure!(
        demo::run(false, false)?,
        "a demo check failed; see its output"
    );
    Ok(())
}
