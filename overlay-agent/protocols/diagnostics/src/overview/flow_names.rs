//! Gives the external servers of a host's flows the DNS names by which their clients know them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_api::flow::{Flow, FlowParty};
use overlay_cluster::replicated::view::ClusterView;
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_node::denial::names::AddressNames;

/// Maximum number of bytes for the names of one server.
const MAX_LIST_LEN: usize = 512;

/// A local endpoint, and an address to which it connects.
type Server = (Vni, MacAddr, IpAddr);
/// The local endpoints, by the name of their network and then by address.
pub type Clients = BTreeMap<String, BTreeMap<IpAddr, (Vni, MacAddr)>>;
/// The addresses whose name is a DNS name and not an endpoint's, by the name of their network.
pub type ExternalServers = BTreeMap<String, BTreeSet<IpAddr>>;

pub fn local_clients(view: &ClusterView, endpoints: &[LocalEndpoint]) -> Clients {
    let mut clients = Clients::new();
    for endpoint in endpoints {
        if let Some(network) = view.networks.get(&endpoint.vni) {
            let addresses = endpoint.addresses.iter();
            let known = clients.entry(network.name.to_string()).or_default();
            known.extend(addresses.map(|it| (it.0, (endpoint.vni, endpoint.mac))));
        }
    }
    clients
}

fn server(flow: &Flow, clients: &Clients) -> Option<Server> {
    let &(vni, mac) = clients.get(&flow.network)?.get(&flow.client.address)?;
    Some((vni, mac, flow.server.address))
}

/// Returns the servers whose names are needed. A rule can also list the DNS name of an endpoint.
pub fn servers(flows: &[Flow], clients: &Clients, has_policies: bool) -> BTreeSet<Server> {
    let flows = flows.iter();
    let needed =
        flows.filter(|it| it.server.name.is_none() || has_policies && it.service.is_none());
    needed.filter_map(|it| server(it, clients)).collect()
}

/// Lists all names of an address, because a packet does not show which name the client has used.
fn list(names: &AddressNames) -> Option<String> {
    let listed = names
        .current
        .iter()
        .filter(|it| !it.contains(FlowParty::NAME_SEPARATOR));
    let mut len = 0;
    let listed = Vec::from_iter(listed.map(String::as_str).take_while(|it| {
        len += it.len() + 1;
        len <= MAX_LIST_LEN
    }));
    (!listed.is_empty()).then(|| listed.join(FlowParty::NAME_SEPARATOR))
}

/// Returns the servers that have got a name.
pub fn add_names(
    flows: &mut [Flow],
    clients: &Clients,
    names: &BTreeMap<Server, AddressNames>,
) -> ExternalServers {
    let mut named = ExternalServers::new();
    for flow in flows.iter_mut().filter(|it| it.server.name.is_none()) {
        let known = server(flow, clients).and_then(|it| names.get(&it));
        flow.server.name = known.and_then(list);
        if flow.server.name.is_some() {
            named
                .entry(flow.network.clone())
                .or_default()
                .insert(flow.server.address);
        }
    }
    named
}
