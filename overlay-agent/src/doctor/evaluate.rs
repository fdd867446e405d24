//! From what was found to verdicts and remedies.

use overlay_ebpf::packet::mtu::{Carrier, Family, MIN_INNER_IPV6, inner_mtu};

use super::{
    Check, Findings, Jit, Verdict,
    check::{bad, ok},
    modules::{ipsec, modules},
};

/// Judges every finding, in the order in which a data plane would stumble over them.
pub fn evaluate(found: &Findings) -> Vec<Check> {
    let mut checks = vec![
        capabilities(found),
        kernel(found),
        // Others than this program may look for it.
        ok("programs", "the BPF programs are embedded in this binary"),
        bpf(found),
        tcx(found),
        programs_before(found),
    ];
    checks.extend(modules(found));
    checks.push(ipsec(found));
    checks.push(aes_gcm(found));
    checks.push(conflicts(found));
    checks.push(disable_xfrm(found));
    checks.push(rp_filter(found));
    checks.push(firewall(found));
    checks.push(flow_table(found));
    checks.push(forward(found));
    checks.push(vxlan_port(found));
    checks.push(ledger(found));
    checks.push(processors(found));
    checks.push(ipv6(found));
    checks.extend(devices(found));
    if found.capabilities == 0 {
        checks.retain(|check| !PRIVILEGED.contains(&check.check));
    } else if !missing_capabilities(found).is_empty() {
        for check in &mut checks {
            if PRIVILEGED.contains(&check.check) {
                *check = bad(
                    Verdict::Warn,
                    check.check,
                    "not checked: this check requires the missing capabilities",
                    "run `overlay doctor` as root",
                );
            }
        }
    }
    checks
}

/// Checks whose findings mean nothing without privileges: what may not be looked at seems not to be there.
const PRIVILEGED: [&str; 8] = [
    "TCX",
    "program order",
    "IPsec",
    "XFRM",
    "nft",
    "flowtable",
    "FORWARD",
    "processors",
];

fn missing_capabilities(found: &Findings) -> Vec<&'static str> {
    // include/uapi/linux/capability.h
    [
        (12, "CAP_NET_ADMIN"),
        (21, "CAP_SYS_ADMIN"),
        (39, "CAP_BPF"),
    ]
    .into_iter()
    .filter(|(bit, _)| found.capabilities >> bit & 1 == 0)
    .map(|(_, name)| name)
    .collect()
}

fn capabilities(found: &Findings) -> Check {
    let missing = missing_capabilities(found);
    if missing.is_empty() {
        ok(
            "privileges",
            "this process has CAP_NET_ADMIN, CAP_SYS_ADMIN and CAP_BPF",
        )
    } else if found.capabilities == 0 {
        // The agent has its own.
        bad(
            Verdict::Warn,
            "privileges",
            format!(
                "this process has no capabilities, so these checks were skipped: {}",
                PRIVILEGED.join(", ")
            ),
            "run `overlay doctor` as root",
        )
    } else {
        bad(
            Verdict::Fail,
            "privileges",
            format!("this process lacks {}", missing.join(", ")),
            "run as root, or grant these capabilities to the process",
        )
    }
}

/// Major and minor number of a release.
fn version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

fn kernel(found: &Findings) -> Check {
    match version(&found.release) {
        Some(version) if version >= (6, 1) => ok("kernel", format!("Linux {}", found.release)),
        _ => bad(
            Verdict::Fail,
            "kernel",
            format!("Linux {}", found.release),
            "use Linux 6.1 or later",
        ),
    }
}

