//! Converts the host's [`Findings`] into verdicts and remedies, without accessing the system.

use overlay_ebpf::packet::mtu::{Encapsulation, Family, MIN_INNER_MTU_IPV6, inner_mtu};
use overlay_firewall::FlowTableError;

use super::{
    Check, Findings, Jit, Verdict,
    check::{failed_check, passed_check, problem_check, warning_check},
    kernel::{BTF_REMEDY, OPTION_CHECK, check_kernel, check_options},
    modules::{check_esp_offload, check_ipsec, check_modules},
    tuning::advise,
};

const NO_LOOPBACK_FLOW_TABLE: &str =
    "small encrypted packets are slower: the agent cannot put its flowtable on lo";

/// Evaluates all checks, in the order in which their problems would affect loading a data plane.
pub fn evaluate(findings: &Findings) -> Vec<Check> {
    let mut checks = vec![
        check_capabilities(findings),
        check_kernel(findings),
        // This check always passes. It remains because external tools may expect it in the output.
        passed_check("programs", "the BPF programs are embedded in this binary"),
        check_bpf(findings),
        check_tcx(findings),
        check_program_order(findings),
    ];
    checks.extend(check_options(findings));
    checks.extend(check_modules(findings));
    checks.push(check_ipsec(findings));
    checks.extend(findings.esp_offload.map(check_esp_offload));
    checks.push(check_aes_gcm(findings));
    checks.push(check_xfrm_conflicts(findings));
    checks.push(check_disable_xfrm(findings));
    checks.push(check_rp_filter(findings));
    checks.push(check_firewall(findings));
    checks.push(check_flow_table(findings));
    checks.push(check_forward_chains(findings));
    checks.push(check_vxlan_port(findings));
    checks.push(check_key_ledger(findings));
    let cpu_balance = check_cpu_balance(findings);
    // The remedy for an overloaded CPU already contains the advice.
    let shows_tuning = findings.has_encrypted_network && cpu_balance.remedy.is_none();
    checks.push(cpu_balance);
    if shows_tuning {
        let advice = tuning_advice(findings).into_iter();
        checks.extend(advice.map(|advice| passed_check("tuning", advice)));
    }
    checks.push(check_ipv6(findings));
    checks.extend(check_devices(findings));
    if findings.capabilities == 0 {
        checks.retain(|check| !PRIVILEGED_CHECKS.contains(&check.check));
    } else if !missing_capabilities(findings.capabilities).is_empty() {
        for check in &mut checks {
            if PRIVILEGED_CHECKS.contains(&check.check) {
                *check = warning_check(
                    check.check,
                    "not checked: this check requires the missing capabilities",
                    "run `overlay doctor` as root",
                );
            }
        }
    }
    checks
}

/// The names of the checks that need privileges. Without privileges, these checks would report an
/// inaccessible feature as missing.
const PRIVILEGED_CHECKS: [&str; 9] = [
    "TCX",
    "program order",
    OPTION_CHECK,
    "IPsec",
    "XFRM",
    "nft",
    "flowtable",
    "FORWARD",
    "processors",
];

pub(super) fn missing_capabilities(capabilities: u64) -> Vec<&'static str> {
    // Capability numbers from include/uapi/linux/capability.h.
    [
        (12, "CAP_NET_ADMIN"),
        (21, "CAP_SYS_ADMIN"),
        (39, "CAP_BPF"),
    ]
    .into_iter()
    .filter(|(bit, _)| capabilities >> bit & 1 == 0)
    .map(|(_, name)| name)
    .collect()
}

