//! The inputs of a compilation, and the properties that all stages derive from them.

use crate::{
    desired::DataPlane,
    objects::{PacketMark, SharedFirewall},
    underlay::UnderlayState,
};

/// A desired data plane, and the state of the host for which it is compiled.
#[derive(Clone, Copy)]
pub struct Inputs<'a> {
    pub desired: &'a DataPlane,
    pub underlay: &'a UnderlayState,
}

impl Inputs<'_> {
    /// Whether an encrypted network is desired. If so, the barriers against unencrypted leaks are
    /// installed even if that network cannot be opened.
    pub fn has_encrypted_network(self) -> bool {
        self.desired.needs_ipsec()
    }

    /// Whether an encrypted network is desired and the kernel supports IPsec.
    pub fn has_ipsec(self) -> bool {
        self.underlay.features.ipsec && self.has_encrypted_network()
    }

    /// Returns the firewall settings for sharing the UDP port with VXLAN devices of other software,
    /// or `None` if the port is not shared.
    pub fn shared_firewall(self) -> Option<SharedFirewall> {
        self.underlay.shared_port.as_ref()?;
        let mark = &self.desired.settings.mark;
        Some(SharedFirewall {
            mark: PacketMark {
                value: mark.value,
                mask: mark.fixed_mask(),
            },
            encrypted: self.has_encrypted_network(),
        })
    }
}
