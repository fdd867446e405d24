//! Compiles the objects whose number does not grow with the cluster: those of the host, the networks
//! and the local endpoints. They are always compiled together.

use std::{borrow::Cow, collections::BTreeSet, sync::Arc};

use overlay_ebpf::abi::ConfigFlags;
use overlay_primitives::diagnostic::ProblemCode;

use super::{
    exit_routing, host, host_policy,
    inputs::Inputs,
    maps, owned_egress,
    peer_summary::PeerSummary,
    plan::{Plan, report_node_problems},
    published, reserved_prefixes, route_rules, routing, subnet_rules,
};
use crate::{
    desired::{DataPlane, XdpMode},
    endpoint_name::host_device_name,
    objects::{Attachment, ConfigEntry, Objects, Program, UdpDetour, WRAP_DEVICE},
    path::PathKind,
    problem::{Problem, ProblemSubject},
    routing::Routing,
    underlay::UnderlayState,
    validate::{self, Claim},
    workload,
};

#[derive(Debug, Default)]
pub struct Local {
    pub objects: Objects,
    /// The problems of the whole node, which are reported before those of the peers.
    pub node_problems: Vec<Problem>,
    pub problems: Vec<Problem>,
    /// The kinds of path that have a probe network.
    pub probes: Vec<PathKind>,
    /// The addresses of the local endpoints, including those that are not configured.
    pub claims: BTreeSet<Claim>,
    /// The summary from which the objects were compiled.
    pub peers: PeerSummary,
    /// The native XDP attachments that were in the kernel.
    native_xdp: Vec<Attachment>,
}

impl Local {
    pub fn compile(inputs: Inputs<'_>, peers: PeerSummary, observed: &Objects) -> Self {
        let underlay = inputs.underlay;
        let claims = Claim::of_local(&inputs.desired.local_endpoints).collect();
        let mut node_problems = validate::mark_warnings(&inputs.desired.settings);
        let present = without_missing_endpoints(inputs.desired, underlay, &mut node_problems);
        let desired = present.as_ref();
        report_node_problems(inputs, &mut node_problems);
        let mut problems = Vec::new();
        let plan = Plan::new(Inputs { desired, underlay }, &peers, &mut problems);
        let mut objects = Objects {
            programs: Some(desired.settings.map_sizes.initial()),
            ..Objects::default()
        };
        host::compile(&plan, observed, &mut objects, &mut problems);
        maps::compile_local(&plan, &mut objects.maps);
        let routes = route_rules::compile(&plan, observed, &mut problems);
        routing::compile(&plan, routes, &mut objects);
        let (inputs, installed) = (Inputs { desired, underlay }, observed.exit_routing.as_ref());
        exit_routing::compile(inputs, installed, &mut objects, &mut problems);
        subnet_rules::report(&plan, &objects, &mut problems);
        owned_egress::compile(&plan, &mut objects, &mut problems);
        published::compile(desired, &mut objects.maps, &mut problems);
        problems.extend(host_policy::problems(desired, underlay));
        problems.extend(reserved_prefixes::problems(&objects, &underlay.devices));
        objects.maps.config = Some(config_entry(desired, underlay, &objects));
        Self {
            objects,
            node_problems,
            problems,
            probes: plan.probes.iter().map(|it| it.path).collect(),
            claims,
            peers,
            native_xdp: native_xdp(observed).cloned().collect(),
        }
    }

    /// Whether the objects that were compiled from `old` are also those of `new`, provided that the
    /// summary of the peers is unchanged.
    pub fn is_current(&self, old: Inputs<'_>, new: Inputs<'_>, observed: &Objects) -> bool {
        old.desired.local_endpoints == new.desired.local_endpoints
            && old.desired.probes == new.desired.probes
            && (old.underlay == new.underlay
                || *old.underlay == new.underlay.with_routes_of(old.underlay))
            && native_xdp(observed).eq(&self.native_xdp)
            && self.has_same_routing(&old.desired.routing, &new.desired.routing)
    }

