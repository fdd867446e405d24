//! Selects the kernels on which each test module runs. A test runs in a guest if it needs a feature
//! that the host kernel lacks.

use std::fmt;

use crate::vm::{Flavour, Kernel};
use crate::{ipsec, ui};

/// The kernel on which a test runs: the host's or a guest's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TestEnvironment {
    /// A guest that runs the given kernel version, in QEMU or as user-mode Linux.
    Guest(Flavour, Kernel),
    /// This machine's running kernel.
    Host,
}

impl fmt::Display for TestEnvironment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host => f.write_str("running kernel"),
            Self::Guest(Flavour::Debian, kernel) => write!(f, "QEMU, Linux {kernel}"),
            Self::Guest(Flavour::UserMode, kernel) => write!(f, "user-mode Linux {kernel}"),
        }
    }
}

/// The properties of this machine that determine which tests can run on it.
#[derive(Debug, Clone, Default)]
pub struct HostCapabilities {
    /// Whether xtask may load BPF programs into the running kernel.
    pub root: bool,
    /// Whether the running kernel supports the IPsec features that the data plane uses.
    pub ipsec: bool,
}

impl HostCapabilities {
    /// Probes the running kernel for IPsec support. Without `root`, IPsec is reported as
    /// unavailable.
    pub fn detect(root: bool) -> Self {
        let ipsec = root && ipsec::is_supported();
        if root && !ipsec {
            ui::note(
                "the running kernel does not support IPsec (ESP), so the encryption tests run in \
                 VMs",
            );
        }
        Self { root, ipsec }
    }
}

/// The options that control which kernels each test runs on.
#[derive(Debug, Clone, Copy)]
pub struct KernelMatrix<'a> {
    /// The selected guest kernels, oldest first.
    pub kernels: &'a [Kernel],
    /// Whether to run each test on every selected kernel that supports it.
    pub all_kernels: bool,
    /// Whether to run each test only once: on the host if possible, otherwise on the newest
    /// selected guest kernel.
    pub quick: bool,
    /// Whether to use Debian's kernels in QEMU even for tests that could run in user-mode Linux.
    pub qemu: bool,
}

impl KernelMatrix<'_> {
    /// Returns the kernel of the guests that run whole clusters. The newest user-mode kernel has
    /// the cheapest system calls.
    fn main_kernel(self) -> Option<Kernel> {
        match self.kernels == Kernel::ALL && !self.qemu {
            true => Some(Kernel::Newest),
            false => self.kernels.iter().max().copied(),
        }
    }
}

/// The tests that also run on a kernel that behaves differently, as `module::test`.
const EXTRA_RUNS: [(Kernel, &[&str]); 3] = [
    // The BPF programs use different helpers to process frames.
    (
        Kernel::V6_1,
        &[
            "encrypted_policies::policies_apply_to_decrypted_frames_across_a_key_rotation",
            "encrypted_frames::frames_of_any_ethertype_and_length_pass_over_ipv4_and_ipv6",
            // This kernel rejects a flowtable whose device is missing.
            "encrypted_flows::flowtable_is_kept_only_if_a_saved_ruleset_loads_at_boot",
            "encrypted_loopback::flowtable_on_lo_loses_no_packet_and_leaves_no_trace",
            "plain_nftables::tables_equal_those_of_nft_and_survive_save_and_restore",
            // Without TCX, `endpoint_tx` needs a qdisc at the position of the `bandwidth` plugin's.
            "plain_chained_cni::bandwidth_limits_all_traffic_of_an_endpoint",
        ],
    ),
    // Endpoints use veth devices.
    (
        Kernel::V6_12,
        &[
            "encrypted_gateways::host_and_owned_subnet_traffic_is_always_encrypted",
            "encrypted_services::service_traffic_is_always_encrypted",
            "encrypted_no_cleartext::deleting_policies_and_sas_leaks_nothing_and_is_repaired",
            "encrypted_no_repeated_nonce::no_nonce_repeats_under_gso_load_on_several_sa_lanes",
            "encrypted_no_repeated_nonce::no_nonce_repeats_with_packet_sockets_and_vnet_headers",
            // Kernels before 6.17 cannot enable IPv6 forwarding for a single device.
            "encrypted_host::ipv6_forwarding_keeps_router_advertisements_and_is_reverted_on_clear",
            // The newest kernel counts the segments itself.
            "encrypted_no_repeated_nonce::a_gso_packet_without_a_segment_count_is_dropped_before_ipsec",
        ],
    ),
    // Endpoints use netkit devices.
    (
        Kernel::Newest,
        &["plain_chained_cni::bandwidth_limits_all_traffic_of_an_endpoint"],
    ),
];