fn check_capabilities(findings: &Findings) -> Check {
    let missing = missing_capabilities(findings.capabilities);
    if missing.is_empty() {
        passed_check(
            "privileges",
            "this process has CAP_NET_ADMIN, CAP_SYS_ADMIN and CAP_BPF",
        )
    } else if findings.capabilities == 0 {
        // Only warn: an unprivileged user ran the command, and the agent has its own capabilities.
        warning_check(
            "privileges",
            format!(
                "this process has no capabilities, so these checks were skipped: {}",
                PRIVILEGED_CHECKS.join(", ")
            ),
            "run `overlay doctor` as root",
        )
    } else {
        failed_check(
            "privileges",
            format!("this process lacks {}", missing.join(", ")),
            "run as root, or grant these capabilities to the process",
        )
    }
}

fn check_bpf(findings: &Findings) -> Check {
    if !findings.btf {
        return warning_check(
            "BPF",
            "the kernel has no BTF (/sys/kernel/btf/vmlinux), which the BPF programs need before Linux 6.8",
            BTF_REMEDY,
        );
    }
    if !findings.bpffs {
        return warning_check(
            "BPF",
            "no BPF file system is mounted",
            "run `mount -t bpf bpf /sys/fs/bpf`; loading the data plane also mounts it if \
             possible",
        );
    }
    match findings.jit {
        Jit::On => passed_check(
            "BPF",
            "the BPF file system and the JIT compiler are available",
        ),
        Jit::Off => warning_check(
            "BPF",
            "the JIT compiler is disabled, so BPF programs are interpreted",
            "run `sysctl -w net.core.bpf_jit_enable=1`",
        ),
        Jit::Missing => warning_check(
            "BPF",
            "the JIT compiler is missing or disabled, so BPF programs are interpreted",
            "run `sysctl -w net.core.bpf_jit_enable=1` on the host; if that sysctl does not \
             exist, use a kernel with CONFIG_BPF_JIT",
        ),
        Jit::Unknown => warning_check(
            "BPF",
            "cannot load a test BPF program to check the JIT compiler",
            "run `overlay doctor` as root",
        ),
    }
}

fn check_tcx(findings: &Findings) -> Check {
    if findings.tcx {
        passed_check(
            "TCX",
            "available: BPF programs are attached as pinned links",
        )
    } else {
        warning_check(
            "TCX",
            "not available (added in Linux 6.6): BPF programs are attached with clsact instead",
            "use Linux 6.6 or later, where `tc` commands cannot remove the BPF programs",
        )
    }
}

fn check_program_order(findings: &Findings) -> Check {
    if findings.preceding_programs.is_empty() {
        return passed_check(
            "program order",
            "no other software's BPF program runs before the overlay's programs",
        );
    }
    warning_check(
        "program order",
        findings.preceding_programs.join("; "),
        "the overlay's BPF programs run only if these programs return TC_ACT_UNSPEC: make sure \
         that they do, or attach them after the overlay's programs (identify them with `bpftool \
         net show` and `bpftool prog show id`)",
    )
}

fn check_aes_gcm(findings: &Findings) -> Check {
    // Software implementations are recognizable by their driver names. Any other driver is assumed
    // to be hardware-accelerated. ARM CPUs without AES instructions use the last two.
    const SOFTWARE_DRIVERS: [&str; 4] = ["generic", "(ctr(aes-lib", "aes-neon", "aes-arm64"];
    match &findings.aes_gcm {
        None if findings.ipsec_error.is_some() || findings.ipsec_skipped => {
            passed_check("AES-GCM", "not checked, because IPsec is not in use")
        }
        None => warning_check(
            "AES-GCM",
            "/proc/crypto does not list rfc4106(gcm(aes)) yet",
            "no action is needed: the kernel loads the cipher when the first SA is installed",
        ),
        Some(driver) if SOFTWARE_DRIVERS.iter().any(|name| driver.contains(name)) => warning_check(
            "AES-GCM",
            format!("not hardware-accelerated ({driver})"),
            "load the crypto module for this CPU (such as aesni_intel or ghash_ce), or use a CPU \
                 with AES instructions",
        ),
        Some(driver) => passed_check("AES-GCM", format!("hardware-accelerated ({driver})")),
    }
}

