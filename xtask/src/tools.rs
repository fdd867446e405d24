//! Lists the external tools that xtask needs, and installs the Debian packages that provide them.
//!
//! Installation requires root on Debian. Otherwise, the error lists each missing tool and its
//! package.

use std::path::Path;

use anyhow::{Context as _, Result, bail};

use crate::workspace::Workspace;
use crate::{apt, command};

/// An external program or file that an xtask command needs.
#[derive(Debug, Clone, Copy)]
pub struct Tool {
    /// Program names or absolute paths. The tool counts as installed if any of them exists.
    pub probe: &'static [&'static str],
    /// Alternative Debian packages that provide the tool. The first one that apt can find is
    /// installed.
    pub packages: &'static [&'static str],
    /// The reason why the tool is needed, shown in the error message if it is missing.
    pub purpose: &'static str,
}

/// The locations of `virtiofsd`, which no distribution puts on `PATH`.
pub const VIRTIOFSD_PATHS: [&str; 3] = [
    "/usr/lib/qemu/virtiofsd",
    "/usr/libexec/virtiofsd",
    "/usr/lib/virtiofsd",
];

/// The tools needed to boot a guest in QEMU.
pub const QEMU_TOOLS: &[Tool] = &[
    Tool {
        probe: &["ip"],
        packages: &["iproute2"],
        purpose: "configures the guest's interfaces",
    },
    Tool {
        probe: &["dash"],
        packages: &["dash"],
        purpose: "runs the boot script of the test VM",
    },
    Tool {
        probe: &["qemu-system-x86_64"],
        packages: &["qemu-system-x86"],
        purpose: "runs the test VM",
    },
    Tool {
        probe: &VIRTIOFSD_PATHS,
        packages: &["virtiofsd", "qemu-system-common"],
        purpose: "shares this machine's files with the test VM",
    },
    Tool {
        probe: &["depmod"],
        packages: &["kmod"],
        purpose: "loads kernel modules in the test VM",
    },
    Tool {
        probe: &["mount"],
        packages: &["mount"],
        purpose: "mounts this machine's files in the test VM",
    },
    Tool {
        probe: &["setpriv"],
        packages: &["util-linux"],
        purpose: "stops the test VM when xtask exits",
    },
];

/// The tools needed to boot an arm64 guest that runs the container image.
pub const ARM64_GUEST_TOOLS: &[Tool] = &[
    Tool {
        probe: &["qemu-system-aarch64"],
        packages: &["qemu-system-arm"],
        purpose: "emulates the arm64 guest",
    },
    Tool {
        probe: &["cpio"],
        packages: &["cpio"],
        purpose: "packs the files of the arm64 guest",
    },
    Tool {
        probe: &["depmod"],
        packages: &["kmod"],
        purpose: "indexes the kernel modules of the arm64 guest",
    },
];

/// The tools needed to boot a guest in user-mode Linux.
pub const USER_MODE_TOOLS: &[Tool] = &[
    Tool {
        probe: &["ip"],
        packages: &["iproute2"],
        purpose: "configures the guest's interfaces",
    },
    Tool {
        probe: &["modprobe"],
        packages: &["kmod"],
        purpose: "loads the IPsec modules in the guest",
    },
    Tool {
        probe: &["xz"],
        packages: &["xz-utils"],
        purpose: "unpacks the user-mode kernels",
    },
    Tool {
        probe: &["perl"],
        packages: &["perl-base"],
        purpose: "initializes the guest's random number generator",
    },
    Tool {
        probe: &["taskset"],
        packages: &["util-linux"],
        purpose: "pins a guest to one CPU",
    },
    Tool {
        probe: &["unshare"],
        packages: &["util-linux"],
        purpose: "stops all of a guest's processes when the guest exits",
    },
    Tool {
        probe: &["mount"],
        packages: &["mount"],
        purpose: "mounts this machine's files in the guest",
    },
    Tool {
        probe: &["setpriv"],
        packages: &["util-linux"],
        purpose: "stops the guest when xtask exits",
    },
];