    fn has_same_routing(&self, old: &Routing, new: &Routing) -> bool {
        let Routing {
            gateways,
            gateway_subnets,
            cluster_subnets,
            grown_subnets,
            pending_subnets,
            owned,
            lan_subnets,
            routers,
            floating,
            services,
            orchestrated,
            chained,
            closed_ingress,
        } = old;
        // Only published services affect the objects of local endpoints.
        let changed = services.changed(&new.services);
        let parts = changed.flat_map(|id| services.get(id).iter().chain(new.services.get(id)));
        let mut published = parts.filter(|part| !part.published.is_empty());
        let affects_endpoints = published.any(|part| {
            let is_local = |ip| self.claims.contains(&Claim::Address(part.vni, ip));
            services.publishes_in(part.vni) != new.services.publishes_in(part.vni)
                || part.all_backends().any(is_local)
        });
        let [rules, new_rules] =
            [orchestrated, &new.orchestrated].map(|it| it.as_ref().map(|it| &it.cluster_ip_rules));
        !affects_endpoints
            && rules == new_rules
            && *gateways == new.gateways
            && *gateway_subnets == new.gateway_subnets
            && *cluster_subnets == new.cluster_subnets
            && *grown_subnets == new.grown_subnets
            && *pending_subnets == new.pending_subnets
            && *owned == new.owned
            && *lan_subnets == new.lan_subnets
            && *routers == new.routers
            && *floating == new.floating
            && *chained == new.chained
            && *closed_ingress == new.closed_ingress
    }
}

fn native_xdp(objects: &Objects) -> impl Iterator<Item = &Attachment> {
    (objects.attachments).group(Program::UnderlayRxXdpNative, |it| it.program)
}

/// Returns the data plane without the endpoints whose network namespace or pair has been deleted, so
/// that their kernel objects are removed. Reports a problem for each such endpoint.
fn without_missing_endpoints<'a>(
    desired: &'a DataPlane,
    underlay: &UnderlayState,
    problems: &mut Vec<Problem>,
) -> Cow<'a, DataPlane> {
    if underlay.missing_endpoints.is_empty() && underlay.deleted_endpoints.is_empty() {
        return Cow::Borrowed(desired);
    }
    let mut present = desired.clone();
    present.local_endpoints.retain(|endpoint| {
        let device = host_device_name(endpoint.vni, endpoint.mac);
        if underlay.deleted_endpoints.contains(&device) {
            problems.push(workload::deletion_problem(desired, endpoint));
            return false;
        }
        let is_missing = underlay.missing_endpoints.contains(&device);
        if is_missing {
            problems.push(Problem::closing(
                ProblemCode::ENDPOINT_NETNS_MISSING,
                ProblemSubject::endpoint(desired, endpoint),
                "its network namespace does not exist, so the endpoint is not configured in the \
                 kernel",
            ));
        }
        !is_missing
    });
    Cow::Owned(present)
}

fn config_entry(desired: &DataPlane, underlay: &UnderlayState, objects: &Objects) -> ConfigEntry {
    let settings = &desired.settings;
    let native = native_xdp(objects).next().is_some();
    let udp_port = desired.node.udp_port.unwrap_or(0);
    let mut flags = u32::from(udp_port) << ConfigFlags::UDP_PORT_SHIFT;
    if underlay.features.redirect_peer {
        flags |= ConfigFlags::REDIRECT_PEER;
    }
    if underlay.features.decap_l3 {
        flags |= ConfigFlags::DECAP_L3;
    }
    let only_steers = settings.xdp == XdpMode::Auto && underlay.steering.cpus > 0;
    if underlay.features.netkit {
        flags |= ConfigFlags::NETKIT;
    } else if native && !only_steers {
        flags |= ConfigFlags::XDP_DECAP;
    }
    if underlay.features.ipsec && !underlay.features.esp_gso {
        flags |= ConfigFlags::SEGMENT_BEFORE_ESP;
    }
    if underlay.shared_port.is_some() {
        flags |= ConfigFlags::SHARED_PORT;
    }
    if objects.has_flow_table_on_loopback() {
        flags |= ConfigFlags::VIA_LOOPBACK;
    }
    ConfigEntry {
        node: desired.node.index.get(),
        flags,
        event_sample: settings.event_sample,
        mark: settings.mark,
        port: settings.port,
        esp_in_udp_port: settings.esp_in_udp_port.unwrap_or(0),
        steering_cpus: if native { underlay.steering.cpus } else { 0 },
        queued_devices: Arc::new(underlay.queued_devices),
        udp_detour: match objects.links.contains_key(WRAP_DEVICE) && !underlay.has_tunnel {
            true => UdpDetour::Netkit,
            false => UdpDetour::Veth,
        },
    }
}
