//! Describes how other CNI plugins, or an administrator's `tc` commands, configure an endpoint's
//! devices.

use serde::{Deserialize, Serialize};

/// The standard CNI plugins and other software that may run after `ovl` for an endpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChainedPlugins {
    /// `bandwidth` works only with a veth pair, whose host side must not have a clsact qdisc.
    pub bandwidth: bool,
    /// Whether `bandwidth` is certain to limit the traffic that the endpoint sends.
    pub egress_limit: bool,
    /// `portmap` needs `route_localnet` on the gateway, for connections to 127.0.0.1.
    pub portmap: bool,
    /// `tuning` may lower the MTU of the container's interface.
    pub tuning: bool,
    /// A sandbox runtime may move the container's addresses into its own network stack.
    pub sandbox: bool,
}

impl ChainedPlugins {
    /// ASCII "ovl" in the upper three bytes of a device group. The lowest byte holds the flags.
    const GROUP_BASE: u32 = 0x6f76_6c00;

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Encodes the flags as the group (`IFLA_GROUP`) of the host-side device, so that they can be
    /// observed. The device's alias cannot hold them, because earlier releases must still parse it.
    pub fn to_device_group(self) -> u32 {
        let flags = [
            self.bandwidth,
            self.egress_limit,
            self.portmap,
            self.tuning,
            self.sandbox,
        ];
        let bits = (0..).zip(flags).map(|(bit, set)| u32::from(set) << bit);
        match bits.sum::<u32>() {
            0 => 0,
            bits => Self::GROUP_BASE | bits,
        }
    }

    /// The inverse of [`Self::to_device_group`]. A group of other software has no flags.
    pub fn from_device_group(group: u32) -> Self {
        let has = |bit: u32| group & !0xff == Self::GROUP_BASE && group & (1 << bit) != 0;
        Self {
            bandwidth: has(0),
            egress_limit: has(1),
            portmap: has(2),
            tuning: has(3),
            sandbox: has(4),
        }
    }
}

/// The traffic control that other software has configured on an endpoint's host-side device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Shaping {
    /// Whether the device has a root qdisc, which frames to the container must pass.
    pub to_container: bool,
    /// Whether the device is a veth with an `ingress` qdisc, which frames from the container must
    /// pass, or already has an upper device.
    pub from_container: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chained_plugins_round_trip_through_the_device_group() {
        for bits in 1..32 {
            let group = ChainedPlugins::GROUP_BASE | bits;
            let plugins = ChainedPlugins::from_device_group(group);
            assert_eq!(plugins.to_device_group(), group);
            assert!(ChainedPlugins::from_device_group(bits).is_empty());
        }
        assert_eq!(ChainedPlugins::default().to_device_group(), 0);
    }
}
