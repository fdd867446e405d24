//! Where the loads run, with which encryption, and in which time.

use std::fmt;

/// One table of the result.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    clap::ValueEnum,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Setting {
    /// Plain networks on the running kernel
    PlainHere,
    /// Plain networks in the VM that counts instructions
    PlainCounted,
    /// ESP with the null cipher in the VM that counts instructions
    NullCounted,
    /// Plain networks in such a VM with Debian's newest kernel
    PlainNewest,
    /// ESP with the null cipher there
    NullNewest,
    /// Plain networks over a wire that takes 9,000 bytes, in the VM that counts instructions
    PlainJumbo,
    /// ESP with the null cipher over such a wire
    NullJumbo,
    /// AES-256-GCM, and WireGuard, in the VM that counts instructions
    AesGcmCounted,
    /// AES-256-GCM, and WireGuard, in the VM in wall time
    AesGcmWall,
}

impl Setting {
    pub const ALL: [Self; 9] = [
        Self::PlainHere,
        Self::PlainCounted,
        Self::NullCounted,
        Self::PlainNewest,
        Self::NullNewest,
        Self::PlainJumbo,
        Self::NullJumbo,
        Self::AesGcmCounted,
        Self::AesGcmWall,
    ];

    /// As in the files.
    pub fn name(self) -> &'static str {
        match self {
            Self::PlainHere => "plain-here",
            Self::PlainCounted => "plain-counted",
            Self::NullCounted => "null-counted",
            Self::PlainNewest => "plain-newest",
            Self::NullNewest => "null-newest",
            Self::PlainJumbo => "plain-jumbo",
            Self::NullJumbo => "null-jumbo",
            Self::AesGcmCounted => "aes-gcm-counted",
            Self::AesGcmWall => "aes-gcm-wall",
        }
    }

    /// As a heading.
    pub fn title(self) -> &'static str {
        match self {
            Self::PlainHere => "Plain, running kernel, wall time",
            Self::PlainCounted => "Plain, VM, instructions",
            Self::NullCounted => "Encrypted with the null cipher, VM, instructions",
            Self::PlainNewest => "Plain, newest kernel, VM, instructions",
            Self::NullNewest => "Encrypted with the null cipher, newest kernel, VM, instructions",
            Self::PlainJumbo => "Plain, wire of MTU 9000, VM, instructions",
            Self::NullJumbo => "Encrypted with the null cipher, wire of MTU 9000, VM, instructions",
            Self::AesGcmCounted => "Encrypted with AES-256-GCM, VM, instructions",
            Self::AesGcmWall => "Encrypted with AES-256-GCM, VM, wall time under emulation",
        }
    }

    /// The cipher, as `overlay-bench` names it.
    pub fn cipher(self) -> &'static str {
        match self {
            Self::PlainHere | Self::PlainCounted | Self::PlainNewest | Self::PlainJumbo => "plain",
            Self::NullCounted | Self::NullNewest | Self::NullJumbo => "null",
            Self::AesGcmCounted | Self::AesGcmWall => "aes-gcm",
        }
    }

    /// Whether it runs in a VM, and one whose time counts instructions.
    pub fn is_counted(self) -> bool {
        !matches!(self, Self::PlainHere | Self::AesGcmWall)
    }

    /// Of one on the newest kernel, the same on the usual kernel of the VM.
    pub fn on_stable(self) -> Option<Self> {
        match self {
            Self::PlainNewest => Some(Self::PlainCounted),
            Self::NullNewest => Some(Self::NullCounted),
            _ => None,
        }
    }

    /// Largest IP packet on the wire, bytes.
    pub fn wire_mtu(self) -> u32 {
        match self {
            Self::PlainJumbo | Self::NullJumbo => 9000,
            _ => 1500,
        }
    }

    pub fn is_here(self) -> bool {
        self == Self::PlainHere
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
