//! The packet mark that keeps traffic out of the routes that a host has chosen, such as an exit node.

/// The agent's sockets have this mark, because the tunnel to a router could otherwise depend on itself. It
/// has none of the bits that kube-proxy, Calico, Cilium, Tailscale and the CNI plugin `portmap` test.
pub const BYPASS_MARK: u32 = 0x1040;
