//! Collects the [`Findings`] about this host. Collecting does not change the host's configuration,
//! and loads the IPsec modules only if the host has an encrypted network.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use overlay_dataplane::{desired::DataPlaneSettings, objects::Attachment};
use overlay_firewall as firewall;
use overlay_kernel::{
    bpf,
    devices::{
        links::{self, LinkDevice},
        shared_port,
    },
    ethtool,
    modules::{self, ModulePresence},
    probes::features,
    rtnl, sysctl,
    xfrm::{self, ConflictSeverity},
};
use overlay_primitives::address::family::Family;
use overlay_storage::Directories;

use super::{
    DoctorDevice, Findings, Jit,
    evaluate::missing_capabilities,
    tuning::{Nic, TuningSettings},
};

/// Inspects the host. A feature that cannot be inspected is reported as missing. `peers` has the
/// peers' VTEPs.
pub async fn gather(
    directories: &Directories,
    settings: &DataPlaneSettings,
    vteps: &[std::net::IpAddr],
    peers: &[std::net::IpAddr],
    has_encrypted_network: bool,
) -> Findings {
    let pins = &directories.pins;
    let ipv6 = Path::new("/proc/sys/net/ipv6").exists();
    let view = firewall::FirewallView::default();
    let nft = view.is_nft_available().await;
    let ipv6_underlay = !vteps.is_empty() && vteps.iter().all(std::net::IpAddr::is_ipv6);
    let all_devices = list_devices().await;
    let devices = underlay_devices(&all_devices, ipv6_underlay);
    let disable_xfrm = std::iter::once("all")
        .chain(devices.keys().map(String::as_str))
        .filter(|device| read_sysctl_u8(&format!("net/ipv4/conf/{device}/disable_xfrm")) > 0)
        .map(str::to_owned)
        .collect();
    let (foreign_chains, owned_tables) = if nft {
        (
            view.foreign_chains().await.unwrap_or_default(),
            view.owned_tables().await.unwrap_or_default(),
        )
    } else {
        Default::default()
    };
    let is_loaded = matches!(bpf::PinnedBpf::open(pins), Ok(Some(_)));
    let firewall_error = if nft && is_loaded {
        firewall_error(&view).await
    } else {
        None
    };
    let mut families: BTreeSet<_> = vteps.iter().copied().map(Family::from_address).collect();
    if families.is_empty() {
        families.insert(Family::V4);
        families.extend(ipv6.then_some(Family::V6));
    }
    let modules = modules::inspect(&families);
    let may_probe = has_encrypted_network || !modules::is_modular();
    let ipsec_skipped = modules.iter().any(|status| {
        let needs_loading =
            status.module.is_for_ipsec() && status.presence != ModulePresence::Loaded;
        needs_loading && (!may_probe || status.forbidden.is_some())
    });
    let ipsec_error = match ipsec_skipped {
        true => None,
        false => features::probe_ipsec(settings, &families).await.err(),
    };
    let esp_offload = match may_probe && !ipsec_skipped && ipsec_error.is_none() {
        true => Some(modules::offload::prepare(&families, false).await),
        false => None,
    };
    let flow_table_skipped = ipsec_skipped || !may_probe;
    let flow_table_error = match nft && !flow_table_skipped {
        true => features::flow_table_error().await,
        false => None,
    };
    let capabilities = effective_capabilities();
    let is_privileged = missing_capabilities(capabilities).is_empty();
    let options = match is_privileged {
        true => crate::options::inspect().await,
        false => Ok(Vec::new()),
    };
    Findings {
        capabilities,
        // Verification is slow, and a loaded data plane has already passed it.
        programs_error: (is_privileged && !is_loaded).then(programs_error).flatten(),
        options_error: options.as_ref().err().map(ToString::to_string),
        options: options.unwrap_or_default(),
        kernel_release: sysctl::read("kernel/osrelease")
            .ok()
            .flatten()
            .unwrap_or_default(),
        btf: !bpf::lacks_required_btf(),
        bpffs: is_bpffs(pins),
        jit: detect_jit(),
        tcx: bpf::supports_tcx().unwrap_or(false),
        modules,
        // Read this after the IPsec probe, which causes the kernel to instantiate the algorithm.
        aes_gcm: fs::read_to_string("/proc/crypto")
            .ok()
            .and_then(|crypto| aes_gcm_driver(&crypto)),
        has_encrypted_network,
        ipsec_skipped,
        esp_offload,
        ipsec_error: ipsec_error.map(|error| error.to_string()),
        devices,
        other_port_users: shared_port::describe_other_users(settings.port)
            .await
            .unwrap_or_default(),
        port_drops: match nft {
            true => view.port_drops(settings.port).await.unwrap_or_default(),
            false => Vec::new(),
        },
        xfrm_conflicts: xfrm_conflicts(settings, vteps, peers).await,
        decrypted_bytes: decrypted_bytes_per_cpu(pins),
        preceding_programs: preceding_programs(pins).await,
        rp_filter_all: read_sysctl_u8("net/ipv4/conf/all/rp_filter"),
        disable_xfrm,
        foreign_chains: foreign_chains
            .into_iter()
            .map(|chain| format!("{} {}", chain.table, chain.chain))
            .collect(),
        owned_tables: owned_tables
            .into_iter()
            .map(|table| (table.to_string(), table.remedy()))
            .collect(),
        nft,
        flow_table_error,
        flow_table_skipped,
        is_loopback_usable: links::is_loopback_usable(&all_devices),
        firewall_error,
        volatile_state_dir: is_volatile(&directories.state)
            .then(|| directories.state.display().to_string()),
        ipv6,
        force_forwarding: Path::new("/proc/sys/net/ipv6/conf/default/force_forwarding").exists(),
        ipv6_forwarding: read_sysctl_u8("net/ipv6/conf/all/forwarding") > 0,
        port: settings.port,
        esp_in_udp_port: settings.esp_in_udp_port.unwrap_or(0),
        tuning: TuningSettings {
            xdp: settings.xdp,
            esp_in_udp: settings.esp_in_udp_port.is_some(),
            ipv6_underlay,
        },
    }
}

