//! `cargo xtask setup`: installs the dependencies of all other commands.

use anyhow::Result;

use crate::workspace::Workspace;
use crate::{bpf_linker, conda, dist, fuzz, kubernetes, test, toolchain, tools, ui};

/// Runs `cargo xtask setup`, which installs up front the dependencies that the other commands would
/// install on demand.
pub fn run(workspace: &Workspace) -> Result<()> {
    tools::ensure(workspace, tools::NETWORK_TOOLS)?;
    tools::ensure(workspace, tools::BENCH_TOOLS)?;
    tools::ensure(workspace, tools::WIREGUARD_TOOLS)?;
    tools::ensure(workspace, fuzz::TOOLS)?;
    let rust = toolchain::ensure(workspace)?;
    bpf_linker::ensure(workspace, &rust)?;
    tools::ensure(workspace, dist::TOOLS)?;
    test::fetch_for_tests(workspace)?;
    test::build_default_kernels(workspace)?;
    if conda::is_available() {
        // Only `--long` tests need the upstream suite, so `fetch_for_tests` omits it.
        kubernetes::fetch(workspace, true)?;
    } else {
        ui::warn(format_args!(
            "the Kubernetes tests, most Ansible tests and the web UI's lint test will be skipped. \
             To include them, {}",
            conda::INSTALL_HINT
        ));
    }
    ui::step("setup is complete");
    Ok(())
}
