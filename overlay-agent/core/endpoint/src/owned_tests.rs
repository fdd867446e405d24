//! Tests the leader's decisions about the routers of a LAN, from a node's write to the cluster state.

use std::time::Duration;

use ipnet::IpNet;
use overlay_cluster::{
    names::SoftwareVersion,
    replicated::{
        command::Command,
        fixtures::{apply, contact, initial_state, join, network, node, now, view_of},
        row_error::{MAX_OWNED_SUBNETS, RowWriteError},
        state::{ClusterState, LogState},
    },
    rows::log::RowWrite,
};
use overlay_dataplane::desired::{Exposure, LocalEndpoint, NetnsRef};
use overlay_ebpf::abi::{MacAddr, Vni};

use crate::{
    gateway::gateway_mac,
    host::{HostAssignment, HostOptions},
    owned::{self, SubnetGrant},
    owned_blocks::{self, AFTER_RELEASE, AFTER_REMOVAL, LanRecord},
    owned_limits::{GrantFilter, HostNetworks, WorkerSubnets},
    owned_standby::{has_standby, with_nested},
};

const LAN: &str = "192.168.1.0/24";
const PUBLIC: &str = "203.0.113.0/24";

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn first_vni(log: &ClusterState) -> Vni {
    let first = log.networks().iter().next();
    first.map_or_else(|| Vni::new(4096).unwrap(), |it| it.vni)
}

/// Returns a grant in the first network for the host of node `n`, or for a container.
pub fn grant(log: &ClusterState, n: u8, subnet: &str, is_host: bool) -> SubnetGrant {
    SubnetGrant {
        network: first_vni(log),
        subnet: net(subnet),
        mac: match is_host {
            true => gateway_mac(log.member_list().get(&node(n)).unwrap().index),
            false => MacAddr([2, 0x42, 0, 0, 0, n]),
        },
        endpoint: format!("router-{n}"),
        rank: 0,
        without_snat: false,
    }
}

/// A cluster with the manager 1. The workers 2 to 4 are in [`LAN`], and worker 5 is not.
struct Leader {
    state: LogState,
    hosts: HostNetworks,
}

impl Leader {
    fn new() -> Self {
        let (mut state, mut hosts) = (initial_state(), HostNetworks::default());
        for n in 2..=5 {
            join(&mut state, n);
        }
        for n in 2..=4 {
            hosts.direct.entry(node(n)).or_default().subnets = vec![net(LAN)];
        }
        for (name, subnet) in [("blue", "10.0.9.0/24"), ("red", "10.0.8.0/24")] {
            apply(&mut state, 0, Command::CreateNetwork(network(name, subnet)));
        }
        let mut leader = Self { state, hosts };
        (1..=5).for_each(|n| leader.set_release(n, "0.8.0"));
        leader
    }

    fn log(&self) -> &ClusterState {
        self.state.cluster().unwrap()
    }

    fn set_release(&mut self, n: u8, release: &str) {
        let (node, mut contact) = (node(n), contact(n));
        contact.software = SoftwareVersion::new(release).unwrap();
        apply(&mut self.state, 0, Command::SetContact { node, contact });
    }

    fn remove(&mut self, n: u8) {
        let (node, down) = (node(n), true);
        apply(&mut self.state, 0, Command::Remove { node, down });
    }

    fn commit(&mut self, write: RowWrite) -> Result<(), RowWriteError> {
        owned::check_write(self.log(), &self.hosts, &write)?;
        let write = owned::complete_write(self.log(), write);
        apply(&mut self.state, 0, Command::WriteRows(write));
        Ok(())
    }

    /// Returns the write of node `n`, whose only endpoint has the identity in `owner`.
    fn proposal(&self, n: u8, owner: SubnetGrant, subnets: &[&str]) -> Option<RowWrite> {
        let endpoint = LocalEndpoint {
            vni: owner.network,
            name: owner.endpoint,
            netns: NetnsRef::Host,
            interface: "eth0".into(),
            mac: owner.mac,
            addresses: Vec::new(),
            routes: Vec::new(),
            labels: Default::default(),
            exposed: Exposure {
                owns: subnets.iter().map(|it| net(it)).collect(),
                without_snat: owner.without_snat,
                ..Exposure::default()
            },
        };
        owned::pending_write(&view_of(&self.state, n), [&endpoint].into_iter())
    }

