//! The kernel's build options that the overlay uses, and whether this host has them.
//!
//! Each option is tried in a temporary network namespace, because vendors backport features and
//! omit options regardless of the version. Encryption and flowtables have their own probes, in
//! [`overlay_kernel::probes::features`].

use std::{io, path::Path};

use overlay_dataplane::underlay::ForbiddenModule;
use overlay_firewall::{self as firewall, nftables::module, probe::NftFeature};
use overlay_kernel::{
    bpf,
    modules::inventory::Inventory,
    probes::{
        option_probe::Probe,
        probe_thread::{run_on_thread, unshare_network},
    },
};
use overlay_nftables::Component;
use overlay_primitives::address::{family::Family, port::Protocol};

/// A feature that a kernel can be built without.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KernelOption {
    /// The name in the kernel's configuration, or a description if the feature has none.
    pub name: &'static str,
    /// The modules that the feature needs unless they are built in, each with the alias by which
    /// the kernel requests it.
    modules: &'static [(&'static str, &'static str)],
    /// The uses of the feature, as a noun phrase.
    pub purpose: &'static str,
    /// Whether ordinary networks need the feature, as opposed to an uncommon setup.
    pub is_required: bool,
    probe: Probe,
}

pub const OPTIONS: [KernelOption; 21] = [
    KernelOption {
        name: "CONFIG_VETH",
        modules: &[("veth", "rtnl-link-veth")],
        purpose: "every network",
        is_required: true,
        probe: Probe::Veth,
    },
    KernelOption {
        name: "CONFIG_VXLAN",
        modules: &[("vxlan", "rtnl-link-vxlan")],
        purpose: "every network",
        is_required: true,
        probe: Probe::Vxlan,
    },
    KernelOption {
        name: "CONFIG_XFRM_USER",
        modules: &[("xfrm_user", "net-pf-16-proto-6")],
        purpose: "every network",
        is_required: true,
        probe: Probe::XfrmSocket,
    },
    KernelOption {
        name: "NTF_EXT_MANAGED (managed neighbour entries, from Linux 5.16)",
        modules: &[],
        purpose: "traffic between hosts",
        is_required: true,
        probe: Probe::ManagedNeighbour,
    },
    KernelOption {
        name: "CONFIG_NET_SCH_INGRESS with CONFIG_NET_CLS_BPF",
        modules: &[
            ("sch_ingress", "net-sch-clsact"),
            ("cls_bpf", "net-cls-bpf"),
        ],
        purpose: "attaching BPF programs without TCX",
        is_required: true,
        probe: Probe::Clsact,
    },
    KernelOption {
        name: "CONFIG_IP_MULTIPLE_TABLES",
        modules: &[],
        purpose: "routing rules for IPv4",
        is_required: true,
        probe: Probe::RoutingRule(Family::V4),
    },
    KernelOption {
        name: "CONFIG_IPV6_MULTIPLE_TABLES",
        modules: &[],
        purpose: "routing rules for IPv6",
        is_required: false,
        probe: Probe::RoutingRule(Family::V6),
    },
    KernelOption {
        name: "CONFIG_NF_TABLES_INET",
        modules: &[],
        purpose: "encrypted networks and gateways",
        is_required: true,
        probe: Probe::Nft(NftFeature::InetFamily),
    },
    KernelOption {
        name: "CONFIG_NFT_CT",
        modules: &[module(Component::Conntrack)],
        purpose: "encrypted networks and gateways",
        is_required: true,
        probe: Probe::Nft(NftFeature::Conntrack),
    },
    KernelOption {
        name: "CONFIG_NFT_OBJREF",
        modules: &[module(Component::NamedCounter)],
        purpose: "encrypted networks",
        is_required: true,
        probe: Probe::Nft(NftFeature::NamedCounter),
    },
    KernelOption {
        name: "CONFIG_NFT_FIB_INET",
        modules: &[
            module(Component::Fib),
            ("nft_fib_ipv4", "nft-expr-2-fib"),
            ("nft_fib_ipv6", "nft-expr-10-fib"),
            ("nft_fib", "nft_fib"),
        ],
        purpose: "gateways, egress and published ports",
        is_required: true,
        probe: Probe::Nft(NftFeature::Fib),
    },
    KernelOption {
        name: "CONFIG_NFT_NAT",
        modules: &[module(Component::Nat), module(Component::NatChain)],
        purpose: "published ports and DNS redirection",
        is_required: true,
        probe: Probe::Nft(NftFeature::Nat),
    },
    KernelOption {
        name: "CONFIG_NFT_MASQ",
        modules: &[module(Component::Masquerade), module(Component::NatChain)],
        purpose: "egress and published ports",
        is_required: true,
        probe: Probe::Nft(NftFeature::Masquerade),
    },
    KernelOption {
        name: "CONFIG_NF_CONNTRACK_MARK",
        modules: &[module(Component::Conntrack)],
        purpose: "gateways on a host with several uplinks or with owned subnets",
        is_required: false,
        probe: Probe::Nft(NftFeature::ConntrackMark),
    },
    KernelOption {
        name: "CONFIG_NFT_COMPAT with CONFIG_NETFILTER_XT_MARK",
        modules: &[module(Component::Xtables), module(Component::MarkMatch)],
        purpose: "accept rules in the chains of iptables-nft",
        is_required: false,
        probe: Probe::Nft(NftFeature::MarkMatch),
    },
    KernelOption {
        name: "CONFIG_NF_CT_NETLINK",
        modules: &[("nf_conntrack_netlink", "nfnetlink-subsys-1")],
        purpose: "the flowtable, and redirecting existing clients when a published port changes",
        is_required: false,
        probe: Probe::ConntrackSocket,
    },
    KernelOption {
        name: "CONFIG_INET_DIAG",
        modules: &[("tcp_diag", "net-pf-16-proto-4-type-2-6")],
        purpose: "readiness checks of TCP services",
        is_required: false,
        probe: Probe::SocketDiagnostics(Protocol::Tcp),
    },
    KernelOption {
        name: "CONFIG_INET_UDP_DIAG",
        modules: &[("udp_diag", "net-pf-16-proto-4-type-2-17")],
        purpose: "readiness checks of UDP services",
        is_required: false,
        probe: Probe::SocketDiagnostics(Protocol::Udp),
    },
    KernelOption {
        name: "CONFIG_MACVLAN",
        modules: &[("macvlan", "rtnl-link-macvlan"), ("veth", "rtnl-link-veth")],
        purpose: "limits on the traffic that a container sends",
        is_required: false,
        probe: Probe::Macvlan,
    },
    KernelOption {
        name: "CONFIG_PACKET",
        modules: &[("af_packet", "net-pf-17")],
        purpose: "the tests that enable faster data paths",
        is_required: false,
        probe: Probe::PacketSocket,
    },
    KernelOption {
        name: "CONFIG_XFRM_STATISTICS",
        modules: &[],
        purpose: "counting the packets that fail encryption or decryption",
        is_required: false,
        probe: Probe::XfrmStatistics,
    },
];