/// Describes the problem with the overlay's nftables table, or returns `None` if the table is
/// intact.
async fn firewall_error(view: &firewall::FirewallView) -> Option<String> {
    match view.observe().await {
        Ok(Some(found)) => found.altered,
        Ok(None) => Some("the nftables table inet overlay is missing".to_owned()),
        Err(error) => Some(error.to_string()),
    }
}

/// Loads the BPF programs without attaching or pinning them, and describes the first failure.
fn programs_error() -> Option<String> {
    let error = match bpf::Bpf::verify() {
        Ok(verdicts) => verdicts.into_iter().find_map(|it| it.outcome.err())?,
        Err(error) => error,
    };
    Some(match error {
        // Omit the verifier's log, which has many lines.
        bpf::BpfError::Verifier {
            program, source, ..
        } => format!("{program}: {source}"),
        // The check has its own remedy.
        bpf::BpfError::NoKernelBtf { program } => format!("{program}: rejected by the verifier"),
        error => error.to_string(),
    })
}

fn detect_jit() -> Jit {
    match bpf::is_jit_enabled() {
        Ok(true) => Jit::On,
        // The sysctl is global, but visible only in the initial network namespace.
        Ok(false) => match sysctl::read("net/core/bpf_jit_enable") {
            Ok(Some(_)) => Jit::Off,
            _ => Jit::Missing,
        },
        Err(error) => {
            tracing::debug!(%error, "JIT");
            Jit::Unknown
        }
    }
}

fn read_sysctl_u8(path: &str) -> u8 {
    sysctl::read(path)
        .ok()
        .flatten()
        .and_then(|value| value.parse().ok())
        .unwrap_or(0)
}

fn effective_capabilities() -> u64 {
    fs::read_to_string("/proc/self/status")
        .ok()
        .and_then(|status| {
            let line = status.lines().find(|line| line.starts_with("CapEff:"))?;
            u64::from_str_radix(line.split_whitespace().nth(1)?, 16).ok()
        })
        .unwrap_or(0)
}

/// Returns whether `pins` is on a BPF file system, or would be created on one.
fn is_bpffs(pins: &Path) -> bool {
    // BPF_FS_MAGIC, include/uapi/linux/magic.h
    file_system_type(pins) == Some(0xcafe_4a11)
}

/// Returns whether `state` is on an in-memory file system, or would be created on one.
fn is_volatile(state: &Path) -> bool {
    // TMPFS_MAGIC and RAMFS_MAGIC, include/uapi/linux/magic.h
    matches!(file_system_type(state), Some(0x0102_1994 | 0x8584_58f6))
}

/// Returns the file system magic number of `path`, or of its nearest existing ancestor.
fn file_system_type(path: &Path) -> Option<i64> {
    path.ancestors()
        .find_map(|path| rustix::fs::statfs(path).ok())
        .map(|status| status.f_type)
}