    fn claim_as(&mut self, n: u8, owner: SubnetGrant, subnets: &[&str]) -> Result<(), String> {
        let write = self.proposal(n, owner.clone(), subnets).expect("a change");
        self.commit(write).map_err(|error| error.to_string())?;
        assert_eq!(
            self.proposal(n, owner, subnets),
            None,
            "the node must settle"
        );
        Ok(())
    }

    fn claim(&mut self, n: u8, subnets: &[&str]) -> Result<(), String> {
        self.claim_as(n, grant(self.log(), n, LAN, true), subnets)
    }

    fn assign(&mut self, n: u8, subnets: &[&str], router_rank: Option<u32>) {
        let assignment = HostAssignment {
            network: "blue".into(),
            options: HostOptions {
                owns: subnets.iter().map(|it| net(it)).collect(),
                router_rank,
                ..HostOptions::default()
            },
        };
        let write = assignment.to_row_write(self.log().rows(), node(n));
        self.commit(write).unwrap();
    }

    /// Returns the routers for exactly `subnet` in the order in which a member prefers them.
    fn routers(&self, subnet: &str) -> Vec<u8> {
        let mut grants = with_nested(owned::grants(self.log().rows()).collect());
        grants.retain(|(_, it)| it.subnet == net(subnet));
        grants.sort_by_key(|(_, it)| it.rank);
        assert!(
            grants.is_sorted_by(|a, b| a.1.rank < b.1.rank),
            "{grants:?}"
        );
        let number = |id| (1..=5).find(|n| node(*n) == id).unwrap();
        grants.into_iter().map(|(id, _)| number(id)).collect()
    }

    /// Runs the leader's task, and returns the recorded LANs.
    fn records_at(&mut self, time: Duration) -> Vec<String> {
        let now = now(time.as_secs());
        if let Some(write) = owned_blocks::upkeep(self.log(), now) {
            apply(&mut self.state, 0, Command::WriteRows(write));
        }
        assert_eq!(owned_blocks::upkeep(self.log(), now), None);
        let records = LanRecord::all(self.log().rows());
        records.map(|(_, it)| it.subnet.to_string()).collect()
    }
}

#[track_caller]
fn assert_refused(result: Result<(), String>, reason: &str) {
    let error = result.unwrap_err();
    assert!(error.contains(reason), "{error}");
}

#[test]
fn new_router_comes_last_unless_an_assignment_states_its_rank() {
    let mut leader = Leader::new();
    for n in [3, 4, 2] {
        assert_eq!(has_standby(leader.log()), n == 2);
        // Every new router proposes rank 0.
        leader.claim(n, &[LAN]).unwrap();
    }
    assert_eq!(leader.routers(LAN), [3, 4, 2]);
    let mut changed = grant(leader.log(), 4, LAN, true);
    changed.without_snat = true;
    leader.claim_as(4, changed, &[LAN]).unwrap();
    assert_eq!(leader.routers(LAN), [3, 4, 2]);
    leader.claim(3, &[]).unwrap();
    leader.claim(3, &[LAN]).unwrap();
    assert_eq!(leader.routers(LAN), [4, 2, 3]);
    leader.assign(3, &[LAN], Some(20));
    assert_eq!(leader.routers(LAN), [3, 4, 2]);
    leader.assign(5, &[LAN], Some(10));
    leader.claim(5, &[LAN]).unwrap();
    assert_eq!(leader.routers(LAN), [5, 3, 4, 2]);
}

#[test]
fn rank_for_one_lan_does_not_apply_to_another() {
    let neighbour = "192.168.0.0/24";
    let mut leader = Leader::new();
    leader.claim(2, &[LAN]).unwrap();
    leader.assign(3, &[neighbour], Some(1));
    leader.claim(3, &[LAN]).unwrap();
    assert_eq!(leader.routers(LAN), [2, 3]);
    leader.claim(3, &["192.168.0.0/23"]).unwrap();
    assert_eq!(leader.routers(LAN), [2, 3]);
}

#[test]
fn assignment_does_not_hold_the_block_of_a_wider_range() {
    let wide = "10.20.0.0/16";
    let mut leader = Leader::new();
    leader.assign(5, &["10.20.0.0/24"], None);
    leader.claim(5, &[wide]).unwrap();
    leader.claim(5, &[]).unwrap();
    assert_eq!(leader.records_at(Duration::ZERO), [wide]);
    assert!(leader.records_at(AFTER_RELEASE).is_empty());
}

