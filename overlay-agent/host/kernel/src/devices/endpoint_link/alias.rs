//! Stores an endpoint's namespace reference and interface name in the alias (`IFLA_IFALIAS`) of its
//! host-side device, because the kernel has no other record of them.

use std::{fmt, path::PathBuf};

use overlay_dataplane::desired::NetnsRef;

use crate::devices::links::ENDPOINT_ALIAS_PREFIX as PREFIX;

/// Maximum length of an alias in bytes: `IFALIASZ` from linux/if.h, minus the terminating NUL.
pub(super) const MAX_LEN: usize = 255;

/// The interface name and network namespace that were requested for an endpoint's container side.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Alias {
    pub(super) interface: String,
    pub(super) netns: NetnsRef,
}

impl Alias {
    /// Parses a device alias. Returns `None` if the alias is not in the agent's format.
    pub(super) fn parse(alias: &str) -> Option<Self> {
        let (interface, netns) = alias.strip_prefix(PREFIX)?.split_once(' ')?;
        let (kind, netns) = netns.strip_prefix("netns-")?.split_once('=')?;
        Some(Self {
            interface: interface.strip_prefix("interface=")?.to_owned(),
            netns: match kind {
                "name" => NetnsRef::Name(netns.to_owned()),
                "pid" => NetnsRef::Pid(netns.parse().ok()?),
                "path" => NetnsRef::Path(PathBuf::from(netns)),
                "engine" => NetnsRef::Runtime(netns.parse().ok()?),
                "of" if netns == "host" => NetnsRef::Host,
                _ => return None,
            },
        })
    }
}

impl fmt::Display for Alias {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}interface={} netns-", self.interface)?;
        match &self.netns {
            NetnsRef::Name(name) => write!(f, "name={name}"),
            NetnsRef::Pid(pid) => write!(f, "pid={pid}"),
            NetnsRef::Path(path) => write!(f, "path={}", path.display()),
            NetnsRef::Runtime(mac) => write!(f, "engine={mac}"),
            NetnsRef::Host => f.write_str("of=host"),
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_ebpf::abi::MacAddr;

    use super::*;

    #[test]
    fn endpoint_interface_alias_round_trips() {
        for netns in [
            NetnsRef::Name("blue".to_owned()),
            NetnsRef::Pid(4711),
            NetnsRef::Path("/run/a b=c/ns".into()),
            NetnsRef::Host,
            NetnsRef::Runtime(MacAddr([2, 0x42, 10, 0, 9, 2])),
        ] {
            let alias = Alias {
                interface: "eth0".to_owned(),
                netns,
            };
            assert_eq!(Alias::parse(&alias.to_string()), Some(alias));
        }
    }

    #[test]
    fn interface_alias_of_other_software_is_rejected() {
        for alias in [
            "",
            "uplink",
            "overlay endpoint x",
            "overlay endpoint interface=a netns-x=y",
        ] {
            assert_eq!(Alias::parse(alias), None, "{alias:?}");
        }
    }
}