fn check_xfrm_conflicts(findings: &Findings) -> Check {
    if findings.xfrm_conflicts.is_empty() {
        return passed_check(
            "XFRM",
            "no XFRM policy or SA of other software affects overlay traffic",
        );
    }
    let leaks_cleartext = findings
        .xfrm_conflicts
        .iter()
        .any(|(leaks_cleartext, _)| *leaks_cleartext);
    let list: Vec<&str> = findings
        .xfrm_conflicts
        .iter()
        .map(|(_, description)| description.as_str())
        .collect();
    problem_check(
        if leaks_cleartext {
            Verdict::Fail
        } else {
            Verdict::Warn
        },
        "XFRM",
        list.join("; "),
        "remove these policies and SAs, or change their selectors to exclude the nodes' underlay \
         (VTEP) addresses",
    )
}

fn check_disable_xfrm(findings: &Findings) -> Check {
    if findings.disable_xfrm.is_empty() {
        passed_check("disable_xfrm", "not set on any device")
    } else {
        let devices = findings.disable_xfrm.join(", ");
        failed_check(
            "disable_xfrm",
            format!(
                "set on {devices}: packets sent through these devices bypass all IPsec policies"
            ),
            "run `sysctl -w net.ipv4.conf.all.disable_xfrm=0`, and set disable_xfrm to 0 for \
             each of these devices",
        )
    }
}

fn check_rp_filter(findings: &Findings) -> Check {
    let value = findings.rp_filter_all;
    passed_check(
        "rp_filter",
        format!("net.ipv4.conf.all.rp_filter = {value}"),
    )
}

fn check_firewall(findings: &Findings) -> Check {
    match &findings.firewall_error {
        _ if !findings.nft => failed_check(
            "nft",
            "the kernel's nftables is not available, so encrypted networks stay closed (their \
             traffic is dropped)",
            "run as root, on a kernel with the module nf_tables",
        ),
        Some(error) => failed_check(
            "nft",
            format!("the overlay's firewall rules are not installed correctly: {error}"),
            "the agent restores the rules within a second; if the problem persists, check the \
             agent's log to find out what is changing them",
        ),
        None => passed_check("nft", "the kernel has nftables"),
    }
}

fn check_flow_table(findings: &Findings) -> Check {
    match &findings.flow_table_error {
        _ if !findings.nft => warning_check(
            "flowtable",
            "not checked: the kernel's nftables is not available",
            "run as root, on a kernel with the module nf_tables",
        ),
        Some(FlowTableError::NeedsDevice) if !findings.is_loopback_usable => warning_check(
            "flowtable",
            format!("{NO_LOOPBACK_FLOW_TABLE}, because lo is down or has been renamed"),
            "name the loopback interface lo, and run `ip link set lo up`",
        ),
        Some(FlowTableError::NeedsDevice) if !findings.owned_tables.is_empty() => warning_check(
            "flowtable",
            format!("{NO_LOOPBACK_FLOW_TABLE}, because it cannot change a firewall table"),
            "see the check FORWARD",
        ),
        // Most distributions have such a kernel, so this is no reason for a warning.
        Some(reason @ FlowTableError::NeedsDevice) => passed_check(
            "flowtable",
            format!(
                "the agent puts its flowtable on lo, as the setting `loopback_flowtable` allows: \
                 {reason}"
            ),
        ),
        Some(error) => warning_check(
            "flowtable",
            format!(
                "the kernel cannot use a flowtable for encrypted traffic, so small packets take \
                 about 25% longer to process: {error}"
            ),
            "use a kernel with nftables flowtables (CONFIG_NF_FLOW_TABLE_INET, CONFIG_NFT_FLOW_OFFLOAD, CONFIG_NFT_NAT)",
        ),
        None if findings.flow_table_skipped => passed_check(
            "flowtable",
            "not checked: the check would load kernel modules that only open encrypted networks \
             need",
        ),
        None => passed_check(
            "flowtable",
            "the kernel can use a flowtable to speed up encrypted traffic",
        ),
    }
}

