//! The network setups that the traffic benchmark compares.

use super::Cipher;

/// A network setup between two containers or two hosts that the benchmark measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
#[value(rename_all = "kebab-case")]
pub enum Competitor {
    /// The overlay network that this project implements.
    Ours,
    /// Like `ours`, with ESP in UDP instead of native ESP.
    OursUdp,
    /// Like `ours-udp`, with native XDP.
    OursUdpXdp,
    /// Like `ours` with the 16 SA lanes of a busy pair, on a link that spreads them over its queues.
    OursQueues,
    /// Like `ours`, over an IPv6 underlay.
    OursIpv6,
    /// Docker's overlay driver: a namespace with a bridge and a VXLAN device, an iptables rule
    /// that marks the VNI, an XFRM policy that matches the mark, and input rules.
    Docker,
    /// A minimal kernel setup: a bridge and a VXLAN device on the host, and an XFRM policy that
    /// matches by selector.
    Kernel,
    /// Like `kernel`, but unencrypted, as a baseline for the encrypted setups.
    KernelPlain,
    /// A bridge and a VXLAN device on top of a WireGuard device.
    WireguardVxlan,
    /// Containers routed through a WireGuard device, without layer 2.
    WireguardRouted,
    /// Flannel's data path: a bridge, host routes, NAT and VXLAN. Runs only when selected.
    Flannel,
    /// Host-to-host traffic without an overlay.
    Raw,
}

impl Competitor {
    /// The competitors that run by default, in the order in which they take turns.
    pub const ALL: [Self; 7] = [
        Self::Ours,
        Self::Docker,
        Self::Kernel,
        Self::WireguardVxlan,
        Self::WireguardRouted,
        Self::Raw,
        Self::OursUdp,
    ];

    /// The competitors that run the batched loads by default.
    pub const BATCHED: [Self; 8] = [
        Self::Ours,
        Self::Docker,
        Self::Kernel,
        Self::WireguardRouted,
        Self::OursUdp,
        Self::OursUdpXdp,
        Self::OursIpv6,
        Self::KernelPlain,
    ];

    /// Returns the name that appears in the benchmark's output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ours => "ours",
            Self::OursUdp => "ours-udp",
            Self::OursUdpXdp => "ours-udp-xdp",
            Self::OursQueues => "ours-queues",
            Self::OursIpv6 => "ours-ipv6",
            Self::Docker => "docker",
            Self::Kernel => "kernel",
            Self::KernelPlain => "kernel-plain",
            Self::WireguardVxlan => "wireguard-vxlan",
            Self::WireguardRouted => "wireguard-routed",
            Self::Flannel => "flannel",
            Self::Raw => "raw",
        }
    }

    /// Returns whether the competitor takes part in a run with `cipher`. WireGuard always uses its
    /// own cipher, so it is only compared with AES-GCM, and so is ESP in UDP. The raw link never
    /// encrypts and serves as a baseline.
    pub fn supports(self, cipher: Cipher) -> bool {
        match self {
            Self::Ours | Self::OursQueues | Self::OursIpv6 | Self::Docker | Self::Kernel => true,
            Self::KernelPlain => cipher.is_encrypted(),
            Self::OursUdp | Self::OursUdpXdp | Self::WireguardVxlan | Self::WireguardRouted => {
                cipher == Cipher::AesGcm
            }
            Self::Flannel => cipher == Cipher::Plain,
            Self::Raw => cipher != Cipher::Null,
        }
    }
}
