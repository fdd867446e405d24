//! The basic tests, which `cargo xtask test` runs without options. They need no compiled kernel, no
//! earlier release and no container runtime.

use anyhow::Result;

use super::environments::TestEnvironment;
use super::targets::{BENCHMARKS_CRATE, ORCHESTRATORS_CRATE, TESTS_CRATE, TestTarget};
use crate::workspace::Workspace;
use crate::{ipsec, preflight, ui};

/// The end of a basic run's summary.
pub const OMISSIONS: &str = "left out: Docker, Podman, Kubernetes, Ansible, packages, upgrades, \
    other kernels, and most cluster tests and simulations. `cargo xtask test --full` runs them";

/// The end-to-end tests, as starts of their names.
const END_TO_END: [&str; 3] = [
    "encrypted_demo::",
    "kernel_programs::",
    "plain_cluster::one_cluster::",
];

const SIMULATION_BINARY: &str = "overlay-simulation clusters";
const SIMULATIONS: [&str; 3] = [
    "evicted_node_is_cut_off_immediately_and_never_gets_next_epoch",
    "rebooted_host_reconnects_to_peers",
    "rotation_starts_when_interval_elapses",
];

/// The unit tests that need the tools, the kernels or the optimized build of the full run.
const OMITTED_UNIT_TESTS: [&str; 7] = [
    "checked_in_bpf_object_is_reproducible",
    "completion_scripts_list_commands_and_parse",
    "prebuilt_kernel_must_be_complete_and_match_recipe",
    "sync_message_that_repeats_a_record_owner_is_processed_quickly",
    "routes_are_restored_before_the_network_comes_up",
    "unit_passes_systemd_verify_and_security_checks",
    "user_mode_guest_accepts_commands_after_a_long_one",
];

pub fn includes_target(target: &TestTarget) -> bool {
    match target.package.as_str() {
        TESTS_CRATE => target.unit || end_to_end_prefix(&target.name).is_some(),
        BENCHMARKS_CRATE | ORCHESTRATORS_CRATE => false,
        _ => true,
    }
}

/// `binary` is the name of a test binary or module whose target is included.
pub fn includes_test(binary: &str, test: &str) -> bool {
    let function = test.rsplit("::").next().unwrap_or(test);
    match end_to_end_prefix(binary) {
        Some(prefix) => test.starts_with(prefix),
        None if binary == SIMULATION_BINARY => SIMULATIONS.contains(&function),
        None => !OMITTED_UNIT_TESTS.contains(&function),
    }
}

fn end_to_end_prefix(module: &str) -> Option<&'static str> {
    (END_TO_END.into_iter()).find(|it| it.split("::").next() == Some(module))
}

/// The kernels of a basic run. Tests without a kernel are skipped.
#[derive(Debug, Clone, Default)]
pub struct BasicKernels {
    pub plain: Option<TestEnvironment>,
    pub encrypted: Option<TestEnvironment>,
    /// Why no guest is available, if one is needed.
    pub guest_error: Option<String>,
}

impl BasicKernels {
    /// Installs the tools, and finds a guest unless the running kernel is enough.
    pub fn detect(workspace: &Workspace) -> Result<Self> {
        let host = preflight::check_running_kernel()
            .ok()
            .map(|()| TestEnvironment::Host);
        let install = || preflight::ensure_tools(workspace, host.is_none());
        if host.is_some() {
            install()?;
            if ipsec::is_supported() {
                return Ok(Self {
                    plain: host,
                    encrypted: host,
                    guest_error: None,
                });
            }
        }
        ui::note("some tests cannot use the running kernel, so they need a guest");
        let found = install().and_then(|()| preflight::find_guest(workspace, None, false));
        let guest_error = found.as_ref().err().map(|error| format!("{error:#}"));
        if let Some(error) = &guest_error {
            ui::warn(format_args!("those tests will be skipped: {error}"));
        }
        let guest = found
            .ok()
            .map(|it| TestEnvironment::Guest(it.flavour, it.kernel));
        Ok(Self {
            plain: host.or(guest),
            encrypted: guest,
            guest_error,
        })
    }

    pub fn for_module(&self, name: &str) -> Option<TestEnvironment> {
        match end_to_end_prefix(name) {
            None => Some(TestEnvironment::Host),
            Some(_) if name.starts_with("encrypted_") => self.encrypted,
            Some(_) => self.plain,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::targets::{self, testing::workspace_targets};
    use super::*;

    #[test]
    fn every_listed_test_exists() {
        let names = END_TO_END
            .iter()
            .chain(&SIMULATIONS)
            .chain(&OMITTED_UNIT_TESTS);
        let names = Vec::from_iter(names.map(ToString::to_string));
        let selection = targets::select(&workspace_targets(), &names).unwrap();
        assert!(selection.keys().all(includes_target), "{selection:?}");
    }

    #[test]
    fn only_the_tests_without_a_kernel_are_skipped() {
        let runs = |plain| {
            let kernels = BasicKernels {
                plain,
                ..BasicKernels::default()
            };
            [
                "xtask (units)",
                "kernel_programs",
                "plain_cluster",
                "encrypted_demo",
            ]
            .map(|it| kernels.for_module(it).is_some())
        };
        assert_eq!(runs(None), [true, false, false, false]);
        assert_eq!(runs(Some(TestEnvironment::Host)), [true, true, true, false]);
    }
}
