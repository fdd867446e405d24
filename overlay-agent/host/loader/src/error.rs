//! The error type for operations on BPF programs, links and maps.

use std::{fmt, io, path::PathBuf, time::Duration};

use aya::{EbpfError, maps::MapError, programs::ProgramError};
use overlay_primitives::diagnostic::REMEDY;

use super::netlink::NetlinkError;

/// An error from loading, attaching or accessing the data plane's BPF programs and maps.
#[derive(Debug, thiserror::Error)]
pub enum BpfError {
    /// The embedded bytes are not a valid BPF object.
    #[error("cannot parse the BPF object: {0}")]
    Object(String),

    /// The BPF object lacks a map or program, because it is from a different build than the agent.
    #[error(
        "the BPF object has no {kind} `{name}`{REMEDY}build the agent and the BPF object from \
         the same source with `cargo xtask build`"
    )]
    Missing {
        /// "map" or "program".
        kind: &'static str,
        name: &'static str,
    },

    /// A map's definition in the BPF object differs from the agent's ABI.
    #[error(
        "map `{map}` in the BPF object has {property} {found}, but this agent's ABI requires \
         {expected}{REMEDY}build the agent and the BPF object from the same source with `cargo \
         xtask build`"
    )]
    ObjectMapMismatch {
        map: &'static str,
        property: &'static str,
        found: String,
        expected: String,
    },

    /// Another process holds the lock on the pin directory.
    #[error(
        "the data plane at {} is managed by another process{}, which did not release the lock {} \
         within {waited:?}{REMEDY}stop that process or wait for it to exit",
        root.display(), holder.map(|pid| format!(" (pid {pid})")).unwrap_or_default(), lock.display()
    )]
    Locked {
        root: PathBuf,
        lock: PathBuf,
        holder: Option<u32>,
        waited: Duration,
    },

    /// A file or directory operation failed.
    #[error("cannot {attempt} {}: {source}", path.display())]
    Io {
        attempt: &'static str,
        path: PathBuf,
        source: io::Error,
    },

    /// The pin directory is not on a BPF file system.
    #[error(
        "{} is not on a BPF file system{REMEDY}choose a directory under /sys/fs/bpf, or mount a \
         BPF file system there (`mount -t bpf bpf DIRECTORY`)",
        .0.display()
    )]
    NotBpffs(PathBuf),

    /// Another user could modify the pin directory.
    #[error("the BPF pin directory {} has an unsafe owner or mode (user {uid}, mode \
         {mode:o}){REMEDY}remove the directory, or change its owner and mode so that only the \
         current user can write to it", path.display())]
    UnsafeOwner { path: PathBuf, uid: u32, mode: u32 },

    /// The pin directory holds a data plane with a different map ABI version.
    #[error(
        "{} contains a data plane with ABI version {found}, but this agent uses version \
         {expected}{REMEDY}run an agent with the matching ABI version, or remove the data plane \
         with `overlay dataplane clear` (this stops its traffic)",
        root.display()
    )]
    AbiMismatch {
        root: PathBuf,
        found: String,
        expected: u32,
    },

    /// A pin is missing: the data plane is not loaded, or its load was interrupted.
    #[error("no pinned {kind} `{name}` at {}{REMEDY}load the data plane with `overlay dataplane apply`", path.display())]
    NotPinned {
        kind: &'static str,
        name: &'static str,
        path: PathBuf,
    },

    /// A pinned map cannot be reused, because its type, sizes or flags differ from the expected
    /// ones.
    #[error(
        "pinned map `{map}` has {property} {found}, expected {expected}{REMEDY}{remedy}, or remove \
         the data plane with `overlay dataplane clear` and apply it again (this interrupts its \
         traffic)"
    )]
    MapMismatch {
        map: &'static str,
        property: &'static str,
        found: String,
        expected: String,
        remedy: String,
    },

    /// The object could not be loaded, before any program was verified.
    #[error("cannot load the BPF object: {}", format_error_chain(.0))]
    Load(#[source] EbpfError),

    /// The BPF verifier rejected a program.
    #[error(
        "the kernel rejected BPF program `{program}`: {source}; last lines of the verifier \
         log:\n{log}"
    )]
    Verifier {
        program: &'static str,
        source: io::Error,
        /// The last lines of the verifier log.
        log: String,
    },

    /// The verifier rejected a program on a kernel without BTF. Before Linux 6.8, it needs the
    /// kernel's BTF to recognize the context that the programs pass to their global functions.
    #[error(
        "the kernel rejected BPF program `{program}`, because the kernel has no BTF \
         (/sys/kernel/btf/vmlinux){REMEDY}use Linux 6.8 or later, or a kernel that is built with \
         CONFIG_DEBUG_INFO_BTF"
    )]
    NoKernelBtf { program: &'static str },

    /// An operation on a program failed.
    #[error(
        "cannot {attempt} BPF program `{program}`: {}",
        format_error_chain(source)
    )]
    Program {
        attempt: &'static str,
        program: &'static str,
        source: ProgramError,
    },

    /// An operation on a pinned object failed.
    #[error("cannot {attempt} {}: {source}", path.display())]
    Pin {
        attempt: &'static str,
        path: PathBuf,
        source: io::Error,
    },

    /// Attaching, detaching or querying a program on a device failed.
    #[error("cannot {attempt} BPF program `{program}` on {device} (ifindex {ifindex}, {hook}): \
         {source}{}", hint.map(|hint| format!("; {hint}")).unwrap_or_default())]
    Attach {
        /// The failed operation: "attach", "detach" or "query".
        attempt: &'static str,
        program: &'static str,
        device: String,
        ifindex: u32,
        hook: &'static str,
        source: io::Error,
        hint: Option<&'static str>,
    },

    /// Other software's XDP program is attached to the device.
    #[error(
        "{device} already runs XDP program {program} in {mode} mode{REMEDY}detach that program \
         with `ip link set dev {device} xdp off` (or stop the software that attached it), or set \
         `xdp = off`"
    )]
    ForeignXdp {
        device: String,
        program: ForeignProgram,
        mode: &'static str,
    },

    /// The pinned link belongs to a device with the same ifindex in another network namespace.
    #[error(
        "the BPF link at {} belongs to a device in another network namespace: use a separate pin \
         directory for the data plane of each namespace",
        pin.display()
    )]
    OtherNamespace { pin: PathBuf },

    /// An rtnetlink request failed.
    #[error("cannot {attempt}: {source}")]
    Netlink {
        attempt: String,
        source: NetlinkError,
    },

    /// The map has reached its maximum number of entries.
    #[error(
        "BPF map `{map}` is full ({capacity} entries){REMEDY}{}",
        full_map_remedy(*setting)
    )]
    MapFull {
        map: &'static str,
        capacity: u32,
        setting: Option<&'static str>,
    },

    /// A map of the network policies is full, and has no setting for its size.
    #[error(
        "BPF map `{map}` is full{REMEDY}remove or simplify the network policies that select this \
         host's endpoints"
    )]
    PolicyMapFull { map: &'static str },

    /// The kernel provided no random numbers.
    #[error("cannot get random numbers for the BPF map `policy_state`: {0}")]
    Random(getrandom::Error),

    /// A map operation failed.
    #[error("cannot {attempt} BPF map `{map}`: {}", format_error_chain(source))]
    Map {
        attempt: &'static str,
        map: &'static str,
        source: MapError,
    },

    /// A map entry's bytes are not a valid key or value of the map's type.
    #[error(
        "BPF map `{map}` contains an invalid {part} ({reason}) at key {key}, written by other \
         software{REMEDY}delete the entry with bpftool, or run `overlay dataplane clear`"
    )]
    InvalidEntry {
        map: &'static str,
        /// "key" or "value".
        part: &'static str,
        /// The key's bytes in hexadecimal.
        key: String,
        reason: String,
    },

    /// The map was written to faster than it could be read.
    #[error("BPF map `{0}` kept changing while it was being read{REMEDY}try again")]
    ConcurrentModification(&'static str),

    /// `overlay-ebpf` was built without its `aya-log` feature.
    #[error(
        "the BPF programs pinned under {} were built without logging{REMEDY}build with `cargo \
         xtask build --log` and apply the data plane again with the resulting `overlay` binary, \
         or use `overlay dataplane events` to see sampled drops",
        .0.display()
    )]
    NoLogs(PathBuf),

    /// A ring buffer record is not a valid drop event.
    #[error("BPF map `events` contains a record that is not a valid drop event ({0})")]
    InvalidEvent(String),

    /// Probing for a kernel feature failed.
    #[error("cannot probe the kernel for {feature}: {source}")]
    Probe {
        feature: &'static str,
        source: io::Error,
    },
}