/// The tests that gain nothing from a guest after they have run on the host, as a module and the
/// starts of test names. They check the agent's own logic, or interfaces that all kernels share.
const HOST_ONLY: [(&str, &[&str]); 2] = [
    (
        "kernel_bpf_pins",
        &[
            "backend_flags_",
            "bpf_load_killed_",
            "bpf_pins_of_release_",
            "bpftool_",
            "invalid_entry_",
            "map_definition_",
            "map_size_",
            "pins_of_another_abi_",
            "policy_audit_",
            "policy_peers_",
            "policy_revision_",
            "second_loader_",
            "world_writable_",
            // These tests need TCX.
            "bpf_pin_directory_",
            "tc_programs_run_",
        ],
    ),
    (
        "kernel_netlink",
        &[
            "endpoint::ipv6_address_receives_",
            "endpoint::no_change_inside_",
            "resolver::",
            "resolver_with_embedded_dns::endpoints_resolve_",
            "resolver_with_embedded_dns::pending_",
        ],
    ),
];

/// The modules that need the newest kernel. Only on that kernel does the agent use netkit and a
/// flowtable on `ovl-in`, and only its system calls are fast enough for Kubernetes, Ansible and Docker Swarm.
pub const MODULES_FOR_NEWEST: [&str; 8] = [
    "vm_netkit",
    "counted_bridge",
    "counted_mesh",
    "encrypted_kubernetes",
    "encrypted_kubernetes_suite",
    "encrypted_ansible",
    "encrypted_docker_swarm",
    "encrypted_harm",
];

/// The modules that need the flowtable on `lo`, or the additions in the recipe of user-mode Linux 6.12.
const MODULES_FOR_6_12: [&str; 3] = [
    "encrypted_loopback",
    "vm_offload",
    "encrypted_underlay_drivers",
];

/// Returns the names of the tests of `module` that [`EXTRA_RUNS`] lists for `kernel`.
fn extra_runs(kernel: Kernel, module: &str) -> Vec<&'static str> {
    let tests = EXTRA_RUNS.iter().filter(|it| it.0 == kernel);
    tests
        .flat_map(|(_, tests)| tests.iter())
        .filter_map(|test| test.strip_prefix(module)?.strip_prefix("::"))
        .collect()
}

/// Returns the number of guest CPUs that the test module `name` needs.
pub fn guest_cpus(name: &str) -> u32 {
    if name == "vm_cpu_steering" { 4 } else { 1 }
}

/// Whether the test module `name` needs a guest whose clock is derived from the instruction count.
pub fn counts_instructions(name: &str) -> bool {
    name.starts_with("counted_")
}

/// Returns the environments in which the test module `name` runs. The list is empty if the module
/// needs root and xtask is unprivileged.
pub fn for_module(
    name: &str,
    host: &HostCapabilities,
    matrix: KernelMatrix<'_>,
) -> Vec<TestEnvironment> {
    let mut envs = unsorted_environments(name, host, matrix);
    envs.sort();
    envs.dedup();
    envs
}