impl KernelOption {
    pub fn module_names(&self) -> Vec<&'static str> {
        self.modules.iter().map(|(name, _)| *name).collect()
    }
}

/// Whether this host can use a [`KernelOption`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OptionState {
    Works,
    /// The option's modules are installed. It was not tried, because that would load them.
    Installed,
    Forbidden(ForbiddenModule),
    /// The probe failed with this error.
    Missing(String),
}

/// Returns the state of each option that matters on this host. Requires root.
///
/// A probe loads a module only if the kernel finds one that `modules.dep` does not list. The kernel
/// then runs the host's modprobe, which applies the host's rules.
pub async fn inspect() -> io::Result<Vec<(KernelOption, OptionState)>> {
    let has_ipv6 = Path::new("/proc/sys/net/ipv6").exists();
    let has_tcx = bpf::supports_tcx().unwrap_or(false);
    // A kernel without nftables has one fault, not one for each expression.
    let has_nft = firewall::is_nft_available().await;
    let matters = move |option: &KernelOption| match option.probe {
        Probe::Clsact => !has_tcx,
        Probe::RoutingRule(Family::V6) => has_ipv6,
        Probe::Nft(_) => has_nft,
        _ => true,
    };
    run_on_thread(async move || -> io::Result<_> {
        unshare_network()?;
        let inventory = Inventory::read();
        let mut states = Vec::new();
        for option in OPTIONS.into_iter().filter(matters) {
            let state = match inventory.forbidden(option.modules) {
                Some(module) => OptionState::Forbidden(module),
                None if inventory.needs_loading(&option.module_names()) => OptionState::Installed,
                None => match option.probe.run().await {
                    Ok(()) => OptionState::Works,
                    Err(error) => match inventory.unloadable(option.modules) {
                        Some(module) => OptionState::Forbidden(module),
                        None => OptionState::Missing(error.to_string()),
                    },
                },
            };
            states.push((option, state));
        }
        Ok(states)
    })
    .await?
}