/// The tools needed to build a user-mode Linux kernel.
pub const KERNEL_BUILD_TOOLS: &[Tool] = &[
    Tool {
        probe: &["gcc"],
        packages: &["gcc"],
        purpose: "compiles the kernel",
    },
    Tool {
        probe: &["make"],
        packages: &["make"],
        purpose: "builds the kernel",
    },
    Tool {
        probe: &["patch"],
        packages: &["patch"],
        purpose: "patches the kernel source",
    },
    Tool {
        probe: &["flex"],
        packages: &["flex"],
        purpose: "builds the kernel's configuration parser",
    },
    Tool {
        probe: &["bison"],
        packages: &["bison"],
        purpose: "builds the kernel's configuration parser",
    },
    Tool {
        probe: &["bc"],
        packages: &["bc"],
        purpose: "computes constants during the kernel build",
    },
    Tool {
        probe: &["depmod"],
        packages: &["kmod"],
        purpose: "indexes the kernel's modules",
    },
    Tool {
        probe: &["pahole"],
        packages: &["dwarves"],
        purpose: "generates the kernel's BTF",
    },
    Tool {
        probe: &["/usr/include/libelf.h"],
        packages: &["libelf-dev"],
        purpose: "lets the kernel build read ELF files and BTF",
    },
    Tool {
        probe: &["xz"],
        packages: &["xz-utils"],
        purpose: "compresses the kernel",
    },
];

/// The tools that the kernel tests, the demo and the benchmarks run.
pub const NETWORK_TOOLS: &[Tool] = &[
    Tool {
        probe: &["mount", "umount"],
        packages: &["mount"],
        purpose: "mounts small file systems for tests",
    },
    Tool {
        probe: &["ip"],
        packages: &["iproute2"],
        purpose: "configures interfaces, network namespaces and XFRM",
    },
    Tool {
        probe: &["tc"],
        packages: &["iproute2"],
        purpose: "configures TC filters on test interfaces",
    },
    Tool {
        probe: &["bridge"],
        packages: &["iproute2"],
        purpose: "configures standard Linux VXLAN peers for tests",
    },
    Tool {
        probe: &["ss"],
        packages: &["iproute2"],
        purpose: "waits for listening sockets",
    },
    Tool {
        probe: &["nstat"],
        packages: &["iproute2"],
        purpose: "counts TCP retransmissions",
    },
    Tool {
        probe: &["script"],
        packages: &["bsdutils"],
        purpose: "provides a terminal for tests of `overlay top`",
    },
    Tool {
        probe: &["strip"],
        packages: &["binutils"],
        purpose: "shrinks the binary of the Docker plugin",
    },
    Tool {
        probe: &["nsenter"],
        packages: &["util-linux"],
        purpose: "runs programs in namespaces",
    },
    Tool {
        probe: &["unshare"],
        packages: &["util-linux"],
        purpose: "creates namespaces for the kernel tests",
    },
    Tool {
        probe: &["setpriv"],
        packages: &["util-linux"],
        purpose: "stops tests when xtask exits",
    },
    Tool {
        probe: &["sysctl"],
        packages: &["procps"],
        purpose: "reads kernel settings before and after a test",
    },
    Tool {
        probe: &["modprobe"],
        packages: &["kmod"],
        purpose: "loads the kernel modules that the data plane needs",
    },
    Tool {
        probe: &["rmmod"],
        packages: &["kmod"],
        purpose: "unloads kernel modules to test hosts that lack them",
    },
    Tool {
        probe: &["nft"],
        packages: &["nftables"],
        purpose: "configures firewall rules for tests",
    },
    Tool {
        probe: &[
            "ip6tables-legacy-restore",
            "iptables-nft-restore",
            "ip6tables-legacy",
            "iptables-legacy-restore",
            "iptables-nft-save",
            "iptables-legacy-save",
            "ip6tables-legacy-save",
            "iptables-nft",
            "iptables-legacy",
        ],
        packages: &["iptables"],
        purpose: "tests hosts whose firewall uses iptables",
    },
    // The package's service does not start, because the package installs no `keepalived.conf`.
    Tool {
        probe: &["keepalived"],
        packages: &["keepalived"],
        purpose: "moves floating addresses in tests",
    },
    Tool {
        probe: &["ipvsadm"],
        packages: &["ipvsadm"],
        purpose: "provides a baseline for the load balancing benchmarks",
    },
    Tool {
        probe: &["iptables-restore"],
        packages: &["iptables"],
        purpose: "provides a baseline for the load balancing benchmarks",
    },
    Tool {
        probe: &["ethtool"],
        packages: &["ethtool"],
        purpose: "configures offloads on test interfaces",
    },
    Tool {
        probe: &["tcpdump"],
        packages: &["tcpdump"],
        purpose: "captures underlay traffic",
    },
    Tool {
        probe: &["iperf3"],
        packages: &["iperf3"],
        purpose: "generates test traffic",
    },
    Tool {
        probe: &["ping"],
        packages: &["iputils-ping"],
        purpose: "generates test traffic",
    },
    Tool {
        probe: &["faketime"],
        packages: &["faketime"],
        purpose: "shifts or slows the clocks of a test cluster",
    },
    Tool {
        probe: &["networkctl"],
        packages: &["systemd"],
        purpose: "tests that systemd-networkd does not delete the agent's routes",
    },
    Tool {
        probe: &["bpftool"],
        packages: &["bpftool"],
        purpose: "inspects BPF programs and maps",
    },
];