fn unsorted_environments(
    name: &str,
    host: &HostCapabilities,
    matrix: KernelMatrix<'_>,
) -> Vec<TestEnvironment> {
    let KernelMatrix {
        kernels,
        all_kernels,
        quick,
        qemu,
    } = matrix;
    let prefix = name.split('_').next().unwrap_or_default();
    if !matches!(
        prefix,
        "counted" | "docker" | "kernel" | "plain" | "encrypted" | "vm"
    ) {
        return vec![TestEnvironment::Host];
    }
    if !host.root {
        return Vec::new();
    }
    let flavour = match prefix {
        "plain" | "encrypted" | "vm" if !qemu => Flavour::UserMode,
        _ => Flavour::Debian,
    };
    let (oldest, newest) = (kernels.iter().min().copied(), kernels.iter().max().copied());
    let guest = |flavour| move |kernel| TestEnvironment::Guest(flavour, kernel);
    match name {
        _ if MODULES_FOR_NEWEST.contains(&name) => {
            return vec![TestEnvironment::Guest(flavour, Kernel::Newest)];
        }
        // Docker's own overlay driver needs IPVS.
        "vm_docker_overlay" => {
            return vec![TestEnvironment::Guest(Flavour::UserMode, Kernel::Ipvs)];
        }
        "vm_no_btf" => return vec![TestEnvironment::Guest(Flavour::UserMode, Kernel::NoBtf)],
        // User-mode Linux has most options built in, so a test cannot take them away. The oldest
        // kernel needs every module that the newer ones need.
        "vm_kernel_options" => {
            let kernels = oldest.into_iter().chain(newest.filter(|_| all_kernels));
            return kernels.map(guest(Flavour::Debian)).collect();
        }
        // This module needs QEMU, because user-mode Linux has only one CPU and no NIC.
        "vm_cpu_steering" => return Vec::from_iter(newest.map(guest(Flavour::Debian))),
        _ => {}
    }
    let main = match flavour {
        Flavour::UserMode if !MODULES_FOR_6_12.contains(&name) => matrix.main_kernel(),
        _ => newest,
    };
    let runs_on_host = match prefix {
        "docker" | "kernel" | "plain" => true,
        "encrypted" => host.ipsec,
        // `vm_` tests would disrupt the host, for example by unloading kernel modules. `counted_`
        // tests need an instruction-counting clock.
        _ => false,
    };
    let mut envs = Vec::from_iter(runs_on_host.then_some(TestEnvironment::Host));
    if quick {
        // On a host without IPsec, many operations of the `kernel_` tests fail, so those tests also
        // run in a guest.
        if !runs_on_host || (prefix == "kernel" && !host.ipsec) {
            envs.extend(main.map(guest(flavour)));
        }
        return envs;
    }
    if all_kernels {
        let flavour = match name {
            "kernel_netlink" | "kernel_bpf_pins" => Flavour::UserMode,
            // This module tests loading Debian's own kernel modules.
            "vm_modules" => Flavour::Debian,
            _ => flavour,
        };
        envs.extend(kernels.iter().copied().map(guest(flavour)));
        if flavour == Flavour::UserMode {
            envs.extend(main.map(guest(flavour)));
        }
        return envs;
    }
    let cheapest = if qemu {
        Flavour::Debian
    } else {
        Flavour::UserMode
    };
    match name {
        // The verifier differs between kernel versions, so test all of them.
        "kernel_verified_insns" => {
            let kernels = kernels.iter().copied().chain(matrix.main_kernel());
            envs.extend(kernels.map(guest(cheapest)));
        }
        // The BPF programs adapt to the helpers that the kernel provides, so also test the oldest
        // kernel.
        "kernel_programs" => envs.extend(oldest.map(guest(cheapest))),
        // These tests need XFRM, which the host kernel may lack.
        "kernel_netlink" => envs.extend(newest.map(guest(Flavour::UserMode))),
        // Kernels without TCX attach BPF programs differently.
        "kernel_bpf_pins" => envs.extend(oldest.map(guest(Flavour::UserMode))),
        _ if !runs_on_host => envs.extend(main.map(guest(flavour))),
        // The host kernel has every feature that the remaining modules need.
        _ => {}
    }
    for kernel in kernels.iter().copied().chain(matrix.main_kernel()) {
        if !extra_runs(kernel, name).is_empty() {
            envs.push(TestEnvironment::Guest(flavour, kernel));
        }
    }
    envs
}

