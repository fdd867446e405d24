//! Test fixture that simulates the BPF flow counters. The endpoints `shop` and `cache` are on this
//! host. The endpoint `db` is on another host, behind the service `sql`.

use std::{net::IpAddr, time::Duration};

use bytemuck::Zeroable as _;
use overlay_api::flow::Flow;
use overlay_cluster::{replicated::view::ClusterView, testing};
use overlay_ebpf::{
    abi::{CountedFlow, CountedFlowKey, FlowEnd, Ip, ids::mapped},
    packet::ip_protocol::TCP,
};

use super::flow_counters::{AddressOwner, AddressOwners, FlowSnapshot};

pub struct FlowFixture {
    pub snapshot: FlowSnapshot,
    view: ClusterView,
    owners: AddressOwners,
    vni: u32,
}

impl FlowFixture {
    pub fn new() -> Self {
        let view = testing::view();
        let network = view.networks.values().find(|it| it.encrypted).unwrap();
        let other = *view.peers.keys().find(|id| **id != view.node).unwrap();
        let endpoint = |name: &str, node| AddressOwner::Endpoint {
            name: name.into(),
            node,
        };
        let all = [
            endpoint("shop", view.node),
            endpoint("cache", view.node),
            endpoint("db", other),
            AddressOwner::Service { name: "sql".into() },
        ];
        let (vni, subnet) = (network.vni.get(), network.subnets.values().next().unwrap());
        let addresses = subnet.net().hosts().skip(1).map(|address| (vni, address));
        Self {
            snapshot: FlowSnapshot {
                time: Duration::from_secs(100),
                ..FlowSnapshot::default()
            },
            owners: addresses.zip(all).collect(),
            view,
            vni,
        }
    }

    fn ip(&self, name_or_address: &str) -> Ip {
        let named = self.owners.iter().find(|(_, owner)| {
            let (AddressOwner::Endpoint { name, .. } | AddressOwner::Service { name }) = owner;
            name == name_or_address
        });
        match named.map_or_else(
            || name_or_address.parse().unwrap(),
            |((_, address), _)| *address,
        ) {
            IpAddr::V4(address) => Ip {
                bytes: mapped(address.octets()),
            },
            IpAddr::V6(_) => unreachable!("the first subnet is IPv4"),
        }
    }

    /// Creates or updates the entry of a TCP connection, as if a packet had just passed. End 0 is
    /// the client, which is on this host.
    pub fn flow(&mut self, client: (&str, u16), server: (&str, u16)) -> FlowEditor<'_> {
        let key = CountedFlowKey {
            addresses: [self.ip(client.0), self.ip(server.0)],
            ports: [client.1, server.1],
            vni: self.vni,
            protocol: TCP.into(),
        };
        let (service, seen) = (self.ip("sql"), self.snapshot.time.as_nanos() as u64);
        let flow = self
            .snapshot
            .flows
            .entry(key)
            .or_insert_with(CountedFlow::zeroed);
        flow.seen = seen;
        flow.ends[0].flags |= FlowEnd::LOCAL;
        FlowEditor {
            flow: std::cell::Cell::from_mut(flow),
            service,
        }
    }

    pub fn to_flows(&self, before: &FlowSnapshot) -> Vec<Flow> {
        self.snapshot.to_flows(before, &self.owners, &self.view)
    }
}

pub struct FlowEditor<'a> {
    flow: &'a std::cell::Cell<CountedFlow>,
    service: Ip,
}

impl FlowEditor<'_> {
    fn update(&self, change: impl FnOnce(&mut CountedFlow)) -> &Self {
        let mut flow = self.flow.get();
        change(&mut flow);
        self.flow.set(flow);
        self
    }

    pub fn add_sent(&self, end: usize, packets: u64, bytes: u64) -> &Self {
        self.update(|flow| {
            flow.ends[end].packets += packets;
            flow.ends[end].bytes += bytes;
        })
    }

    pub fn add_retransmits(&self, end: usize, segments: u64) -> &Self {
        self.update(|flow| flow.ends[end].retransmits += segments)
    }

    pub fn via_service(&self, port: u16) -> &Self {
        self.update(|flow| {
            (flow.service, flow.service_port) = (self.service, port);
            flow.ends[0].flags |= FlowEnd::OPENED;
        })
    }
}
