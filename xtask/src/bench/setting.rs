//! Benchmark settings. A setting is a combination of kernel, cipher, MTU and clock (wall-clock time
//! or instruction count).

use std::fmt;

/// The conditions under which the traffic loads run. Each setting produces one result table.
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
    /// AES-256-GCM and WireGuard on a real CPU, in wall-clock time. Uses the host's kernel if that
    /// has ESP, and otherwise user-mode Linux
    #[value(alias = "aes-gcm-wall")]
    #[serde(alias = "aes-gcm-wall")]
    AesGcmNative,
    /// Unencrypted network on the host's kernel, in wall-clock time
    PlainHere,
    /// Unencrypted network in a VM, in counted instructions
    PlainCounted,
    /// ESP with the null cipher in a VM, in counted instructions
    NullCounted,
    /// Like plain-counted, on Debian's newest kernel
    PlainNewest,
    /// Like null-counted, on Debian's newest kernel
    NullNewest,
    /// Like plain-counted, with an underlay MTU of 9000
    PlainJumbo,
    /// Like null-counted, with an underlay MTU of 9000
    NullJumbo,
    /// AES-256-GCM and WireGuard in a VM, in counted instructions
    AesGcmCounted,
    /// Like aes-gcm-counted, on Debian's newest kernel
    AesGcmNewest,
    /// Same-host traffic, egress and a published port against Docker's bridge network, on
    /// Debian's newest kernel, in counted instructions. Ignores --loads and --competitors
    BridgeNewest,
}

impl Setting {
    pub const ALL: [Self; 11] = [
        Self::AesGcmNative,
        Self::PlainHere,
        Self::PlainCounted,
        Self::NullCounted,
        Self::PlainNewest,
        Self::NullNewest,
        Self::PlainJumbo,
        Self::NullJumbo,
        Self::AesGcmCounted,
        Self::AesGcmNewest,
        Self::BridgeNewest,
    ];

    /// Returns the name that identifies the setting in result files and on the command line.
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
            Self::AesGcmNewest => "aes-gcm-newest",
            Self::AesGcmNative => "aes-gcm-native",
            Self::BridgeNewest => "bridge-newest",
        }
    }

    /// Returns the section heading for the report.
    pub fn title(self) -> &'static str {
        match self {
            Self::PlainHere => "Unencrypted, host kernel, wall-clock time",
            Self::PlainCounted => "Unencrypted, counted instructions",
            Self::NullCounted => "ESP with the null cipher, counted instructions",
            Self::PlainNewest => "Unencrypted, newest kernel, counted instructions",
            Self::NullNewest => "ESP with the null cipher, newest kernel, counted instructions",
            Self::PlainJumbo => "Unencrypted, underlay MTU 9000, counted instructions",
            Self::NullJumbo => "ESP with the null cipher, underlay MTU 9000, counted instructions",
            Self::AesGcmCounted => "Encrypted with AES-256-GCM, counted instructions",
            Self::AesGcmNewest => "Encrypted with AES-256-GCM, newest kernel, counted instructions",
            Self::AesGcmNative => "Encrypted with AES-256-GCM, wall-clock time",
            Self::BridgeNewest => "Paths without a tunnel, newest kernel, counted instructions",
        }
    }

    /// Returns the value for the `--cipher` option of `overlay-bench`.
    pub fn cipher(self) -> &'static str {
        match self {
            Self::PlainHere
            | Self::PlainCounted
            | Self::PlainNewest
            | Self::PlainJumbo
            | Self::BridgeNewest => "plain",
            Self::NullCounted | Self::NullNewest | Self::NullJumbo => "null",
            Self::AesGcmCounted | Self::AesGcmNewest | Self::AesGcmNative => "aes-gcm",
        }
    }

    /// Whether the setting runs in a VM whose clock is derived from the instruction count.
    pub fn is_counted(self) -> bool {
        !matches!(self, Self::PlainHere | Self::AesGcmNative)
    }

    pub fn uses_newest_kernel(self) -> bool {
        self == Self::BridgeNewest || self.stable_counterpart().is_some()
    }

    /// For a setting that uses the newest kernel, returns the equivalent setting on the default VM
    /// kernel.
    pub fn stable_counterpart(self) -> Option<Self> {
        match self {
            Self::PlainNewest => Some(Self::PlainCounted),
            Self::NullNewest => Some(Self::NullCounted),
            Self::AesGcmNewest => Some(Self::AesGcmCounted),
            _ => None,
        }
    }

    /// Returns the underlay MTU, in bytes.
    pub fn wire_mtu(self) -> u32 {
        match self {
            Self::PlainJumbo | Self::NullJumbo => 9000,
            _ => 1500,
        }
    }

    /// Whether the setting runs many short rounds of the batched loads. Its ratios compare the
    /// samples of the same round, which cancels slow changes in the machine's speed.
    pub fn is_batched(self) -> bool {
        self == Self::AesGcmNative
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
