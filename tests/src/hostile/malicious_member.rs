//! A malicious cluster member, which has a real node's credentials and can send arbitrary protocol
//! messages with them.

use std::{collections::BTreeMap, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_cluster::{
    id::{ClusterId, Generation, NodeId},
    identity::node_key::NodeKey,
    key::schedule::{EphemeralRecord, EpochSecrets},
    replicated::view::ClusterView,
};
use overlay_control::member::{MemberRequest, MemberResponse};
use overlay_gossip::{
    engine::{Gossip, GossipSettings},
    envelope::{BootNonce, EnvelopeSealer},
    record::{Record, RecordBody, RecordContent, RecordVersion, SignedRecord},
    store::RecordStore,
};
use overlay_primitives::time::Instant;
use overlay_storage::membership::{MembershipFiles, StoredMembership};
use overlay_transport::{
    control::{
        client::{ClientError, ControlClient, ControlConnection},
        limits::ClientLimits,
    },
    members::LiveMembers,
    tls::{Tls, TlsIdentity},
};
use rustls::time_provider::DefaultTimeProvider;
use serde::Serialize;
use tokio::runtime::{Builder, Runtime};

use crate::lab::Netns;

/// Impersonates a node whose agent has been stopped. The other nodes still consider the node a
/// member.
pub struct MaliciousMember {
    stored: StoredMembership,
    /// The generation (agent start counter) that this member claims. It is higher than any that the
    /// real agent has used.
    generation: Generation,
    boot: BootNonce,
    client: ControlClient,
    runtime: Runtime,
}

impl MaliciousMember {
    /// Takes over the identity of the agent whose state directory is `state`.
    pub fn from_state_dir(state: &Path) -> Result<Self> {
        let files = MembershipFiles::new(state);
        let stored = files.load()?.context("no stored membership state")?;
        let own = Arc::new(TlsIdentity::new(stored.key.clone(), &stored.certificate)?);
        let members = Arc::new(LiveMembers::new(&stored.view));
        let tls = Tls::new(own, members, Arc::new(DefaultTimeProvider));
        Ok(Self {
            generation: files.next_generation()?,
            boot: BootNonce::from_bytes(rand::random()),
            client: ControlClient::new(tls, ClientLimits::default())?,
            runtime: Builder::new_current_thread().enable_all().build()?,
            stored,
        })
    }

    pub const fn key(&self) -> &NodeKey {
        &self.stored.key
    }

    pub fn id(&self) -> NodeId {
        self.stored.key.node_id()
    }

    pub const fn generation(&self) -> Generation {
        self.generation
    }

    /// Returns the boot nonce to use in this member's own node record.
    pub const fn boot(&self) -> BootNonce {
        self.boot
    }

    /// Returns the last cluster view that the real agent stored.
    pub const fn view(&self) -> &ClusterView {
        &self.stored.view
    }

    /// Returns the key and certificate that the member presents in TLS handshakes.
    pub fn tls_identity(&self) -> Result<Arc<TlsIdentity>> {
        Ok(Arc::new(TlsIdentity::new(
            self.stored.key.clone(),
            &self.stored.certificate,
        )?))
    }

    /// Returns the ID and the control address of the member called `name`.
    pub fn member(&self, name: &str) -> Result<(NodeId, SocketAddr)> {
        let mut peers = self.stored.view.peers.iter();
        peers
            .find(|(_, peer)| peer.name.as_str() == name)
            .map(|(node, peer)| (*node, peer.contact.control))
            .with_context(|| format!("there is no member {name}"))
    }

    /// Sends `requests` to the member `target` over one connection from the namespace `from`, and
    /// returns the responses.
    pub fn request(
        &self,
        from: &Netns,
        target: &str,
        requests: &[MemberRequest],
    ) -> Result<Vec<MemberResponse>> {
        let (node, address) = self.member(target)?;
        from.enter(|| {
            self.runtime.block_on(async {
                let mut connection = self.client.connect(address, node).await?;
                let mut responses = Vec::new();
                for request in requests {
                    responses.push(match connection.request(request).await {
                        Err(ClientError::Rejected(error)) => MemberResponse::Rejected(error),
                        response => response?,
                    });
                }
                Ok(responses)
            })
        })?
    }

    /// Fetches the secrets of the current epoch from a manager.
    pub fn pull_secrets(&self, from: &Netns, manager: &str) -> Result<EpochSecrets> {
        let epochs = vec![self.stored.view.epochs.current];
        let request = MemberRequest::PullSecrets {
            epochs: epochs.clone(),
        };
        match self.request(from, manager, &[request])?.pop() {
            Some(MemberResponse::Secrets(handout)) => {
                let secrets = handout.into_verified(&epochs)?.pop();
                Ok(secrets.context("no secrets")?.1)
            }
            other => bail!("expected secrets, got {other:?}"),
        }
    }

    /// Fetches all gossip records of `target` through a regular anti-entropy exchange, and passes
    /// them to `inspect`.
    pub fn pull_records<T>(
        &self,
        from: &Netns,
        target: &str,
        inspect: impl FnOnce(&RecordStore) -> T + Send,
    ) -> Result<T>
    where
        T: Send,
    {
        let (node, address) = self.member(target)?;
        let member_list: BTreeMap<_, _> = self
            .stored
            .view
            .peers
            .iter()
            .map(|(id, peer)| (*id, *peer.key.verifying_key()))
            .collect();
        let settings = GossipSettings {
            cluster: self.stored.view.cluster,
            key: self.stored.key.signing_key().clone(),
            generation: self.generation,
            boot: self.boot,
            seed: rand::random(),
            managers: Vec::new(),
        };
        let now = Instant::from_start(Duration::ZERO);
        from.enter(|| {
            self.runtime.block_on(async {
                let mut gossip = Gossip::new(now, settings, member_list);
                let mut connection = self.client.connect(address, node).await?;
                let (mut sync, mut message) = gossip.start_sync(node);
                loop {
                    let response = exchange_sync(&mut connection, message).await?;
                    match gossip.continue_sync(now, &mut sync, &response)? {
                        (Some(next), _) => message = next,
                        (None, _) => return Ok(inspect(gossip.store())),
                    }
                }
            })
        })?
    }

    /// Sends `records` to `target` in anti-entropy messages of the maximum size.
    pub fn push_records(&self, from: &Netns, target: &str, records: &[Vec<u8>]) -> Result<()> {
        let chunks = records.chunks(MAX_RECORDS_PER_MESSAGE);
        let requests: Vec<_> = chunks
            .map(|records| MemberRequest::Sync(encode_push(records)))
            .collect();
        for response in self.request(from, target, &requests)? {
            ensure!(
                matches!(response, MemberResponse::Sync(_)),
                "unexpected response to records: {response:?}"
            );
        }
        Ok(())
    }

    /// Encodes `record` and signs it with `key`, without any validation.
    pub fn sign(&self, key: &NodeKey, record: &Record) -> Result<Vec<u8>> {
        const LABEL: &[u8] = b"overlay gossip record v1";
        let body = postcard::to_vec(&(1_u8, record))?;
        let cluster = self.stored.view.cluster;
        let signature = key.sign(&[LABEL, cluster.as_bytes(), &body].concat());
        Ok([&body[..], &signature.to_bytes()].concat())
    }

    /// Signs a record owned by this member, with version `counter` in the current generation.
    pub fn sign_own_record(&self, counter: u64, content: RecordContent) -> Result<Vec<u8>> {
        let version = RecordVersion {
            generation: self.generation,
            counter,
        };
        let record = Record {
            owner: self.id(),
            version,
            content,
        };
        self.sign(&self.stored.key, &record)
    }

    /// Returns an [`EnvelopeSealer`] that encrypts datagrams with the shared gossip key, so that
    /// they appear to come from `sender`. `boot` must be the nonce of the sender's latest start.
    pub fn sealer(
        &self,
        sender: NodeId,
        boot: BootNonce,
        secrets: &EpochSecrets,
    ) -> EnvelopeSealer {
        let mut sealer = EnvelopeSealer::new(sender, boot);
        sealer.activate(self.stored.view.epochs.current, &secrets.gossip);
        sealer
    }
}

/// Number of records that fill one anti-entropy message, at 200 bytes per record.
pub const MAX_RECORDS_PER_MESSAGE: usize = (48 << 10) / 200;

/// Sends one anti-entropy message and returns the response.
pub async fn exchange_sync(
    connection: &mut ControlConnection,
    message: Vec<u8>,
) -> Result<Vec<u8>> {
    match connection.request(&MemberRequest::Sync(message)).await? {
        MemberResponse::Sync(response) => Ok(response),
        other => bail!("expected an anti-entropy response, got {other:?}"),
    }
}

/// Returns an encoded record of a node's first generation, correctly signed with the node's key.
pub fn sign_record(
    key: &NodeKey,
    cluster: ClusterId,
    counter: u64,
    body: RecordBody,
) -> Result<Vec<u8>> {
    let record = Record {
        owner: key.node_id(),
        version: RecordVersion {
            generation: Generation(1),
            counter,
        },
        content: RecordContent::Live(body),
    };
    let signed = SignedRecord::new(record, cluster, key.signing_key())?;
    Ok(signed.bytes().to_vec())
}

/// The wire format of the anti-entropy message of kind 2, which carries records and version
/// listings.
#[derive(Serialize)]
struct VersionsMessage<'a> {
    version: u8,
    kind: u8,
    records: &'a [Vec<u8>],
    listings: &'a [OwnerListing],
}