fn check_forward_chains(findings: &Findings) -> Check {
    if !findings.owned_tables.is_empty() {
        let (tables, remedies): (Vec<_>, Vec<_>) = findings.owned_tables.iter().cloned().unzip();
        return warning_check("FORWARD", tables.join("; "), remedies.join("; "));
    }
    if findings.foreign_chains.is_empty() {
        passed_check(
            "FORWARD",
            "no other software's firewall chain filters forwarded packets or ESP",
        )
    } else {
        passed_check(
            "FORWARD",
            format!(
                "other software filters forwarded packets or ESP ({}): a rule at the top of each \
                 chain accepts tunnel traffic, and the chain's drop rules apply to egress traffic",
                findings.foreign_chains.join(", ")
            ),
        )
    }
}

fn check_vxlan_port(findings: &Findings) -> Check {
    let port = findings.port;
    let users = match findings.other_port_users.is_empty() {
        true => format!("no other software uses UDP port {port}"),
        false => format!(
            "UDP port {port} is shared with {}: this works unless two networks use the same VNI",
            findings.other_port_users.join(", ")
        ),
    };
    let rules = match findings.port_drops.is_empty() {
        true => "the host's firewall rules".to_owned(),
        false => format!(
            "the nftables rules that drop them ({})",
            findings.port_drops.join(", ")
        ),
    };
    passed_check(
        "port",
        format!("{users}; the overlay's packets on this port bypass {rules}"),
    )
}

fn check_key_ledger(findings: &Findings) -> Check {
    match &findings.volatile_state_dir {
        None => passed_check("ledger", "the ledger of used keys survives a reboot"),
        Some(directory) => warning_check(
            "ledger",
            format!(
                "{directory} is on an in-memory file system, so a reboot erases the ledger of \
                 used keys; a key could then be used again with repeated nonces"
            ),
            "move the state directory to a disk (`--state-dir`), or generate new keys for every \
             pair of nodes before you first apply the data plane after a reboot",
        ),
    }
}

/// Minimum number of decrypted bytes (10 GiB) before an uneven distribution across CPUs causes a
/// warning.
const MIN_CPU_CHECK_BYTES: u64 = 10 << 30;

fn check_cpu_balance(findings: &Findings) -> Check {
    const CHECK: &str = "processors";
    let total: u64 = findings.decrypted_bytes.iter().sum();
    let shares = findings.decrypted_bytes.iter().enumerate();
    let busiest = shares.max_by_key(|(_, bytes)| **bytes);
    let Some((cpu, busiest_bytes)) = busiest.filter(|_| total > 0) else {
        return passed_check(CHECK, "no ESP traffic has been received yet");
    };
    let percent = 100.0 * *busiest_bytes as f64 / total as f64;
    let detail = format!(
        "the busiest CPU (CPU {cpu}) has decrypted {percent:.0}% of the received ESP traffic"
    );
    if findings.decrypted_bytes.len() == 1 || total < MIN_CPU_CHECK_BYTES || percent < 70.0 {
        return passed_check(CHECK, detail);
    }
    let mut remedy = tuning_advice(findings);
    remedy.push("One connection always uses one CPU: see docs/tuning.md".to_owned());
    warning_check(CHECK, detail, remedy.join(". "))
}

/// Returns one sentence for each NIC whose throughput a setting can raise.
fn tuning_advice(findings: &Findings) -> Vec<String> {
    let sentences = findings.devices.iter().filter_map(|(name, device)| {
        let advice = advise(name, device.nic.as_ref()?, findings.tuning);
        let options = advice.join("; or ");
        (!advice.is_empty()).then(|| format!("{name}: if you need more throughput, {options}"))
    });
    sentences.collect()
}