impl BpfError {
    pub(super) fn io(
        attempt: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io {
            attempt,
            path,
            source,
        }
    }

    pub(super) fn map(
        attempt: &'static str,
        map: &'static str,
    ) -> impl Fn(MapError) -> Self + Copy {
        move |source| Self::Map {
            attempt,
            map,
            source,
        }
    }

    pub(super) fn program(
        attempt: &'static str,
        program: &'static str,
    ) -> impl Fn(ProgramError) -> Self + Copy {
        move |source| Self::Program {
            attempt,
            program,
            source,
        }
    }

    pub(super) const fn missing_map(name: &'static str) -> Self {
        Self::Missing { kind: "map", name }
    }

    pub(super) const fn missing_program(name: &'static str) -> Self {
        let kind = "program";
        Self::Missing { kind, name }
    }

    pub(super) fn netlink(attempt: impl Into<String>) -> impl FnOnce(NetlinkError) -> Self {
        let attempt = attempt.into();
        move |source| Self::Netlink { attempt, source }
    }

    pub(super) fn pin(
        attempt: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Pin {
            attempt,
            path,
            source,
        }
    }
}

/// A BPF program that other software loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignProgram {
    /// The kernel's program ID, as accepted by `bpftool prog show id`.
    pub id: u32,
    /// The program's name, at most 15 characters. Empty if its loader did not set a name.
    pub name: String,
}

impl fmt::Display for ForeignProgram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.is_empty() {
            write!(f, "with id {}", self.id)
        } else {
            write!(f, "`{}` (id {})", self.name, self.id)
        }
    }
}

fn full_map_remedy(setting: Option<&str>) -> String {
    match setting {
        Some(setting) => format!(
            "increase `map_sizes.{setting}`, run `overlay dataplane clear`, and apply the data \
             plane again"
        ),
        None => "remove unused services or endpoints, because no setting enlarges this map".into(),
    }
}

/// Formats an error with all its causes, because aya's errors expose their cause only through
/// `source`.
fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        let cause = error.to_string();
        if !text.ends_with(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
        source = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_map_names_a_setting_only_if_it_has_one() {
        for setting in [Some("peers"), None] {
            let error = BpfError::MapFull {
                map: "a",
                capacity: 1,
                setting,
            };
            assert_eq!(error.to_string().contains("map_sizes"), setting.is_some());
        }
    }
}