/// Returns the highest-priority AES-GCM driver in the content of /proc/crypto. The kernel selects
/// that driver.
fn aes_gcm_driver(crypto: &str) -> Option<String> {
    crypto
        .split("\n\n")
        .filter_map(|block| {
            let field = |name: &str| {
                block.lines().find_map(|line| {
                    let (key, value) = line.split_once(':')?;
                    (key.trim() == name).then(|| value.trim())
                })
            };
            (field("name")? == "rfc4106(gcm(aes))")
                .then(|| Some((field("priority")?.parse::<u32>().ok()?, field("driver")?)))?
        })
        .max()
        .map(|(_, driver)| driver.to_owned())
}

async fn list_devices() -> BTreeMap<String, LinkDevice> {
    let Ok(rtnl) = rtnl::Handle::open() else {
        return BTreeMap::new();
    };
    links::list(&rtnl).await.unwrap_or_default()
}

fn underlay_devices(
    devices: &BTreeMap<String, LinkDevice>,
    ipv6_underlay: bool,
) -> BTreeMap<String, DoctorDevice> {
    links::underlay_candidates(devices)
        .map(|device| {
            let name = &device.name;
            let hardware = Path::new("/sys/class/net")
                .join(name)
                .join("device")
                .exists();
            let found = DoctorDevice {
                mtu: device.mtu,
                hardware,
                gro: ethtool::is_gro_enabled(name).ok(),
                offloads: ethtool::segmentation_offloads(name).unwrap_or_default(),
                nic: (hardware && device.up).then(|| Nic {
                    driver: ethtool::driver(name).unwrap_or_default(),
                    mtu: device.mtu,
                    max_mtu: device.max_mtu,
                    queues: ethtool::receive_queues(name),
                    hashes_spi: ethtool::hashes_esp_spi(name, ipv6_underlay).ok(),
                    lro: ethtool::is_lro_enabled(name).unwrap_or(false),
                }),
            };
            (name.clone(), found)
        })
        .collect()
}

async fn xfrm_conflicts(
    settings: &DataPlaneSettings,
    vteps: &[std::net::IpAddr],
    peers: &[std::net::IpAddr],
) -> Vec<(bool, String)> {
    let Ok(xfrm) = xfrm::Handle::open(xfrm::Ownership::from_settings(settings)) else {
        return Vec::new();
    };
    xfrm.find_conflicts(vteps)
        .await
        .unwrap_or_default()
        .into_iter()
        .filter(|foreign| foreign.concerns(peers.iter().copied()))
        .map(|foreign| {
            (
                foreign.severity == ConflictSeverity::LeaksCleartext,
                foreign.to_string(),
            )
        })
        .collect()
}

/// Returns the bytes decrypted on each CPU. The list is empty if no data plane is loaded.
fn decrypted_bytes_per_cpu(pins: &Path) -> Vec<u64> {
    let Ok(Some(pinned)) = bpf::PinnedBpf::open(pins) else {
        return Vec::new();
    };
    let counts = pinned.maps().cpus.decrypted_per_cpu().unwrap_or_default();
    counts.iter().map(|count| count.bytes).collect()
}

/// Describes each BPF program of other software that runs before one of the overlay's programs. The
/// list is empty if no data plane is loaded.
async fn preceding_programs(pins: &Path) -> Vec<String> {
    let (Ok(Some(pinned)), Ok(rtnl)) = (bpf::PinnedBpf::open(pins), rtnl::Handle::open()) else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for attachment in pinned.observe_attachments().unwrap_or_default() {
        let Ok(index) = links::index(&rtnl, &attachment.device).await else {
            continue;
        };
        let before = pinned.preceding_programs(&attachment, index);
        for other in before.unwrap_or_default() {
            let Attachment { program, device } = &attachment;
            found.push(format!(
                "BPF program {other} runs before {program} on {device}"
            ));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn highest_priority_aes_gcm_driver_is_selected() {
        let crypto = "name         : rfc4106(gcm(aes))\ndriver       : slow-generic\npriority     : 100\n\n\
                      name         : gcm(aes)\ndriver       : other\npriority     : 900\n\n\
                      name         : rfc4106(gcm(aes))\ndriver       : rfc4106-gcm-aesni\npriority     : 400\n";
        assert_eq!(aes_gcm_driver(crypto).as_deref(), Some("rfc4106-gcm-aesni"));
        assert_eq!(aes_gcm_driver(""), None);
    }
}