fn check_ipv6(findings: &Findings) -> Check {
    if !findings.ipv6 {
        return warning_check(
            "IPv6",
            "IPv6 is disabled in the kernel, so nodes cannot use IPv6 underlay (VTEP) addresses",
            "if you need an IPv6 underlay, boot without ipv6.disable=1",
        );
    }
    if findings.force_forwarding || findings.ipv6_forwarding {
        passed_check(
            "IPv6",
            "the kernel can forward overlay packets to IPsec over IPv6",
        )
    } else {
        passed_check(
            "IPv6",
            "an encrypted network on an IPv6 underlay will set net.ipv6.conf.all.forwarding = 1 \
             and keep router advertisements working, until the data plane is removed. The host \
             then also forwards IPv6 between its other devices: filter that traffic, or use \
             Linux 6.17 or later",
        )
    }
}

fn check_devices(findings: &Findings) -> Vec<Check> {
    let mut checks = Vec::new();
    let carrier = Encapsulation::new(true, findings.esp_in_udp_port);
    for (name, device) in &findings.devices {
        let inner = inner_mtu(device.mtu, Family::V6, carrier);
        checks.push(match inner {
            Some(mtu) if mtu >= MIN_INNER_MTU_IPV6 => passed_check(
                "MTU",
                format!(
                    "{name}: MTU {} gives encrypted networks an MTU of {} over IPv4 and {mtu} \
                     over IPv6",
                    device.mtu,
                    inner_mtu(device.mtu, Family::V4, carrier).unwrap_or(0)
                ),
            ),
            _ => warning_check(
                "MTU",
                format!(
                    "{name}: MTU {} gives encrypted networks an MTU below {MIN_INNER_MTU_IPV6}, the \
                     minimum for IPv6",
                    device.mtu
                ),
                "increase the MTU of this device if it carries underlay traffic",
            ),
        });
        let mut off: Vec<&str> = device
            .offloads
            .iter()
            .filter(|(_, on)| !**on)
            .map(|(name, _)| name.as_str())
            .collect();
        if device.gro == Some(false) {
            off.push("generic-receive-offload");
        }
        if !device.hardware {
            continue;
        }
        checks.push(if device.offloads.is_empty() {
            warning_check(
                "offloads",
                format!("{name}: not checked: the kernel did not report the device's offloads"),
                format!("check them with `ethtool -k {name}`"),
            )
        } else if off.is_empty() {
            passed_check("offloads", format!("{name}: GRO, GSO and TSO are enabled"))
        } else {
            warning_check(
                "offloads",
                format!("{name}: {} disabled", off.join(", ")),
                format!(
                    "run `ethtool -K {name} gro on gso on tso on` if the NIC supports these \
                     offloads"
                ),
            )
        });
    }
    checks
}

#[cfg(test)]
mod tests {
    use overlay_dataplane::esp_offload::EspOffload;
    use overlay_kernel::modules::{MODULES, ModulePresence, ModuleStatus};

    use super::*;
    use crate::{DoctorDevice, tuning::Nic};

    fn healthy_findings() -> Findings {
        Findings {
            capabilities: u64::MAX,
            kernel_release: "6.12.30-amd64".into(),
            btf: true,
            bpffs: true,
            jit: Jit::On,
            tcx: true,
            is_loopback_usable: true,
            modules: MODULES
                .map(|module| ModuleStatus {
                    module,
                    presence: ModulePresence::Loaded,
                    forbidden: None,
                })
                .into(),
            aes_gcm: Some("rfc4106-gcm-aesni".into()),
            devices: [(
                "eth0".to_owned(),
                DoctorDevice {
                    mtu: 1500,
                    hardware: true,
                    gro: Some(true),
                    offloads: [("tcp-segmentation-offload".to_owned(), true)].into(),
                    nic: Some(Nic {
                        driver: "ena".to_owned(),
                        mtu: 1500,
                        ..Nic::default()
                    }),
                },
            )]
            .into(),
            nft: true,
            ipv6: true,
            port: 4789,
            esp_in_udp_port: 0,
            ..Findings::default()
        }
    }

