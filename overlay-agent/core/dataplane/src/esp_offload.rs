//! Whether the kernel segments packets after it has encrypted them.

use serde::{Deserialize, Serialize};

/// The result of testing the kernel's ESP offload. With every result except `Enabled`, the node
/// segments packets before it encrypts them, which is safe but slower.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EspOffload {
    Enabled,
    /// The kernel did not use offload, usually because `esp4_offload` is not loaded.
    Unavailable,
    /// The kernel gave several segments the same nonce.
    RepeatsNonces,
    /// The kernel dropped the GSO packets.
    DropsPackets,
    /// The test could not run.
    ProbeFailed,
    /// The node has no IPv4 VTEP, and ESP over IPv6 never gets GSO packets.
    Ipv6Only,
    /// Traffic control or a firewall rule may copy packets, and a copy of a GSO packet would repeat nonces.
    PacketsCopied,
    #[serde(other)]
    Unknown,
}

impl EspOffload {
    /// Returns whether the test found a fault that only a kernel update removes.
    pub const fn is_kernel_bug(self) -> bool {
        matches!(self, Self::RepeatsNonces | Self::DropsPackets)
    }

    /// Describes which path packets take, and why.
    pub fn describe(self) -> String {
        let reason = match self {
            Self::Enabled => {
                return "GSO is on for ESP over IPv4: the kernel passed the offload test".into();
            }
            Self::Unavailable => "esp4_offload is not loaded, or the kernel does not use it",
            Self::RepeatsNonces => "with GSO, this kernel's ESP offload repeats AES-GCM nonces",
            Self::DropsPackets => "this kernel's ESP offload drops GSO packets",
            Self::ProbeFailed => "the test of the kernel's ESP offload could not run",
            Self::PacketsCopied => "GSO is not safe while the host may copy packets",
            Self::Ipv6Only => "GSO is not safe for ESP over IPv6",
            Self::Unknown => "the agent gave a reason that this release does not know",
        };
        format!("packets are segmented before encryption: {reason}")
    }
}