#[test]
fn only_hosts_in_one_network_share_exactly_one_subnet() {
    let mut leader = Leader::new();
    leader.claim(2, &[LAN]).unwrap();
    let container = grant(leader.log(), 3, LAN, false);
    let mut in_red = grant(leader.log(), 3, LAN, true);
    in_red.network = leader.log().networks().iter().last().unwrap().vni;
    for owner in [container.clone(), in_red] {
        assert_refused(leader.claim_as(3, owner, &[LAN]), "of endpoint router-2");
    }
    for subnet in ["192.168.1.0/25", "192.168.0.0/23"] {
        assert_refused(leader.claim(3, &[subnet]), "of endpoint router-2");
    }
    leader.claim_as(3, container, &["10.20.0.0/24"]).unwrap();
    assert_refused(leader.claim(1, &["10.20.0.0/24"]), "of endpoint router-3");
}

#[test]
fn worker_outside_the_lan_needs_a_manager_to_become_a_standby() {
    let mut leader = Leader::new();
    leader.claim(2, &[LAN]).unwrap();
    assert_refused(leader.claim(5, &[LAN]), "overlay apply");
    assert_refused(leader.claim(5, &[LAN]), "retry in a few seconds");
    // Worker 4 is in another site's LAN with the same subnet.
    for (n, address) in [
        (2, "203.0.113.30"),
        (3, "203.0.113.30"),
        (4, "203.0.113.40"),
    ] {
        (leader.hosts.reached_at).insert(node(n), address.parse().unwrap());
    }
    assert_refused(leader.claim(4, &[LAN]), "overlay apply");
    leader.assign(4, &[LAN], None);
    for n in [3, 4, 1] {
        leader.claim(n, &[LAN]).unwrap();
    }

    // A Docker bridge within a routed range does not connect its host to that range.
    let range = "172.16.0.0/12";
    leader.claim(2, &[range]).unwrap();
    leader.hosts.direct.entry(node(5)).or_default().subnets = vec![net("172.17.0.0/16")];
    assert_refused(leader.claim(5, &[range]), "overlay apply");
}

#[test]
fn standby_is_refused_beside_a_node_of_release_0_7() {
    let mut leader = Leader::new();
    leader.set_release(5, "0.7.0");
    leader.claim(2, &[LAN]).unwrap();
    assert_refused(leader.claim(3, &[LAN]), "older release runs on node-5");
}

#[test]
fn routers_keep_their_order_while_they_resize_their_lan() {
    let (narrow, wide) = ("192.168.1.0/25", "192.168.0.0/23");
    let mut leader = Leader::new();
    leader.claim(2, &[LAN]).unwrap();
    leader.claim(3, &[LAN]).unwrap();
    leader.claim(3, &[narrow]).unwrap();
    assert_eq!(leader.routers(narrow), [2, 3]);
    assert_eq!(leader.routers(LAN), [2]);
    leader.claim(3, &[wide]).unwrap();
    assert_eq!(leader.routers(LAN), [2, 3]);
    leader.claim(2, &[wide]).unwrap();
    assert_eq!(leader.routers(wide), [2, 3]);
    assert_eq!(leader.records_at(Duration::ZERO), [wide]);
    leader.claim(5, &["192.168.2.0/24"]).unwrap();
    assert_refused(leader.claim(3, &["192.168.0.0/22"]), "of endpoint router-5");
}

#[test]
fn lan_without_a_router_stays_blocked_for_a_limited_time() {
    let second = Duration::from_secs(1);
    for duration in [AFTER_RELEASE, AFTER_REMOVAL] {
        let mut leader = Leader::new();
        leader.claim(2, &[LAN]).unwrap();
        match duration == AFTER_RELEASE {
            true => leader.claim(2, &[]).unwrap(),
            false => leader.remove(2),
        }
        assert_eq!(leader.records_at(Duration::ZERO), [LAN]);
        let expiry = owned_blocks::next_expiry(leader.log().rows());
        assert_eq!(expiry, Some(now(duration.as_secs())));
        assert_eq!(leader.records_at(duration - second), [LAN]);
        assert!(leader.records_at(duration).is_empty());
    }
}

