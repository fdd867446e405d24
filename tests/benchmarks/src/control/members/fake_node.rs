//! A cluster member that runs no agent, and the gossip records that it publishes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result};
use overlay_cluster::{
    id::{EpochName, Generation},
    key::schedule::{EphemeralRecord, PublicKey},
    names::Labels,
};
use overlay_config::DEFAULT_PORT;
use overlay_ebpf::abi::{MacAddr, PeerIndex};
use overlay_endpoint::{identity_row, row::EndpointAttributes};
use overlay_gossip::{
    envelope::BootNonce,
    record::{
        EndpointRecord, NodeRecord, Record, RecordBody, RecordContent, RecordVersion, SignedRecord,
    },
};
use overlay_policy::testing::identity_for;

use super::{Bench, credentials::Credentials, services};

/// Number of SAs per pair of nodes, epoch and direction.
pub const LANES: u8 = 4;
/// The generation of every fake node, because fake nodes never restart.
pub const GENERATION: Generation = Generation(1);

pub struct FakeNode {
    /// The node's position among the fake nodes, from 0.
    pub number: u32,
    pub index: PeerIndex,
    pub credentials: Credentials,
    /// The address of each endpoint.
    pub addresses: Vec<IpAddr>,
    /// The node's ephemeral key for each epoch that it knows, oldest first.
    pub ephemerals: Vec<EphemeralRecord>,
}

impl FakeNode {
    /// Returns the signed gossip records that a real node would publish: its node record, keys,
    /// endpoints, labels and identities.
    pub fn records(&self, bench: &Bench<'_>) -> Result<Vec<Vec<u8>>> {
        let mut all = vec![RecordBody::Node(NodeRecord {
            vteps: vec![control_address(self.number).ip()],
            control: control_address(self.number),
            software: env!("CARGO_PKG_VERSION").to_owned(),
            boot: BootNonce::from_bytes(rand::random()),
        })];
        all.extend(self.ephemerals.iter().copied().map(RecordBody::Ephemeral));
        for endpoint in 0..self.addresses.len() {
            all.extend(self.endpoint_records(bench, endpoint)?);
        }
        (1..)
            .zip(all)
            .map(|(counter, body)| self.sign(counter, RecordContent::Live(body)))
            .collect()
    }

    /// Returns the records of one endpoint's labels and identity, followed by the endpoint's record.
    pub fn endpoint_records(&self, bench: &Bench<'_>, endpoint: usize) -> Result<Vec<RecordBody>> {
        let (vni, mac) = (bench.vni, self.mac(endpoint));
        let number = self.number * bench.options.member_endpoints + endpoint as u32;
        let labels = labels(bench, number)?;
        let identity = identity_for(&labels);
        let attributes = EndpointAttributes::new(labels, Default::default());
        let rows = attributes.into_rows(vni, mac, "labels").into_iter();
        let record = EndpointRecord {
            vni,
            mac,
            ips: [self.addresses[endpoint]].into(),
            name: format!("web-{}-{endpoint}", self.number).into(),
        };
        let rows = rows.chain(identity_row::to_rows(&identity, &record)?);
        let rows = rows.map(RecordBody::Row);
        Ok(rows.chain([RecordBody::Endpoint(record)]).collect())
    }

    /// Returns the MAC address that an agent derives from the endpoint's address.
    pub fn mac(&self, endpoint: usize) -> MacAddr {
        match self.addresses[endpoint] {
            IpAddr::V4(address) => MacAddr::from_ipv4(address.octets()),
            IpAddr::V6(_) => unreachable!("the network has only an IPv4 subnet"),
        }
    }

    /// Returns the signed record of the newest ephemeral key, with a higher version than all
    /// earlier records.
    pub fn newest_key_record(&self) -> Result<Vec<u8>> {
        let newest = *self.ephemerals.last().context("the key is missing")?;
        let counter = u64::from(newest.epoch.number) << 32;
        self.sign(counter, RecordContent::Live(RecordBody::Ephemeral(newest)))
    }

    pub fn sign(&self, counter: u64, content: RecordContent) -> Result<Vec<u8>> {
        let Credentials { key, view, .. } = &self.credentials;
        let record = Record {
            owner: key.node_id(),
            version: RecordVersion {
                generation: GENERATION,
                counter,
            },
            content,
        };
        let signed = SignedRecord::new(record, view.cluster, key.signing_key())?;
        Ok(signed.bytes().to_vec())
    }
}

/// Returns the labels of the endpoint with this number in the cluster.
fn labels(bench: &Bench<'_>, number: u32) -> Result<Labels> {
    let service = number.checked_rem(bench.options.member_services);
    let mut labels = Vec::from_iter(service.map(services::label));
    if bench.options.pods {
        let deployment = service.unwrap_or_default();
        let hash = format!("7d{:08x}", deployment.wrapping_mul(0x9e37_79b9));
        let container = format!("{:08x}", number.wrapping_mul(0x9e37_79b9)).repeat(8);
        let pod = format!("shop-frontend-{hash}-{number:05x}");
        let (key, instance) = services::label(deployment);
        let all: [(&str, &str); 8] = [
            (&key, &instance),
            ("app.kubernetes.io/name", "frontend"),
            ("cni.configuration", "pods"),
            ("cni.container", &container),
            ("kubernetes:namespace", "production"),
            ("kubernetes:pod", &pod),
            ("namespace:kubernetes.io/metadata.name", "production"),
            ("pod-template-hash", &hash),
        ];
        labels.extend(all.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }
    Ok(Labels::new(labels.into_iter().collect())?)
}

pub fn random_ephemeral_key(epoch: EpochName) -> EphemeralRecord {
    EphemeralRecord {
        epoch,
        generation: GENERATION,
        public: PublicKey::from_bytes(rand::random()),
        lanes: LANES,
    }
}

/// Returns the control address of a fake node. The address is behind the lab's router, which has no
/// route to it.
pub fn control_address(number: u32) -> SocketAddr {
    let [_, _, c, d] = (number + 1).to_be_bytes();
    SocketAddr::new(Ipv4Addr::new(10, 200, c, d).into(), DEFAULT_PORT)
}
