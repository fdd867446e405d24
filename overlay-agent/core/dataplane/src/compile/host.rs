//! Compiles the host's objects: devices, sysctls, firewall rules, neighbour entries, endpoint
//! devices and BPF program attachments.

use std::collections::BTreeSet;

use overlay_ebpf::packet::mtu::MIN_INNER_MTU_IPV6;
use overlay_primitives::diagnostic::ProblemCode;

use super::{plan::Plan, replies::ReplyRoutes, route_selection, routing, shaping};
use crate::{
    desired::{NetnsRef, Route, XdpMode, datagrams_if_id},
    endpoint_name::{host_device_name, upper_device_name},
    loopback::{LOOPBACK_SYSCTLS, LoopbackState},
    objects::{
        Attachment, DATAGRAM_DEVICE, DeviceAddress, EndpointLink, Firewall, FirewallLayout,
        FlowTable, GRO_DEVICE, HOP_DEVICE, Link, Neighbour, Objects, PacketMark, Program,
        REENTRY_DEVICE, SHARED_GRO_DEVICE, SPLIT_DEVICE, WRAP_DEVICE, XFRM_DEVICE,
    },
    problem::{Problem, ProblemSubject},
};

/// MTU of the overlay's own devices. It is the kernel's maximum (`ETH_MAX_MTU`), so that only the
/// underlay route limits the packet size.
const DEVICE_MTU: u32 = 65535;

/// The "IPv4 dummy address" (RFC 7600 section 4.8), which is assigned to [`REENTRY_DEVICE`].
///
/// The device uses loose reverse-path filtering, which drops all packets on a device without an
/// address (`__fib_validate_source`, net/ipv4/fib_frontend.c).
const DUMMY_ADDRESS: std::net::Ipv4Addr = std::net::Ipv4Addr::new(192, 0, 0, 8);

/// Adds the host's objects to `objects`. `observed` holds the objects that are currently in the
/// kernel.
pub fn compile(
    plan: &Plan<'_>,
    observed: &Objects,
    objects: &mut Objects,
    problems: &mut Vec<Problem>,
) {
    compile_links(plan, objects);
    compile_sysctls(plan, objects);
    if plan.underlay.features.nft {
        objects.firewall = Some(compile_firewall(plan));
        let use_flow_table = plan.ipsec && !plan.underlay.flow_table_rejected;
        objects.flow_table = use_flow_table.then_some(FlowTable::Installed);
        if uses_loopback(plan) {
            compile_loopback(plan, objects);
        }
    }
    compile_neighbours(plan, objects);
    compile_endpoints(plan, objects, problems);
    compile_attachments(plan, observed, objects, problems);
}

fn uses_loopback(plan: &Plan<'_>) -> bool {
    plan.ipsec && plan.underlay.loopback == LoopbackState::InUse
}

fn compile_loopback(plan: &Plan<'_>, objects: &mut Objects) {
    let layout = plan.desired.settings.mark;
    objects.flow_table = Some(FlowTable::OnLoopback(PacketMark {
        value: layout.value,
        mask: layout.fixed_mask(),
    }));
    objects.attachments.insert(Attachment::loopback_guard());
    (objects.sysctls).extend(LOOPBACK_SYSCTLS.map(|path| (path.into(), "1".into())));
}

fn compile_firewall(plan: &Plan<'_>) -> Firewall {
    let mut accepts = if plan.ipsec {
        plan.underlay.foreign_chains.clone()
    } else {
        BTreeSet::new()
    };
    if uses_loopback(plan) {
        accepts.extend(plan.underlay.loopback_accepts.iter().cloned());
    }
    if !plan.desired.routing.forwarded_families().is_empty() {
        accepts.extend(plan.underlay.gateway_accepts.iter().cloned());
    }
    Firewall {
        port: plan.desired.settings.port,
        esp_in_udp_port: plan.desired.settings.esp_in_udp_port,
        local_vteps: plan.desired.node.vteps.iter().copied().collect(),
        shared: plan.shared_firewall,
        // The compiler adds the peers, because they change independently of the other fields.
        esp_from: Default::default(),
        accepts,
        guards_endpoints: (plan.desired.local_endpoints.iter())
            .any(|endpoint| shaping::has_upper_device(plan, endpoint)),
        layout: FirewallLayout::Current,
        altered: None,
        displaced: BTreeSet::new(),
    }
}