/// The tools needed by the web UI tests.
pub const BROWSER_TOOLS: &[Tool] = &[
    Tool {
        probe: &["chromium", "chromium-browser"],
        packages: &["chromium"],
        purpose: "runs the web UI in tests",
    },
    Tool {
        probe: &["chromedriver"],
        packages: &["chromium-driver"],
        purpose: "controls the browser in web UI tests",
    },
];

/// The tools that check the Ansible role.
pub const ANSIBLE_TOOLS: &[Tool] = &[
    Tool {
        probe: &["ansible-playbook"],
        packages: &["ansible-core"],
        purpose: "checks the syntax of the example playbook",
    },
    Tool {
        probe: &["ansible-lint"],
        packages: &["ansible-lint"],
        purpose: "lints the Ansible role",
    },
    Tool {
        probe: &["python3"],
        packages: &["python3"],
        purpose: "runs the unit tests of the role's filters",
    },
    RPM_TOOLS[0],
];

/// The tools needed to build the RPM.
pub const RPM_TOOLS: &[Tool] = &[Tool {
    probe: &["rpmbuild"],
    packages: &["rpm"],
    purpose: "builds the RPM",
}];

/// The tools that the benchmark needs to set up its competitors, in addition to [`NETWORK_TOOLS`].
pub const BENCH_TOOLS: &[Tool] = &[
    Tool {
        probe: &["iptables"],
        packages: &["iptables"],
        purpose: "installs the rules of Docker's data path for benchmarks",
    },
    Tool {
        probe: &["wg"],
        packages: &["wireguard-tools"],
        purpose: "configures WireGuard keys and peers for benchmarks",
    },
];

/// The programs with which the agent's unit tests check the files in its package.
pub const SYNTAX_TOOLS: &[Tool] = &[
    Tool {
        probe: &["fish"],
        packages: &["fish"],
        purpose: "checks the completion script for fish",
    },
    Tool {
        probe: &["zsh"],
        packages: &["zsh"],
        purpose: "checks the completion script for zsh",
    },
    Tool {
        probe: &["systemd-analyze"],
        packages: &["systemd"],
        purpose: "checks the systemd units",
    },
];

/// The tools needed by the test that runs over each kind of underlay device.
pub const UNDERLAY_TOOLS: &[Tool] = &[Tool {
    probe: &["wg"],
    packages: &["wireguard-tools"],
    purpose: "configures the WireGuard underlay in tests",
}];

/// The tools needed by the test that migrates from a WireGuard mesh.
pub const WIREGUARD_TOOLS: &[Tool] = &[
    Tool {
        probe: &["wg-quick"],
        packages: &["wireguard-tools"],
        purpose: "sets up the WireGuard mesh in the migration test",
    },
    Tool {
        probe: &["wireguard-go"],
        packages: &["wireguard-go"],
        purpose: "provides WireGuard on test kernels that have no driver for it",
    },
];

/// Returns the subset of [`NETWORK_TOOLS`] that the demo and the basic tests need.
pub fn basic_tools() -> Vec<Tool> {
    network_tools_from(&[
        "ethtool",
        "iperf3",
        "iproute2",
        "iputils-ping",
        "kmod",
        "mount",
        "util-linux",
    ])
}

/// Returns the [`NETWORK_TOOLS`] that the given Debian packages provide.
pub fn network_tools_from(packages: &[&str]) -> Vec<Tool> {
    let tools = NETWORK_TOOLS.iter().copied();
    tools
        .filter(|it| packages.contains(&it.packages[0]))
        .collect()
}

impl Tool {
    pub fn is_installed(&self) -> bool {
        self.probe.iter().any(|probe| {
            if probe.starts_with('/') {
                Path::new(probe).exists()
            } else {
                command::find_program(probe).is_some()
            }
        })
    }
}