fn bpf(found: &Findings) -> Check {
    if !found.btf {
        return bad(
            Verdict::Warn,
            "BPF",
            "the kernel has no BTF (/sys/kernel/btf/vmlinux)",
            "use a kernel with CONFIG_DEBUG_INFO_BTF, so that tools can show BPF maps with field \
             names",
        );
    }
    if !found.bpffs {
        return bad(
            Verdict::Warn,
            "BPF",
            "no BPF file system is mounted",
            "run `mount -t bpf bpf /sys/fs/bpf`; loading the data plane also mounts it if \
             possible",
        );
    }
    match found.jit {
        Jit::On => ok(
            "BPF",
            "BTF, the BPF file system and the JIT compiler are available",
        ),
        Jit::Off => bad(
            Verdict::Warn,
            "BPF",
            "the JIT compiler is disabled, so BPF programs are interpreted",
            "run `sysctl -w net.core.bpf_jit_enable=1`",
        ),
        Jit::Missing => bad(
            Verdict::Warn,
            "BPF",
            "the JIT compiler is missing or disabled, so BPF programs are interpreted",
            "run `sysctl -w net.core.bpf_jit_enable=1` on the host; if that sysctl does not \
             exist, use a kernel with CONFIG_BPF_JIT",
        ),
        Jit::Unknown => bad(
            Verdict::Warn,
            "BPF",
            "cannot load a test BPF program to check the JIT compiler",
            "run `overlay doctor` as root",
        ),
    }
}

fn tcx(found: &Findings) -> Check {
    if found.tcx {
        ok(
            "TCX",
            "available: BPF programs are attached as pinned links",
        )
    } else {
        bad(
            Verdict::Warn,
            "TCX",
            "not available (added in Linux 6.6): BPF programs are attached with clsact instead",
            "use Linux 6.6 or later, where `tc` commands cannot remove the BPF programs",
        )
    }
}

fn programs_before(found: &Findings) -> Check {
    if found.programs_before.is_empty() {
        return ok(
            "program order",
            "no other software's BPF program runs before the overlay's programs",
        );
    }
    bad(
        Verdict::Warn,
        "program order",
        found.programs_before.join("; "),
        "the overlay's BPF programs run only if these programs return TC_ACT_UNSPEC: make sure \
         that they do, or attach them after the overlay's programs (identify them with `bpftool \
         net show` and `bpftool prog show id`)",
    )
}

fn aes_gcm(found: &Findings) -> Check {
    // Portable drivers say so in their names; those of instruction sets and devices do not.
    match &found.aes_gcm {
        None if found.ipsec_error.is_some() || found.ipsec_skipped => {
            ok("AES-GCM", "not checked, because IPsec is not in use")
        }
        None => bad(
            Verdict::Warn,
            "AES-GCM",
            "/proc/crypto does not list rfc4106(gcm(aes)) yet",
            "no action is needed: the kernel loads the cipher when the first SA is installed",
        ),
        Some(driver) if driver.contains("generic") || driver.contains("(ctr(aes-lib") => bad(
            Verdict::Warn,
            "AES-GCM",
            format!("not hardware-accelerated ({driver})"),
            "load the crypto module for this CPU (such as aesni_intel or ghash_ce), or use a CPU \
             with AES instructions",
        ),
        Some(driver) => ok("AES-GCM", format!("hardware-accelerated ({driver})")),
    }
}

fn conflicts(found: &Findings) -> Check {
    if found.conflicts.is_empty() {
        return ok(
            "XFRM",
            "no XFRM policy or SA of other software affects overlay traffic",
        );
    }
    let opens = found.conflicts.iter().any(|(opens, _)| *opens);
    let list: Vec<&str> = found
        .conflicts
        .iter()
        .map(|(_, what)| what.as_str())
        .collect();
    bad(
        if opens { Verdict::Fail } else { Verdict::Warn },
        "XFRM",
        list.join("; "),
        "remove these policies and SAs, or change their selectors to exclude the nodes' underlay \
         (VTEP) addresses",
    )
}

fn disable_xfrm(found: &Findings) -> Check {
    if found.disable_xfrm.is_empty() {
        ok("disable_xfrm", "not set on any device")
    } else {
        let devices = found.disable_xfrm.join(", ");
        bad(
            Verdict::Fail,
            "disable_xfrm",
            format!(
                "set on {devices}: packets sent through these devices bypass all IPsec policies"
            ),
            "run `sysctl -w net.ipv4.conf.all.disable_xfrm=0`, and set disable_xfrm to 0 for \
             each of these devices",
        )
    }
}