fn compile_links(plan: &Plan<'_>, objects: &mut Objects) {
    let settings = &plan.desired.settings;
    if let Some((name, link)) = gro_device(plan) {
        objects.links.insert(name.into(), link);
    }
    // Unencrypted networks need this veth pair too: `endpoint_tx` looks up the next hop as if the
    // packet were forwarded from `ovl-in`.
    objects.links.insert(
        HOP_DEVICE.into(),
        Link::Veth {
            peer: REENTRY_DEVICE.into(),
            mtu: DEVICE_MTU,
            segments_ipv6: has_vtep_family(plan, false),
            segments_all: plan.ipsec && !plan.underlay.features.esp_gso,
        },
    );
    if !plan.ipsec {
        return;
    }
    for (name, if_id) in [
        (XFRM_DEVICE, settings.if_id),
        (DATAGRAM_DEVICE, datagrams_if_id(settings.if_id)),
    ] {
        let mtu = DEVICE_MTU;
        objects.links.insert(name.into(), Link::Xfrm { if_id, mtu });
    }
    if plan.underlay.features.netkit {
        let (peer, mtu) = (SPLIT_DEVICE.into(), DEVICE_MTU);
        (objects.links).insert(WRAP_DEVICE.into(), Link::Netkit { peer, mtu });
    }
    if has_vtep_family(plan, true) {
        objects.addresses.insert(DeviceAddress {
            device: REENTRY_DEVICE.into(),
            address: DUMMY_ADDRESS.into(),
            prefix_length: 32,
        });
    }
}

/// Returns the VXLAN device to create so that the kernel enables GRO for VXLAN on the overlay's UDP
/// port. Returns `None` if an `external` VXLAN device of other software already enables it, or if
/// other software shares the port and this node has no IPv4 VTEP.
fn gro_device(plan: &Plan<'_>) -> Option<(&'static str, Link)> {
    let port = plan.desired.settings.port;
    let Some(shared) = &plan.underlay.shared_port else {
        return Some((GRO_DEVICE, Link::VxlanExternal { port }));
    };
    let none_external = shared.devices.values().all(Option::is_some);
    (none_external && has_vtep_family(plan, true))
        .then_some((SHARED_GRO_DEVICE, Link::VxlanShared { port }))
}

fn has_vtep_family(plan: &Plan<'_>, ipv4: bool) -> bool {
    let vteps = &plan.desired.node.vteps;
    vteps.iter().any(|vtep| vtep.is_ipv4() == ipv4)
}

/// IPv4 sysctls of [`REENTRY_DEVICE`]. The kernel decides on forwarding by the packet's input
/// device (`IN_DEV_FORWARD` in `ip_route_input_slow`, net/ipv4/route.c), so the global forwarding
/// switch is left unchanged.
///
/// The packets have a local source address, so strict reverse-path filtering would drop them. The
/// kernel uses the higher of the device's `rp_filter` and `all/rp_filter`, so only 2 (loose) works
/// on every host. The `reentry` program accepts only packets from `endpoint_tx`.
pub const REENTRY_IPV4_SYSCTLS: [(&str, &str); 4] = [
    ("accept_local", "1"),
    ("forwarding", "1"),
    ("rp_filter", "2"),
    ("send_redirects", "0"),
];
/// IPv6 sysctls of [`REENTRY_DEVICE`]. Unlike in IPv4, the per-device `forwarding` switch does not
/// enable forwarding. It is set only because `bpf_fib_lookup` checks it (net/core/filter.c).
pub const REENTRY_IPV6_SYSCTLS: [(&str, &str); 3] =
    [("accept_ra", "0"), ("autoconf", "0"), ("forwarding", "1")];