/// Installs any of `tools` that are missing. If that fails, the error lists the missing tools and
/// how to install them.
pub fn ensure(workspace: &Workspace, tools: &[Tool]) -> Result<()> {
    let missing = |tools: &[Tool]| -> Vec<Tool> {
        tools
            .iter()
            .copied()
            .filter(|t| !t.is_installed())
            .collect()
    };
    if missing(tools).is_empty() {
        return Ok(());
    }
    let _lock = workspace.lock()?;
    // Another xtask may have installed them while we waited for the lock.
    let to_install = missing(tools);
    if to_install.is_empty() {
        return Ok(());
    }
    let alternatives: Vec<&[&str]> = to_install.iter().map(|tool| tool.packages).collect();
    apt::install(&alternatives).with_context(|| {
        let list: Vec<String> = to_install
            .iter()
            .map(|tool| {
                format!(
                    "  {} — {} (Debian: {})",
                    tool.probe.join(" or "),
                    tool.purpose,
                    tool.packages.join(" or ")
                )
            })
            .collect();
        format!(
            "the following required tools are missing:\n{}\ncannot install them automatically",
            list.join("\n")
        )
    })?;
    if let Some(tool) = missing(&to_install).first() {
        bail!(
            "installed the package {}, but still cannot find {}",
            tool.packages.join(" or "),
            tool.probe.join(" or ")
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Names that need no entry in the tool lists:
    ///
    /// - Programs that every Debian system has. coreutils, util-linux, bash, dpkg, grep, tar and gzip
    ///   are essential packages.
    /// - Subcommands of `overlay`, which tests pass to methods that also match [`CALL_PATTERNS`].
    /// - The programs of systemd, which are used only if they are installed.
    const IGNORED_PROGRAMS: &[&str] = &[
        "cp",
        "apt-get",
        "bash",
        "cat",
        "chroot",
        "chmod",
        "dmesg",
        "find",
        "grep",
        "busctl",
        "systemctl",
        "systemd-run",
        "dpkg",
        "getent",
        "sh",
        "sleep",
        "tar",
        "timeout",
        "apply",
        "watch",
        "systemd-analyze",
        "journalctl",
    ];

    /// Source fragments that precede the name of an external program in the tests, the demo and the
    /// agent.
    const CALL_PATTERNS: &[&str] = &[
        "Command::new(",
        "run(",
        "run_args(",
        "run_checked(",
        "command(",
    ];

    /// Returns the program names in the source `text`: string literals that directly follow one of
    /// [`CALL_PATTERNS`].
    fn invoked_programs(text: &str) -> impl Iterator<Item = &str> {
        CALL_PATTERNS
            .iter()
            .flat_map(|call| text.split(call).skip(1))
            .filter_map(|rest| rest.trim_start().strip_prefix('"')?.split('"').next())
            .filter(|word| !word.is_empty() && !word.starts_with('-'))
            .filter(|word| word.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-'))
    }

    #[test]
    fn tool_lists_cover_every_invoked_program() {
        let root = crate::workspace::root_in_tests();
        let mut files = Vec::new();
        for directory in [
            "tests/benchmarks",
            "tests/orchestrators",
            "tests/src",
            "tests/testbed",
            "tests/tests",
            "overlay-agent",
        ] {
            files.extend(crate::workspace::source_files(&root.join(directory)));
        }
        // The CNI plugin runs only other plugins, and the sans-I/O crates run nothing.
        let plugin = root.join("overlay-agent/cni");
        files.retain(|file| !file.starts_with(&plugin) && !crate::workspace::is_sans_io(file));
        let mut seen = 0;
        for file in files {
            let text = fs::read_to_string(&file).expect("UTF-8");
            for program in invoked_programs(&text) {
                let lists = [
                    NETWORK_TOOLS,
                    BENCH_TOOLS,
                    BROWSER_TOOLS,
                    ARM64_GUEST_TOOLS,
                    ANSIBLE_TOOLS,
                ];
                let mut tools = lists.into_iter().flatten();
                let known = tools.any(|tool| tool.probe.contains(&program))
                    || IGNORED_PROGRAMS.contains(&program);
                assert!(
                    known,
                    "{} runs `{program}`, which is missing from the tool lists, such as NETWORK_TOOLS",
                    file.display()
                );
                seen += 1;
            }
        }
        assert!(seen > 40, "only {seen} calls found: check CALL_PATTERNS");
    }

    #[test]
    fn scan_for_invoked_programs_spans_lines_and_skips_paths() {
        let text = "run_checked(\n    \"ping\", \"-c 1\"); Command::new(\"/bin/x\"); x.run(name)";
        assert_eq!(invoked_programs(text).collect::<Vec<_>>(), ["ping"]);
    }
}