fn rp_filter(found: &Findings) -> Check {
    match found.rp_filter_all {
        1 => bad(
            Verdict::Fail,
            "rp_filter",
            "net.ipv4.conf.all.rp_filter = 1 (strict) drops packets before they reach IPsec, so \
             encrypted networks over IPv4 stay closed (their traffic is dropped)",
            "set rp_filter per device instead and run `sysctl -w net.ipv4.conf.all.rp_filter=0`, \
             or set it to 2 (loose)",
        ),
        value => ok(
            "rp_filter",
            format!("net.ipv4.conf.all.rp_filter = {value}"),
        ),
    }
}

fn firewall(found: &Findings) -> Check {
    match &found.firewall_error {
        _ if !found.nft => bad(
            Verdict::Fail,
            "nft",
            "the `nft` command is missing or failed, so encrypted networks stay closed (their \
             traffic is dropped)",
            "install nftables (Debian: `apt install nftables`) and run as root",
        ),
        Some(error) => bad(
            Verdict::Fail,
            "nft",
            format!("the overlay's firewall rules are not installed correctly: {error}"),
            "the agent restores the rules within a second; if the problem persists, check the \
             agent's log to find out what is changing them",
        ),
        None => ok("nft", "the `nft` command works"),
    }
}

fn flow_table(found: &Findings) -> Check {
    match &found.flow_table_error {
        _ if !found.nft => bad(
            Verdict::Warn,
            "flowtable",
            "not checked: the `nft` command is missing or failed",
            "install nftables (Debian: `apt install nftables`) and run as root",
        ),
        Some(error) => bad(
            Verdict::Warn,
            "flowtable",
            format!(
                "the kernel cannot use a flowtable for encrypted traffic, so small packets take \
                 about 25% longer to process: {error}"
            ),
            "use a kernel with nftables flowtables (CONFIG_NF_FLOW_TABLE_INET, CONFIG_NFT_FLOW_OFFLOAD, CONFIG_NFT_NAT)",
        ),
        None if found.flow_table_skipped => ok(
            "flowtable",
            "not checked: the check would load kernel modules that only open encrypted networks \
             need",
        ),
        None => ok(
            "flowtable",
            "the kernel can use a flowtable to speed up encrypted traffic",
        ),
    }
}

fn forward(found: &Findings) -> Check {
    if !found.owned_tables.is_empty() {
        let (tables, remedies): (Vec<_>, Vec<_>) = found.owned_tables.iter().cloned().unzip();
        return bad(
            Verdict::Warn,
            "FORWARD",
            tables.join("; "),
            remedies.join("; "),
        );
    }
    if found.foreign_chains.is_empty() {
        ok(
            "FORWARD",
            "no other software's firewall chain filters forwarded packets or ESP",
        )
    } else {
        ok(
            "FORWARD",
            format!(
                "other software filters forwarded packets or ESP ({}): a rule at the top of each \
                 chain accepts tunnel traffic, and the chain's drop rules apply to egress traffic",
                found.foreign_chains.join(", ")
            ),
        )
    }
}

fn vxlan_port(found: &Findings) -> Check {
    if found.port_sharers.is_empty() {
        return ok(
            "port",
            format!("no other software uses UDP port {}", found.port),
        );
    }
    ok(
        "port",
        format!(
            "UDP port {} is shared with {}: this works unless two networks use the same VNI",
            found.port,
            found.port_sharers.join(", ")
        ),
    )
}