    fn verdict(findings: &Findings, name: &str) -> Verdict {
        evaluate(findings)
            .into_iter()
            .filter(|check| check.check == name)
            .map(|check| {
                assert_eq!(check.remedy.is_none(), check.verdict == Verdict::Ok);
                check.verdict
            })
            .max()
            .unwrap()
    }

    #[test]
    fn healthy_host_passes_every_check() {
        let checks = evaluate(&healthy_findings());
        assert!(!checks.is_empty());
        for check in checks {
            assert_eq!(check.verdict, Verdict::Ok, "{check:?}");
            assert!(check.check != "port" || check.detail.contains("bypass"));
        }
    }

    #[test]
    fn tuning_advice_appears_once_and_warns_only_of_an_overloaded_cpu() {
        let advising = |findings: &Findings| -> Vec<(&'static str, Verdict)> {
            let checks = evaluate(findings).into_iter();
            checks
                .filter(|check| {
                    let text = check.remedy.as_ref().unwrap_or(&check.detail);
                    assert!(!text.contains("rx-flow-hash"), "{text}");
                    text.contains("transport = \"udp\"")
                })
                .map(|check| (check.check, check.verdict))
                .collect()
        };
        let mut findings = healthy_findings();
        assert!(advising(&findings).is_empty());
        findings.has_encrypted_network = true;
        assert_eq!(advising(&findings), [("tuning", Verdict::Ok)]);
        findings.decrypted_bytes = vec![0, MIN_CPU_CHECK_BYTES];
        assert_eq!(advising(&findings), [("processors", Verdict::Warn)]);
    }