fn compile_sysctls(plan: &Plan<'_>, objects: &mut Objects) {
    let mut set = |path: String, value: &str| {
        objects.sysctls.insert(path, value.into());
    };
    for (name, value) in REENTRY_IPV4_SYSCTLS {
        set(format!("net/ipv4/conf/{REENTRY_DEVICE}/{name}"), value);
    }
    if !plan.underlay.features.ipv6 {
        return;
    }
    for (name, value) in REENTRY_IPV6_SYSCTLS {
        set(format!("net/ipv6/conf/{REENTRY_DEVICE}/{name}"), value);
    }
    if !plan.ipsec || !has_vtep_family(plan, false) {
        return;
    }
    if plan.underlay.features.force_forwarding {
        set(
            format!("net/ipv6/conf/{REENTRY_DEVICE}/force_forwarding"),
            "1",
        );
        return;
    }
    routing::enable_global_ipv6_forwarding(plan, objects);
}

fn compile_neighbours(plan: &Plan<'_>, objects: &mut Objects) {
    for (device, is_ipv4) in &plan.peers.next_hop_devices {
        // By default, the kernel evicts neighbour entries when the device loses its carrier. Nothing
        // would restore them while the agent is down.
        let path = match is_ipv4 {
            true => format!("net/ipv4/conf/{device}/arp_evict_nocarrier"),
            false => format!("net/ipv6/conf/{device}/ndisc_evict_nocarrier"),
        };
        objects.sysctls.insert(path, "0".into());
    }
    if objects.flow_table == Some(FlowTable::Installed) {
        // Since Linux 7.2, a flowtable accepts a flow only if the reverse path can be resolved
        // (`nft_flow_route`, net/netfilter/nf_flow_table_path.c). That requires a neighbour entry
        // for each local VTEP.
        let vteps = plan.desired.node.vteps.iter();
        objects.neighbours.extend(vteps.map(|vtep| Neighbour {
            device: REENTRY_DEVICE.into(),
            address: *vtep,
        }));
    }
}

fn compile_endpoints(plan: &Plan<'_>, objects: &mut Objects, problems: &mut Vec<Problem>) {
    let replies = ReplyRoutes::new(&plan.desired.routing);
    for endpoint in &plan.desired.local_endpoints {
        let mtu = plan.interface_mtu(endpoint);
        // The kernel disables IPv6 on a device whose MTU is below the IPv6 minimum (RFC 8200
        // section 5).
        let (usable, lost): (BTreeSet<_>, BTreeSet<_>) =
            routing::interface_addresses(&plan.desired.routing, endpoint)
                .partition(|(address, _)| address.is_ipv4() || mtu >= MIN_INNER_MTU_IPV6);
        if !lost.is_empty() {
            problems.push(Problem::warning(
                ProblemCode::ENDPOINT_IPV6_DISABLED,
                ProblemSubject::endpoint(plan.desired, endpoint),
                format!(
                    "the endpoint's IPv6 addresses and routes are not configured, because its \
                     MTU is {mtu} and IPv6 needs at least {MIN_INNER_MTU_IPV6}"
                ),
            ));
        }
        // If a container runtime moves the interface into the container, the runtime also assigns
        // the addresses.
        let is_agent_managed = !matches!(endpoint.netns, NetnsRef::Runtime(_));
        let is_set = |route: &Route| {
            let allows_ipv6 = match route.kind.is_unicast() {
                true => mtu >= MIN_INNER_MTU_IPV6,
                false => plan.underlay.features.ipv6,
            };
            is_agent_managed && (route.to.0.is_ipv4() || allows_ipv6)
        };
        let implied = routing::implied_routes(plan.desired, endpoint);
        let mut reply_routes = replies.of(endpoint);
        reply_routes.retain(|route| {
            is_agent_managed && usable.iter().any(|(address, _)| *address == route.source)
        });
        objects.endpoints.insert(
            host_device_name(endpoint.vni, endpoint.mac),
            EndpointLink {
                netns: endpoint.netns.clone(),
                interface: endpoint.interface.clone(),
                mac: endpoint.mac,
                addresses: usable.into_iter().filter(|_| is_agent_managed).collect(),
                routes: (endpoint.routes.iter().copied())
                    .chain(routing::service_routes(plan, endpoint))
                    .chain(routing::subnet_routes(plan, endpoint))
                    .chain(routing::lan_routes(plan, endpoint))
                    .filter(is_set)
                    .collect(),
                implied_routes: implied.into_iter().filter(is_set).collect(),
                reply_routes,
                route_selection: route_selection::compile(plan, endpoint),
                mtu,
                chained: plan.desired.routing.chained_plugins(endpoint),
                has_upper_device: shaping::has_upper_device(plan, endpoint),
                has_overwritten_sysctls: false,
                altered: None,
                workload_changes: Vec::new(),
            },
        );
        problems.extend(shaping::problem(plan, endpoint));
    }
    let own = plan.desired.node.index;
    for network in &plan.probes {
        let link = network.path.link(own, network.netns, network.mtu);
        objects.endpoints.insert(network.path.device(own), link);
    }
}