fn ledger(found: &Findings) -> Check {
    match &found.volatile_state {
        None => ok("ledger", "the ledger of used keys survives a reboot"),
        Some(directory) => bad(
            Verdict::Warn,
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

/// Below so many received bytes it does not matter who decrypts them.
const MUCH: u64 = 10 << 30;

fn processors(found: &Findings) -> Check {
    const CHECK: &str = "processors";
    let all: u64 = found.decrypted.iter().sum();
    let shares = found.decrypted.iter().enumerate();
    let busiest = shares.max_by_key(|(_, bytes)| **bytes);
    let Some((cpu, most)) = busiest.filter(|_| all > 0) else {
        return ok(CHECK, "no ESP traffic has been received yet");
    };
    let percent = 100.0 * *most as f64 / all as f64;
    let detail = format!(
        "the busiest CPU (CPU {cpu}) has decrypted {percent:.0}% of the received ESP traffic"
    );
    if found.decrypted.len() == 1 || all < MUCH || percent < 70.0 {
        return ok(CHECK, detail);
    }
    let nics = found.devices.iter().filter(|(_, device)| device.hardware);
    let nics: Vec<&str> = nics.map(|(name, _)| name.as_str()).collect();
    let nic = if let [nic] = nics[..] { nic } else { "DEVICE" };
    let remedy = format!(
        "if this CPU is the bottleneck, configure the NIC to hash by SPI: `ethtool -N {nic} \
         rx-flow-hash esp4 sdfn` (`esp6` for IPv6). If the NIC does not support that, set `xdp = \
         \"native\"` to steer ESP across CPUs; on virtio_net, `auto` also does this"
    );
    bad(Verdict::Warn, CHECK, detail, remedy)
}

fn ipv6(found: &Findings) -> Check {
    if !found.ipv6 {
        return bad(
            Verdict::Warn,
            "IPv6",
            "IPv6 is disabled in the kernel, so nodes cannot use IPv6 underlay (VTEP) addresses",
            "if you need an IPv6 underlay, boot without ipv6.disable=1",
        );
    }
    if found.force_forwarding || found.ipv6_forwarding {
        ok(
            "IPv6",
            "the kernel can forward overlay packets to IPsec over IPv6",
        )
    } else {
        ok(
            "IPv6",
            "an encrypted network on an IPv6 underlay will set net.ipv6.conf.all.forwarding = 1 \
             and keep router advertisements working, until the data plane is removed. The host \
             then also forwards IPv6 between its other devices: filter that traffic, or use \
             Linux 6.17 or later",
        )
    }
}

fn devices(found: &Findings) -> Vec<Check> {
    let mut checks = Vec::new();
    let carrier = Carrier::of(true, found.esp_in_udp_port);
    for (name, device) in &found.devices {
        let inner = inner_mtu(device.mtu, Family::V6, carrier);
        checks.push(match inner {
            Some(mtu) if mtu >= MIN_INNER_IPV6 => ok(
                "MTU",
                format!(
                    "{name}: MTU {} gives encrypted networks an MTU of {} over IPv4 and {mtu} \
                     over IPv6",
                    device.mtu,
                    inner_mtu(device.mtu, Family::V4, carrier).unwrap_or(0)
                ),
            ),
            _ => bad(
                Verdict::Warn,
                "MTU",
                format!(
                    "{name}: MTU {} gives encrypted networks an MTU below {MIN_INNER_IPV6}, the \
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
            bad(
                Verdict::Warn,
                "offloads",
                format!(
                    "{name}: not checked: the `ethtool` command is missing or returned no output"
                ),
                "install ethtool",
            )
        } else if off.is_empty() {
            ok("offloads", format!("{name}: GRO, GSO and TSO are enabled"))
        } else {
            bad(
                Verdict::Warn,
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
    use super::*;
    use crate::{
        doctor::DoctorDevice,
        kernel::modules::{ModuleStatus, Presence, WANTED},
    };

    fn good() -> Findings {
        Findings {
            capabilities: u64::MAX,
            release: "6.12.30-amd64".into(),
            btf: true,
            bpffs: true,
            jit: Jit::On,
            tcx: true,
            modules: WANTED
                .map(|module| ModuleStatus {
                    module,
                    presence: Presence::Loaded,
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

    fn verdict(found: &Findings, name: &str) -> Verdict {
        evaluate(found)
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
    fn good_host_passes_every_check() {
        for check in evaluate(&good()) {
            assert_eq!(check.verdict, Verdict::Ok, "{check:?}");
        }
    }

    #[test]
    fn each_shortcoming_is_found_and_has_a_remedy() {
        type Spoil = fn(&mut Findings);
        let cases: [(&str, Verdict, Spoil); 26] = [
            ("privileges", Verdict::Fail, |f| f.capabilities = 1 << 12),
            ("privileges", Verdict::Warn, |f| f.capabilities = 0),
            ("module", Verdict::Warn, |f| {
                f.release = "6.12.118+deb13-amd64".into()
            }),
            ("kernel", Verdict::Fail, |f| f.release = "5.15.0-91".into()),
            ("kernel", Verdict::Fail, |f| f.release = "unknown".into()),
            ("BPF", Verdict::Warn, |f| f.btf = false),
            ("BPF", Verdict::Warn, |f| f.bpffs = false),
            ("BPF", Verdict::Warn, |f| f.jit = Jit::Off),
            ("BPF", Verdict::Warn, |f| f.jit = Jit::Missing),
            ("TCX", Verdict::Warn, |f| f.tcx = false),
            ("program order", Verdict::Warn, |f| {
                f.programs_before.push("program x runs first".into());
            }),
            ("module", Verdict::Warn, |f| {
                f.modules[0].presence = Presence::Missing;
            }),
            ("module", Verdict::Warn, |f| {
                let offload = f.modules.iter_mut().find(|it| it.module.is_offload());
                offload.unwrap().presence = Presence::Installed;
                f.encrypted = true;
            }),
            ("IPsec", Verdict::Fail, |f| {
                f.ipsec_error = Some("no ESP".into())
            }),
            ("AES-GCM", Verdict::Warn, |f| {
                f.aes_gcm = Some("rfc4106(gcm_base(ctr(aes-generic),ghash-generic))".into());
            }),
            ("XFRM", Verdict::Fail, |f| {
                f.conflicts.push((true, "policy".into()));
            }),
            ("XFRM", Verdict::Warn, |f| {
                f.conflicts.push((false, "policy".into()));
            }),
            ("disable_xfrm", Verdict::Fail, |f| {
                f.disable_xfrm.push("eth0".into());
            }),
            ("rp_filter", Verdict::Fail, |f| f.rp_filter_all = 1),
            ("nft", Verdict::Fail, |f| f.nft = false),
            ("nft", Verdict::Fail, |f| {
                f.firewall_error = Some("missing".into());
            }),
            ("flowtable", Verdict::Warn, |f| {
                f.flow_table_error = Some("No such file or directory".into());
            }),
            ("FORWARD", Verdict::Warn, |f| {
                let table = ("table firewalld".into(), "tell it".into());
                f.owned_tables.push(table);
            }),
            ("processors", Verdict::Warn, |f| {
                f.decrypted = vec![1, MUCH, 2, 3]
            }),
            ("ledger", Verdict::Warn, |f| {
                f.volatile_state = Some("/run/overlay".into());
            }),
            ("offloads", Verdict::Warn, |f| {
                for device in f.devices.values_mut() {
                    device.gro = Some(false);
                }
            }),
        ];
        for (name, wanted, spoil) in cases {
            let mut found = good();
            spoil(&mut found);
            assert_eq!(verdict(&found, name), wanted, "{name}");
        }
        // Without IPsec that is one finding, in one line.
        let mut found = good();
        found.ipsec_error = Some("cannot install an SA\n  Protocol not supported\n".into());
        found.aes_gcm = None;
        for status in &mut found.modules {
            status.presence = Presence::Missing;
        }
        found
            .modules
            .retain(|it| it.module.is_for_ipsec() || it.module.is_offload());
        let checks = evaluate(&found).into_iter();
        let wrong: Vec<_> = checks
            .filter(|check| check.verdict != Verdict::Ok)
            .collect();
        assert_eq!(wrong.len(), 1, "{wrong:?}");
        let detail =
            "cannot install an SA; Protocol not supported (missing: esp4, esp6, xfrm_interface)";
        assert_eq!(wrong[0].detail, detail);
        // What cannot be looked at is not called good.
        let container = Findings {
            capabilities: 1 << 12,
            ..good()
        };
        for name in PRIVILEGED {
            assert_eq!(verdict(&container, name), Verdict::Warn, "{name}");
        }
        let nobody = Findings {
            capabilities: 0,
            ..good()
        };
        let mut checks = evaluate(&nobody).into_iter();
        assert!(!checks.any(|check| PRIVILEGED.contains(&check.check)));
        let mut found = good();
        found.devices.get_mut("eth0").unwrap().offloads.clear();
        assert_eq!(verdict(&found, "offloads"), Verdict::Warn);
        let mut found = good();
        found.port_sharers.push("device flannel.1".into());
        assert_eq!(verdict(&found, "port"), Verdict::Ok);
        let mut found = good();
        found.rp_filter_all = 2;
        assert_eq!(verdict(&found, "rp_filter"), Verdict::Ok);
    }
}