#[test]
fn block_waits_for_an_assigned_router_and_ends_with_a_release() {
    let mut leader = Leader::new();
    leader.claim(2, &[LAN]).unwrap();
    let vni = first_vni(leader.log());
    let release = |it: &Leader, range| owned_blocks::release(it.log().rows(), vni, net(range));
    assert_eq!(release(&leader, LAN), None, "the LAN has a router");
    leader.assign(3, &[LAN], None);
    leader.claim(2, &[]).unwrap();
    for time in [Duration::ZERO, AFTER_REMOVAL] {
        assert_eq!(leader.records_at(time), [LAN]);
    }
    assert_eq!(release(&leader, "192.168.1.0/25"), None);
    let write = release(&leader, "192.168.0.0/16").unwrap();
    leader.commit(write).unwrap();
    assert!(leader.records_at(AFTER_REMOVAL).is_empty());
}

#[test]
fn narrowing_releases_the_rest_and_containers_leave_no_block() {
    let mut leader = Leader::new();
    leader.claim(2, &[LAN]).unwrap();
    leader.claim(2, &["192.168.1.0/25"]).unwrap();
    let container = grant(leader.log(), 5, LAN, false);
    leader.claim_as(5, container, &["10.20.0.0/24"]).unwrap();
    leader.remove(5);
    assert_eq!(leader.records_at(Duration::ZERO), ["192.168.1.0/25"]);
}

#[test]
fn leader_records_a_lan_that_release_0_7_has_granted() {
    let mut leader = Leader::new();
    let write = leader.proposal(2, grant(leader.log(), 2, LAN, true), &[LAN]);
    apply(&mut leader.state, 0, Command::WriteRows(write.unwrap()));
    assert_eq!(leader.records_at(Duration::ZERO), [LAN]);
}

#[test]
fn worker_cannot_fill_the_cluster_state_with_blocks() {
    let mut leader = Leader::new();
    for round in 20..23 {
        let subnets = Vec::from_iter((0..200).map(|n| format!("10.{round}.{n}.0/24")));
        let subnets = Vec::from_iter(subnets.iter().map(String::as_str));
        leader.claim(5, &subnets).unwrap();
    }
    leader.claim(5, &[]).unwrap();
    assert_eq!(leader.records_at(Duration::ZERO).len(), MAX_OWNED_SUBNETS);
}

#[test]
fn public_range_needs_approval_only_in_a_new_cluster() {
    let diverts_hosts = |leader: &Leader| {
        let (view, subnet) = (view_of(&leader.state, 1), net(PUBLIC));
        let filter = GrantFilter {
            worker_subnets: WorkerSubnets::from_rows(&view.rows),
            direct: Vec::new(),
        };
        filter.check(&view, node(5), subnet).is_ok()
            && filter.may_divert_hosts(&view, node(5), subnet)
    };
    let mut upgraded = Leader::new();
    upgraded.claim(5, &[PUBLIC]).unwrap();
    upgraded.assign(5, &[PUBLIC], None);
    assert!(!diverts_hosts(&upgraded));

    let mut leader = Leader::new();
    let limits = WorkerSubnets::for_new_cluster().to_row_write(leader.log().rows());
    leader.commit(limits).unwrap();
    leader
        .claim(2, &[LAN, "100.64.0.0/16", "fd00:7::/64"])
        .unwrap();
    let remedy = "overlay node allow-owns --add 203.0.113.0/24";
    assert_refused(leader.claim(5, &[PUBLIC]), remedy);
    leader.assign(5, &[PUBLIC], None);
    let container = grant(leader.log(), 5, PUBLIC, false);
    assert_refused(leader.claim_as(5, container, &[PUBLIC]), remedy);
    leader.claim(5, &[PUBLIC]).unwrap();
    assert!(diverts_hosts(&leader));
    // The hosts must keep the range off their default routes while it moves to another worker.
    leader.assign(5, &[], None);
    assert!(!diverts_hosts(&leader));
    assert!(leader.records_at(Duration::ZERO).contains(&PUBLIC.into()));
    let mut records = LanRecord::all(leader.log().rows());
    assert!(records.all(|(_, it)| it.is_approved == (it.subnet == net(PUBLIC))));
}
