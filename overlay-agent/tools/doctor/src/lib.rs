//! The pre-flight checks of `overlay doctor`, which report whether this host can run the overlay
//! and how to fix any problems.
//!
//! [`gather`] collects [`Findings`] from the host, and [`evaluate`] converts them into verdicts
//! without accessing the kernel.

pub mod check;
#[cfg(test)]
#[path = "../../../../tests/src/docs.rs"]
mod docs;
pub mod evaluate;
pub mod gather;
mod kernel;
pub mod keys;
mod modules;
pub mod options;
pub mod paths;
pub mod ports;
pub mod tuning;

use std::collections::BTreeMap;

use overlay_dataplane::esp_offload::EspOffload;
use overlay_kernel::modules::ModuleStatus;

pub use self::check::{Check, Verdict};
use self::options::{KernelOption, OptionState};

/// The observed state of the host, from which the checks are evaluated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// Effective capabilities (`CapEff` of /proc/self/status).
    pub capabilities: u64,
    /// The kernel release, as printed by `uname -r`.
    pub kernel_release: String,
    /// The error from loading the BPF programs, or `None` if they load or this probe was skipped.
    pub programs_error: Option<String>,
    /// The state of the kernel's build options. Empty if they could not be probed.
    pub options: Vec<(KernelOption, OptionState)>,
    /// The error that prevented the options from being probed.
    pub options_error: Option<String>,
    /// Whether the kernel provides BTF (`/sys/kernel/btf/vmlinux`), or works without it.
    pub btf: bool,
    /// Whether a BPF file system is mounted at or above the pin directory.
    pub bpffs: bool,
    pub jit: Jit,
    pub tcx: bool,
    pub modules: Vec<ModuleStatus>,
    /// Whether this host has an encrypted network.
    pub has_encrypted_network: bool,
    /// Whether the IPsec probe was skipped, because it would load a module that is forbidden or
    /// that no network needs.
    pub ipsec_skipped: bool,
    /// The error from installing test SAs and an XFRM interface, or `None` if this probe succeeded
    /// or was skipped. The probe tests the address families of this host's VTEPs. If there are no
    /// VTEPs, it tests the families that the kernel supports.
    pub ipsec_error: Option<String>,
    /// The result of testing ESP offload, or `None` if IPsec is not in use or does not work.
    pub esp_offload: Option<EspOffload>,
    /// The highest-priority driver for `rfc4106(gcm(aes))` in /proc/crypto.
    pub aes_gcm: Option<String>,
    pub devices: BTreeMap<String, DoctorDevice>,
    /// Descriptions of the other devices or sockets that use the overlay's VXLAN port.
    pub other_port_users: Vec<String>,
    /// Descriptions of the nftables rules that drop the VXLAN port, which the overlay bypasses.
    pub port_drops: Vec<String>,
    /// Conflicting XFRM objects of other software, as pairs of a flag and a description. The flag
    /// is `true` if the object could let traffic leave unencrypted.
    pub xfrm_conflicts: Vec<(bool, String)>,
    /// Bytes decrypted on each CPU since the data plane was loaded.
    pub decrypted_bytes: Vec<u64>,
    /// Descriptions of other software's BPF programs that run before the overlay's programs on the
    /// same hook.
    pub preceding_programs: Vec<String>,
    pub rp_filter_all: u8,
    pub disable_xfrm: Vec<String>,
    /// Other software's firewall chains that overlay traffic traverses.
    pub foreign_chains: Vec<String>,
    /// Firewall tables that may drop overlay traffic and that the agent cannot change, each with a
    /// remedy.
    pub owned_tables: Vec<(String, String)>,
    pub nft: bool,
    /// The error from creating a test flowtable, which accelerates encrypted traffic.
    pub flow_table_error: Option<overlay_firewall::FlowTableError>,
    /// Whether the flowtable probe was skipped, because it would load modules that no network
    /// needs.
    pub flow_table_skipped: bool,
    /// Whether the loopback device is up and is named `lo`.
    pub is_loopback_usable: bool,
    /// The problem with the overlay's nftables table, if any. Checked only while a data plane is
    /// loaded.
    pub firewall_error: Option<String>,
    /// The state directory, if it is on an in-memory file system and would not survive a reboot.
    pub volatile_state_dir: Option<String>,
    pub ipv6: bool,
    pub force_forwarding: bool,
    pub ipv6_forwarding: bool,
    pub port: u16,
    /// The UDP port for ESP in UDP, or 0 for plain ESP.
    pub esp_in_udp_port: u16,
    pub tuning: tuning::TuningSettings,
}

/// The state of the kernel's BPF JIT compiler.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Jit {
    /// The test program could not be loaded.
    #[default]
    Unknown,
    On,
    Off,
    /// Programs are not JIT-compiled, and the `bpf_jit_enable` sysctl is not visible in this
    /// network namespace.
    Missing,
}

/// A network device that could carry underlay traffic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DoctorDevice {
    pub mtu: u32,
    /// Whether the device is a NIC rather than a software device.
    pub hardware: bool,
    /// Whether generic receive offload is enabled, or `None` if the query failed.
    pub gro: Option<bool>,
    /// The state of GSO, TSO and UDP tunnel segmentation, keyed by their names in `ethtool -k`.
    pub offloads: BTreeMap<String, bool>,
    /// The input for tuning advice, or `None` if the device is down or is not a NIC.
    pub nic: Option<tuning::Nic>,
}