fn compile_attachments(
    plan: &Plan<'_>,
    observed: &Objects,
    objects: &mut Objects,
    problems: &mut Vec<Problem>,
) {
    let mut attach = |program, device: &str| {
        objects.attachments.insert(Attachment {
            program,
            device: device.to_owned(),
        });
    };
    for (device, link) in &objects.endpoints {
        match link.has_upper_device {
            true => attach(Program::EndpointTx, &upper_device_name(device)),
            false => attach(Program::EndpointTx, device),
        }
    }
    if let Some((name, _)) = gro_device(plan) {
        attach(Program::Sink, name);
    }
    attach(Program::Sink, HOP_DEVICE);
    attach(Program::Reentry, REENTRY_DEVICE);
    if objects.links.contains_key(WRAP_DEVICE) {
        attach(Program::Reentry, WRAP_DEVICE);
    }
    if plan.ipsec {
        attach(Program::DecryptedRx, XFRM_DEVICE);
        attach(Program::DecryptedRx, DATAGRAM_DEVICE);
    }
    for device in &plan.underlay.devices {
        // Use the variant that can parse the device's link layer. If the audit program cannot parse
        // a packet, it drops anything that should have been encrypted.
        let audit = if plan.underlay.layer3.contains(device) {
            Program::UnderlayAuditL3
        } else {
            Program::UnderlayAudit
        };
        attach(audit, device);
    }
    let vteps = plan.desired.node.vteps.iter();
    let underlay: BTreeSet<&str> = (plan.peers.devices.iter())
        .map(String::as_str)
        .chain(
            vteps
                .filter_map(|vtep| plan.underlay.vteps.get(vtep))
                .map(|vtep| vtep.device.as_str()),
        )
        .filter(|device| {
            plan.underlay.devices.contains(*device)
                && !plan.underlay.unsupported_link_layers.contains_key(*device)
        })
        .collect();
    for device in underlay {
        attach(Program::UnderlayRx, device);
        // The XDP program parses only Ethernet.
        if plan.underlay.layer3.contains(device) {
            continue;
        }
        let native = Attachment {
            program: Program::UnderlayRxXdpNative,
            device: device.to_owned(),
        };
        let program = match plan.desired.settings.xdp {
            XdpMode::Native => Program::UnderlayRxXdpNative,
            XdpMode::Generic => Program::UnderlayRxXdpGeneric,
            XdpMode::Auto => {
                let attach_native = match plan.underlay.hitless_xdp.contains(device) {
                    true => plan.underlay.steering.cpus > 0,
                    // Keep an XDP program that is already attached, because this device's driver
                    // may reset the link when the program is detached.
                    false => observed.attachments.contains(&native),
                };
                if !attach_native {
                    continue;
                }
                Program::UnderlayRxXdpNative
            }
            XdpMode::Off => continue,
        };
        match plan.underlay.xdp_errors.get(device) {
            None => attach(program, device),
            // XDP was not requested explicitly, so the failure needs no warning.
            Some(_) if plan.desired.settings.xdp == XdpMode::Auto => {}
            Some(reason) => problems.push(Problem::warning(
                ProblemCode::XDP_UNAVAILABLE,
                ProblemSubject::Node,
                format!("{device} runs without XDP, which reduces performance: {reason}"),
            )),
        }
    }
}