/// Lists the gossip records of `owner` that the sender has in the range `from` to `to`. The list is
/// always empty, which means that the sender lacks all of those records.
#[derive(Serialize)]
struct OwnerListing {
    owner: NodeId,
    from: u64,
    to: u64,
    entries: Vec<()>,
}

impl VersionsMessage<'_> {
    fn encode(records: &[Vec<u8>], listings: &[OwnerListing]) -> Vec<u8> {
        let message = VersionsMessage {
            version: 1,
            kind: 2,
            records,
            listings,
        };
        postcard::to_vec(&message).expect("bytes have an encoding")
    }
}

/// Encodes an anti-entropy message that delivers `records`.
pub fn encode_push(records: &[Vec<u8>]) -> Vec<u8> {
    VersionsMessage::encode(records, &[])
}

/// Encodes an anti-entropy message that requests all records of `owner`.
pub fn encode_pull(owner: NodeId) -> Vec<u8> {
    let full_range = OwnerListing {
        owner,
        from: 0,
        to: u64::MAX,
        entries: Vec::new(),
    };
    VersionsMessage::encode(&[], &[full_range])
}

/// Extracts the ephemeral keys from a response to [`encode_pull`].
pub fn decode_ephemerals(response: &[u8]) -> Result<Vec<EphemeralRecord>> {
    let ephemeral = |body| match body {
        RecordBody::Ephemeral(record) => Some(record),
        _ => None,
    };
    Ok(decode_bodies(response)?
        .into_iter()
        .filter_map(ephemeral)
        .collect())
}