/// Whether `test` of the module `name` runs in `env`. On an additional kernel, a module runs only
/// its tests in [`EXTRA_RUNS`], and none in [`HOST_ONLY`].
pub fn should_run(name: &str, test: &str, env: TestEnvironment, matrix: KernelMatrix<'_>) -> bool {
    let TestEnvironment::Guest(_, kernel) = env else {
        return true;
    };
    let is_main = matrix.main_kernel() == Some(kernel) && !name.starts_with("plain_");
    if matrix.quick || matrix.all_kernels || is_main {
        return true;
    }
    let host_only = HOST_ONLY.iter().filter(|it| it.0 == name);
    if host_only
        .flat_map(|it| it.1)
        .any(|start| test.starts_with(&format!("{name}::{start}")))
    {
        return false;
    }
    let listed = extra_runs(kernel, name);
    listed.is_empty() || listed.iter().any(|only| test.ends_with(only))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::Flavour::{Debian, UserMode};
    use super::Kernel::{Newest, V6_1, V6_12};
    use super::TestEnvironment::{Guest, Host};
    use super::*;

    const NO_IPSEC: HostCapabilities = HostCapabilities {
        root: true,
        ipsec: false,
    };
    const IPSEC: HostCapabilities = HostCapabilities {
        root: true,
        ipsec: true,
    };
    const DEFAULT_MATRIX: KernelMatrix<'_> = KernelMatrix {
        kernels: &Kernel::ALL,
        all_kernels: false,
        quick: false,
        qemu: false,
    };
    const QUICK_MATRIX: KernelMatrix<'_> = KernelMatrix {
        quick: true,
        ..DEFAULT_MATRIX
    };

    #[test]
    fn only_kernel_dependent_modules_run_on_extra_kernels() {
        let (oldest, newest) = (Guest(UserMode, V6_1), Guest(UserMode, Newest));
        for (name, host, envs) in [
            ("plain_tcp", NO_IPSEC, &[Host][..]),
            ("docker_daemon", IPSEC, &[Host]),
            ("encrypted_drift", NO_IPSEC, &[newest]),
            ("encrypted_drift", IPSEC, &[Host]),
            ("encrypted_flows", IPSEC, &[Guest(UserMode, V6_1), Host]),
            ("plain_nftables", NO_IPSEC, &[oldest, Host]),
            ("encrypted_frames", NO_IPSEC, &[oldest, newest]),
            ("kernel_netlink", NO_IPSEC, &[Guest(UserMode, V6_12), Host]),
            ("vm_offload", IPSEC, &[Guest(UserMode, V6_12)]),
            ("kernel_bpf_pins", NO_IPSEC, &[oldest, Host]),
            ("kernel_programs", NO_IPSEC, &[oldest, Host]),
            (
                "kernel_verified_insns",
                NO_IPSEC,
                &[oldest, Guest(UserMode, V6_12), newest, Host],
            ),
        ] {
            assert_eq!(for_module(name, &host, DEFAULT_MATRIX), envs, "{name}");
        }
    }

    #[test]
    fn extra_kernels_run_only_listed_tests() {
        let (oldest, newest) = (Guest(UserMode, V6_1), Guest(UserMode, Newest));
        for (kernel, tests) in EXTRA_RUNS {
            let env = Guest(UserMode, kernel);
            for (module, test) in tests.iter().map(|it| it.split_once("::").unwrap()) {
                let source =
                    std::fs::read_to_string(format!("../tests/tests/{module}.rs")).unwrap();
                assert!(source.contains(&format!("fn {test}(")), "{test}");
                assert!(for_module(module, &NO_IPSEC, DEFAULT_MATRIX).contains(&env));
                assert!(should_run(module, test, env, DEFAULT_MATRIX));
                assert!(!should_run(module, "other", env, DEFAULT_MATRIX));
            }
        }
        assert!(should_run("plain_nftables", "other", Host, DEFAULT_MATRIX));
        assert!(should_run(
            "encrypted_frames",
            "other",
            newest,
            DEFAULT_MATRIX
        ));
        let oldest_alone = KernelMatrix {
            kernels: &[V6_1],
            ..DEFAULT_MATRIX
        };
        assert!(should_run(
            "encrypted_frames",
            "other",
            oldest,
            oldest_alone
        ));
    }

    #[test]
    fn host_only_tests_exist_and_run_in_no_guest() {
        for (module, starts) in HOST_ONLY {
            for start in starts {
                let function = start.rsplit("::").next().unwrap();
                crate::test::targets::testing::assert_exists(&format!("{module}::{function}"));
                let mut envs = for_module(module, &NO_IPSEC, DEFAULT_MATRIX);
                envs.retain(|env| {
                    should_run(module, &format!("{module}::{start}"), *env, DEFAULT_MATRIX)
                });
                assert_eq!(envs, [Host]);
            }
        }
    }

    #[test]
    fn all_kernels_flag_selects_every_capable_kernel() {
        let all = KernelMatrix {
            all_kernels: true,
            ..DEFAULT_MATRIX
        };
        assert_eq!(
            for_module("encrypted_host", &NO_IPSEC, all),
            [V6_1, V6_12, Newest].map(|kernel| Guest(UserMode, kernel))
        );
        assert_eq!(
            for_module("kernel_programs", &NO_IPSEC, all),
            [Guest(Debian, V6_1), Guest(Debian, V6_12), Host]
        );
    }

    #[test]
    fn vm_and_counted_tests_run_only_in_guests() {
        for matrix in [DEFAULT_MATRIX, QUICK_MATRIX] {
            assert_eq!(
                for_module("vm_modules", &IPSEC, matrix),
                [Guest(UserMode, Newest)]
            );
        }
        for matrix in [DEFAULT_MATRIX, QUICK_MATRIX] {
            let envs = for_module("counted_paths", &IPSEC, matrix);
            assert_eq!(envs, [Guest(Debian, V6_12)]);
        }
    }

    #[test]
    fn qemu_flag_replaces_user_mode_kernels() {
        let qemu = KernelMatrix {
            qemu: true,
            ..DEFAULT_MATRIX
        };
        assert_eq!(
            for_module("encrypted_frames", &NO_IPSEC, qemu),
            [Guest(Debian, V6_1), Guest(Debian, V6_12)]
        );
        assert_eq!(
            for_module("plain_nftables", &NO_IPSEC, qemu),
            [Guest(Debian, V6_1), Host]
        );
    }

    #[test]
    fn quick_flag_selects_one_capable_environment() {
        assert_eq!(for_module("kernel_programs", &IPSEC, QUICK_MATRIX), [Host]);
        assert_eq!(for_module("plain_frames", &NO_IPSEC, QUICK_MATRIX), [Host]);
        assert_eq!(
            for_module("encrypted_tcp", &NO_IPSEC, QUICK_MATRIX),
            [Guest(UserMode, Newest)]
        );
        assert_eq!(for_module("encrypted_tcp", &IPSEC, QUICK_MATRIX), [Host]);
    }

    /// Returns the label that `docs/development/promises.md` uses for an environment.
    fn doc_label(env: TestEnvironment) -> String {
        match env {
            Host => "here".to_owned(),
            Guest(UserMode, kernel) => format!("u{kernel}"),
            Guest(Debian, kernel) => format!("d{kernel}"),
        }
    }

    #[test]
    fn documented_guarantees_list_the_kernels_that_each_test_runs_on() {
        let promises = crate::workspace::read_doc("development/promises.md");
        let rows = promises
            .lines()
            .skip_while(|line| !line.starts_with("| promise |"));
        let rows = rows.skip(2).take_while(|line| line.starts_with('|'));
        let mut checked = 0;
        for row in rows {
            let cells: Vec<&str> = row.split(" | ").collect();
            let [_promise, shown_by, on] = cells.as_slice() else {
                panic!("{row}")
            };
            let words = shown_by.split(|c: char| !c.is_alphanumeric() && c != '_');
            let tests = words.filter(|word| word.contains('_') && !word.ends_with('_'));
            let envs: BTreeSet<TestEnvironment> = tests
                .flat_map(|test| for_module(test, &NO_IPSEC, DEFAULT_MATRIX))
                .collect();
            let envs: BTreeSet<String> = envs.into_iter().map(doc_label).collect();
            let documented = on.trim_end_matches(" |").split(", ");
            let documented: BTreeSet<String> = documented.map(str::to_owned).collect();
            if !envs.is_empty() {
                assert_eq!(envs, documented, "{row}");
                checked += 1;
            }
        }
        assert!(checked > 12, "only {checked} rows name a test");
    }

    #[test]
    fn privileged_tests_have_no_environment_without_root() {
        let unprivileged = HostCapabilities::default();
        assert_eq!(
            for_module("agent_memory", &unprivileged, DEFAULT_MATRIX),
            [Host]
        );
        for name in ["kernel_programs", "encrypted_tcp", "counted_paths"] {
            assert_eq!(for_module(name, &unprivileged, DEFAULT_MATRIX), []);
        }
    }
}
