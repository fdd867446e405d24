//! Runs the checks of `cargo xtask demo` as a test.

use anyhow::Result;
use overlay_tests::{demo, ensure_invariant};

#[test]
fn all_demo_checks_pass() -> Result<()> {
    ensure_invariant!(
        demo::run(false, false)?,
        "a demo check failed; see its output"
    );
    Ok(())
}