/// Extracts the record bodies from a response to [`encode_pull`].
pub fn decode_bodies(response: &[u8]) -> Result<Vec<RecordBody>> {
    let mut found = Vec::new();
    for bytes in decode_records(response)? {
        found.extend(SignedRecord::decode(&bytes)?.record().content.into_body());
    }
    Ok(found)
}

/// Extracts the signed records from a response to [`encode_pull`].
pub fn decode_records(response: &[u8]) -> Result<Vec<Vec<u8>>> {
    const DELTA: u8 = 3;
    let (head, _): ((u8, u8, Vec<Vec<u8>>), _) = postcard::take_from_bytes(response)?;
    let (version, kind, records) = head;
    ensure!(
        (version, kind) == (1, DELTA),
        "expected records, got kind {kind}"
    );
    Ok(records)
}

/// A claim in a gossip datagram that a member is up or down.
#[derive(Debug, Clone, Copy)]
pub struct MemberClaim {
    pub node: NodeId,
    pub generation: Generation,
    pub up: bool,
}

/// Encodes a gossip payload from `source` to `to` in foca's wire format, with membership claims and
/// records.
pub fn encode_gossip(
    source: (NodeId, Generation),
    to: (NodeId, Generation),
    members: &[MemberClaim],
    records: &[Vec<u8>],
) -> Vec<u8> {
    const GOSSIP: u8 = 8;
    let identity = |(node, generation): (NodeId, Generation)| {
        let mut bytes = node.as_bytes().to_vec();
        bytes.extend(generation.0.to_be_bytes());
        bytes.extend(0_u32.to_be_bytes());
        bytes
    };
    let incarnation = u16::MAX - 1;
    let mut payload = identity(source);
    payload.extend(incarnation.to_be_bytes());
    payload.extend(identity(to));
    payload.push(GOSSIP);
    payload.extend((members.len() as u16).to_be_bytes());
    for claim in members {
        payload.extend(identity((claim.node, claim.generation)));
        payload.extend(incarnation.to_be_bytes());
        payload.push(if claim.up { 0 } else { 2 });
    }
    for record in records {
        payload.extend((record.len() as u16).to_be_bytes());
        payload.extend(record);
    }
    payload
}