    #[test]
    fn each_host_problem_is_reported_with_a_remedy() {
        type Mutation = fn(&mut Findings);
        let cases: [(&str, Verdict, Mutation); 31] = [
            ("privileges", Verdict::Fail, |f| f.capabilities = 1 << 12),
            ("privileges", Verdict::Warn, |f| f.capabilities = 0),
            ("module", Verdict::Warn, |f| {
                f.esp_offload = Some(EspOffload::DropsPackets)
            }),
            ("ESP offload", Verdict::Warn, |f| {
                f.esp_offload = Some(EspOffload::RepeatsNonces)
            }),
            ("ESP offload", Verdict::Warn, |f| {
                f.esp_offload = Some(EspOffload::ProbeFailed)
            }),
            ("kernel", Verdict::Fail, |f| {
                f.programs_error = Some("Invalid argument".into());
            }),
            (OPTION_CHECK, Verdict::Warn, |f| {
                f.options_error = Some("Invalid argument".into());
            }),
            ("BPF", Verdict::Warn, |f| f.btf = false),
            ("BPF", Verdict::Warn, |f| f.bpffs = false),
            ("BPF", Verdict::Warn, |f| f.jit = Jit::Off),
            ("BPF", Verdict::Warn, |f| f.jit = Jit::Missing),
            ("TCX", Verdict::Warn, |f| f.tcx = false),
            ("program order", Verdict::Warn, |f| {
                f.preceding_programs.push("program x runs first".into());
            }),
            ("module", Verdict::Warn, |f| {
                f.modules[0].presence = ModulePresence::Missing;
            }),
            ("module", Verdict::Warn, |f| {
                let offload = f.modules.iter_mut().find(|it| it.module.is_offload());
                offload.unwrap().presence = ModulePresence::Installed;
                f.has_encrypted_network = true;
            }),
            ("IPsec", Verdict::Fail, |f| {
                f.ipsec_error = Some("no ESP".into())
            }),
            ("AES-GCM", Verdict::Warn, |f| {
                f.aes_gcm = Some("rfc4106(gcm_base(ctr(aes-generic),ghash-generic))".into());
            }),
            ("AES-GCM", Verdict::Warn, |f| {
                f.aes_gcm = Some("rfc4106(gcm_base(ctr-aes-neonbs,ghash-neon))".into());
            }),
            ("XFRM", Verdict::Fail, |f| {
                f.xfrm_conflicts.push((true, "policy".into()));
            }),
            ("XFRM", Verdict::Warn, |f| {
                f.xfrm_conflicts.push((false, "policy".into()));
            }),
            ("disable_xfrm", Verdict::Fail, |f| {
                f.disable_xfrm.push("eth0".into());
            }),
            ("nft", Verdict::Fail, |f| f.nft = false),
            ("nft", Verdict::Fail, |f| {
                f.firewall_error = Some("missing".into());
            }),
            ("flowtable", Verdict::Warn, |f| {
                f.flow_table_error = Some(FlowTableError::Unsupported("No such file".into()));
            }),
            ("flowtable", Verdict::Ok, |f| {
                f.flow_table_error = Some(FlowTableError::NeedsDevice);
            }),
            ("flowtable", Verdict::Warn, |f| {
                f.flow_table_error = Some(FlowTableError::NeedsDevice);
                f.is_loopback_usable = false;
            }),
            ("flowtable", Verdict::Warn, |f| {
                f.flow_table_error = Some(FlowTableError::NeedsDevice);
                f.owned_tables.push(Default::default());
            }),
            ("FORWARD", Verdict::Warn, |f| {
                let table = ("table firewalld".into(), "tell it".into());
                f.owned_tables.push(table);
            }),
            ("processors", Verdict::Warn, |f| {
                f.decrypted_bytes = vec![1, MIN_CPU_CHECK_BYTES, 2, 3]
            }),
            ("ledger", Verdict::Warn, |f| {
                f.volatile_state_dir = Some("/run/overlay".into());
            }),
            ("offloads", Verdict::Warn, |f| {
                for device in f.devices.values_mut() {
                    device.gro = Some(false);
                }
            }),
        ];
        for (name, expected, mutate) in cases {
            let mut findings = healthy_findings();
            mutate(&mut findings);
            assert_eq!(verdict(&findings, name), expected, "{name}");
        }
        // Missing IPsec support produces a single failed check with a one-line detail.
        let mut findings = healthy_findings();
        findings.ipsec_error = Some("cannot install an SA\n  Protocol not supported\n".into());
        findings.aes_gcm = None;
        for status in &mut findings.modules {
            status.presence = ModulePresence::Missing;
        }
        findings
            .modules
            .retain(|it| it.module.is_for_ipsec() || it.module.is_offload());
        let checks = evaluate(&findings).into_iter();
        let wrong: Vec<_> = checks
            .filter(|check| check.verdict != Verdict::Ok)
            .collect();
        assert_eq!(wrong.len(), 1, "{wrong:?}");
        let detail =
            "cannot install an SA; Protocol not supported (missing: esp4, esp6, xfrm_interface)";
        assert_eq!(wrong[0].detail, detail);
        // A check that lacks the required capabilities must not pass.
        let container = Findings {
            capabilities: 1 << 12,
            ..healthy_findings()
        };
        for name in PRIVILEGED_CHECKS {
            assert_eq!(verdict(&container, name), Verdict::Warn, "{name}");
        }
        let unprivileged = Findings {
            capabilities: 0,
            ..healthy_findings()
        };
        let mut checks = evaluate(&unprivileged).into_iter();
        assert!(!checks.any(|check| PRIVILEGED_CHECKS.contains(&check.check)));
        let mut findings = healthy_findings();
        findings.devices.get_mut("eth0").unwrap().offloads.clear();
        assert_eq!(verdict(&findings, "offloads"), Verdict::Warn);
        let mut findings = healthy_findings();
        findings.other_port_users.push("device flannel.1".into());
        assert_eq!(verdict(&findings, "port"), Verdict::Ok);
        findings.port_drops.push("handle 7".into());
        assert!(check_vxlan_port(&findings).detail.contains("handle 7"));
        let mut findings = healthy_findings();
        findings.rp_filter_all = 1;
        assert_eq!(verdict(&findings, "rp_filter"), Verdict::Ok);
    }
}
