//! Pre-flight checks: what this host can do, and what helps where it cannot.
//!
//! [`gather`] looks, [`evaluate`] judges; only the first needs a kernel.

pub mod check;
pub mod docker;
pub mod evaluate;
pub mod gather;
mod modules;
pub mod paths;
pub mod ports;

use std::collections::BTreeMap;

pub use self::check::{Check, Verdict};
use crate::kernel::modules::ModuleStatus;

/// What was found on the host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// Effective capabilities (`CapEff` of /proc/self/status).
    pub capabilities: u64,
    /// `uname -r`.
    pub kernel_release: String,
    /// `/sys/kernel/btf/vmlinux`.
    pub btf: bool,
    /// A BPF file system at or above the pin directory.
    pub bpffs: bool,
    pub jit: Jit,
    pub tcx: bool,
    pub modules: Vec<ModuleStatus>,
    /// Whether this host has an encrypted network.
    pub has_encrypted_network: bool,
    /// Whether IPsec was not tried, because that would load a module that is forbidden or that no network needs.
    pub ipsec_skipped: bool,
    /// Installing SAs and an xfrm interface, for the families of the VTEPs, or else of the kernel.
    /// `None` if it worked, else why not.
    pub ipsec_error: Option<String>,
    /// Driver of `rfc4106(gcm(aes))` with the highest priority (/proc/crypto).
    pub aes_gcm: Option<String>,
    pub devices: BTreeMap<String, DoctorDevice>,
    /// Other software on our port.
    pub other_port_users: Vec<String>,
    /// XFRM objects of other software: whether traffic could pass in clear, and what.
    pub xfrm_conflicts: Vec<(bool, String)>,
    /// Bytes that each processor got from IPsec, since the data plane was loaded.
    pub decrypted_bytes: Vec<u64>,
    /// Programs of other software that run before ours at the same place.
    pub preceding_programs: Vec<String>,
    pub rp_filter_all: u8,
    pub disable_xfrm: Vec<String>,
    /// Chains of other software that packets of the overlay pass.
    pub foreign_chains: Vec<String>,
    /// Firewall tables that may drop packets of the overlay and cannot be changed, with what helps.
    pub owned_tables: Vec<(String, String)>,
    pub nft: bool,
    /// Why the kernel cannot remember the way of encrypted packets.
    pub flow_table_error: Option<String>,
    /// Whether flowtables were not tried, because that would load modules that no network needs.
    pub flow_table_skipped: bool,
    /// What is wrong with our own table, although a data plane is loaded.
    pub firewall_error: Option<String>,
    /// The directory of what must survive a reboot, if it is in memory and would not.
    pub volatile_state_dir: Option<String>,
    pub ipv6: bool,
    pub force_forwarding: bool,
    pub ipv6_forwarding: bool,
    pub port: u16,
    /// 0 is plain ESP.
    pub esp_in_udp_port: u16,
}

/// The compiler of BPF programs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Jit {
    /// It could not be tried.
    #[default]
    Unknown,
    On,
    Off,
    /// Nothing is compiled, and this network namespace shows no setting that would say why.
    Missing,
}

/// An underlay candidate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DoctorDevice {
    pub mtu: u32,
    /// A NIC, and not a device made by software.
    pub hardware: bool,
    /// Generic receive offload; `None` if the device does not say.
    pub gro: Option<bool>,
    /// Segmentation by the kernel and by the NIC, and of UDP tunnels (`ethtool -k`).
    pub offloads: BTreeMap<String, bool>,
}
