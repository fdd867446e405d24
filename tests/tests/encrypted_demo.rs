//! What `cargo xtask demo` shows holds.

use anyhow::{Result, ensure};
use overlay_tests::demo;

#[test]
fn all_demo_checks_pass() -> Result<()> {
    ensure!(demo::run(false, false)?, "the demo says what does not hold");
    Ok(())
}
