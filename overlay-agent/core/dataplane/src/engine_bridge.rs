//! The observed state of the bridge through which Docker provides egress and published ports.

use std::collections::BTreeMap;

use overlay_ebpf::abi::MacAddr;

/// The name of the bridge, and of its Docker network.
pub const ENGINE_BRIDGE: &str = "docker_gwbridge";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineBridge {
    pub ifindex: u32,
    pub mac: MacAddr,
    /// The bridge's ports, keyed by device name.
    pub ports: BTreeMap<String, Port>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    pub ifindex: u32,
    /// The name and ifindex of the host-side device of each endpoint in the port's container. `None`
    /// until Docker has moved the port's peer into a container.
    pub endpoints: Option<BTreeMap<String, u32>>,
}
