//! API types for cluster operations: init, join, leave, tokens, autolock, backup, restore, and the
//! store that holds the cluster state.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use overlay_cluster::{
    id::{ClusterId, NodeId},
    identity::Role,
    names::{Labels, NodeName},
    replicated::store::EtcdLocation,
};
use overlay_ebpf::abi::PeerIndex;
use overlay_primitives::text::subnet;
use serde::{Deserialize, Deserializer, Serialize};

use super::{SecretText, Time, secret::Blob};

/// Request body of `POST /v1/cluster/init`, which creates a cluster with this node as its first
/// manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InitRequest {
    /// Addresses at which other nodes reach this node, at most one per IP family. They are used as
    /// tunnel endpoints. The control address is the first one, with the port of `listen`.
    pub advertise: Vec<IpAddr>,
    /// Address on which the agent listens for other nodes. Defaults to the first `advertise`
    /// address with [`DEFAULT_PORT`](overlay_cluster::DEFAULT_PORT).
    #[serde(default)]
    pub listen: Option<SocketAddr>,
    /// The node's name. Defaults to the hostname.
    #[serde(default)]
    pub name: Option<NodeName>,
    #[serde(default, deserialize_with = "Labels::deserialize_new")]
    pub labels: Labels,
    /// Whether an operator must unlock each manager after its agent starts.
    #[serde(default)]
    pub autolock: bool,
    /// Interval between key rotations. Defaults to 12 hours.
    #[serde(default)]
    pub key_rotation_interval_seconds: Option<u64>,
    /// Pools from which subnets are allocated for networks that specify none. If empty, /24 subnets
    /// are allocated from 10.0.0.0/8.
    #[serde(default)]
    pub subnet_pools: Vec<SubnetPool>,
    /// UDP port of the VXLAN tunnels between nodes. Defaults to 4789.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vxlan_port: Option<u16>,
    /// The etcd in which to store the cluster state. Defaults to the built-in Raft log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<EtcdStore>,
}

/// An address range that is divided into equally sized subnets for new networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubnetPool {
    #[serde(deserialize_with = "subnet::deserialize")]
    pub net: IpNet,
    /// Prefix length of the subnets that are allocated from `net`.
    pub prefix: u8,
}

impl From<SubnetPool> for overlay_cluster::log::settings::SubnetPool {
    fn from(pool: SubnetPool) -> Self {
        Self {
            net: pool.net,
            prefix: pool.prefix,
        }
    }
}

/// Response to `POST /v1/cluster/init`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Initialised {
    #[serde(flatten)]
    pub membership: Membership,
    /// Control addresses of the managers, through which other hosts can join.
    pub managers: Vec<SocketAddr>,
    pub worker_token: SecretText,
    /// The key that unlocks the managers. Present only if `autolock` was requested.
    #[serde(default)]
    pub unlock_key: Option<SecretText>,
    /// The key that restores the cluster from etcd. Present only if `store` was set. No host stores
    /// this key.
    #[serde(default)]
    pub cluster_key: Option<SecretText>,
}

/// This node's identity and role in its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub name: NodeName,
    pub index: PeerIndex,
    pub role: Role,
}

/// Request body of `POST /v1/cluster/join`. The response is a [`Membership`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    pub token: SecretText,
    /// Control addresses of managers. The node joins through the first one that responds.
    pub managers: Vec<SocketAddr>,
    /// Addresses at which other nodes reach this node. If empty, the source address of the
    /// connection to the manager is used.
    #[serde(default)]
    pub advertise: Vec<IpAddr>,
    /// Address on which the agent listens for other nodes. See [`InitRequest::listen`].
    #[serde(default)]
    pub listen: Option<SocketAddr>,
    /// The node's name. Defaults to the hostname.
    #[serde(default)]
    pub name: Option<NodeName>,
    #[serde(default, deserialize_with = "Labels::deserialize_new")]
    pub labels: Labels,
}

/// Request body of `POST /v1/cluster/manager-addresses`. The node keeps the 16 most recent entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ManagerAddresses {
    /// DNS names or IP addresses, each with an optional port. The default port is the manager's
    /// control port.
    pub addresses: Vec<String>,
}

impl ManagerAddresses {
    pub const fn new(addresses: Vec<String>) -> Self {
        Self { addresses }
    }
}

/// Request body of `POST /v1/cluster/leave`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaveRequest {
    /// Leave even if endpoints are attached, this node is a manager, or no manager is reachable.
    #[serde(default)]
    pub force: bool,
}

/// Request body of `POST /v1/cluster/unlock`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnlockRequest {
    pub key: SecretText,
}

/// Response to `GET /v1/cluster/unlock-key`, `POST /v1/cluster/unlock-key/rotate` and
/// `PUT /v1/cluster/autolock`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlockKey {
    pub autolock: bool,
    /// The unlock key. `None` if autolock is disabled.
    #[serde(default)]
    pub key: Option<SecretText>,
}

/// Request body of `PUT /v1/cluster/autolock`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AutolockRequest {
    pub enabled: bool,
}

/// Response to `GET /v1/cluster/tokens/{role}` and `POST /v1/cluster/tokens/{role}/rotate`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    pub role: Role,
    pub token: SecretText,
    /// Time from which the token is rejected. `None` if it never expires.
    #[serde(default)]
    pub expires: Option<Time>,
    /// Control addresses of the managers, through which other hosts can join.
    pub managers: Vec<SocketAddr>,
}

/// Request body of `POST /v1/cluster/tokens/{role}/rotate`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RotateToken {
    /// Lifetime of the new token. If `None`, it never expires.
    #[serde(default)]
    pub expires_in_seconds: Option<u64>,
}

/// Response to `POST /v1/cluster/ca/rotate`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaRotation {
    /// Hex-encoded SHA-256 digest of the new root certificate. New join tokens pin this digest.
    pub root: String,
    /// Time until which nodes also trust the previous root certificate.
    #[serde(default)]
    pub old_until: Option<Time>,
}

/// Response to `POST /v1/cluster/confirm-time`, which advances the cluster state's time to the
/// leader's clock after a long downtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmedTime {
    pub time: Time,
    /// The cluster state's time before the confirmation, that is, when the last command was
    /// committed.
    pub before: Time,
}

/// Response to `POST /v1/cluster/backup`: the encrypted cluster state and its key. The key is not
/// stored anywhere else.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    pub backup: Blob,
    pub key: SecretText,
}

/// Request body of `POST /v1/cluster/restore`. This node becomes the first manager of the restored
/// cluster, whose incarnation (its count of restores) increases. The response is a [`Restored`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreRequest {
    /// The content of a backup file. Empty or absent if `store` is set.
    #[serde(default)]
    pub backup: Blob,
    /// The key of the backup or, if `store` is set, the cluster key.
    pub key: SecretText,
    /// Addresses at which other nodes reach this node. If empty, this node's addresses in the
    /// backup are used.
    #[serde(default)]
    pub advertise: Vec<IpAddr>,
    /// Address on which the agent listens for other nodes. See [`InitRequest::listen`].
    #[serde(default)]
    pub listen: Option<SocketAddr>,
    /// The node's name if this host is not in the backup. Defaults to the hostname.
    #[serde(default)]
    pub name: Option<NodeName>,
    /// Restore even if a manager from the backup is still reachable. That manager runs a separate
    /// cluster until it learns of the restore.
    #[serde(default)]
    pub force: bool,
    /// The etcd from which to read the cluster state, instead of `backup`. The restored cluster
    /// keeps its state there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<EtcdStore>,
}

/// Response to `POST /v1/cluster/restore/preview`: the effects of a [`RestoreRequest`] on the running
/// containers, as far as this host knows them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RestorePreview {
    /// The endpoints that would lose their network.
    pub disconnected: Vec<DisconnectedEndpoint>,
    /// The nodes whose current endpoints this host does not know.
    pub unknown_nodes: Vec<NodeName>,
}

/// An endpoint that a restore would disconnect.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DisconnectedEndpoint {
    /// The endpoint's name, or its first address if it has no name.
    pub name: String,
    pub network: String,
    pub node: String,
    /// The reason for the disconnection. Its wording can change in any release.
    pub reason: String,
}

/// Response to `POST /v1/cluster/restore`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    #[serde(flatten)]
    pub membership: Membership,
    /// Whether the surviving nodes must join again, because they do not know this manager. They
    /// keep their endpoints when they do.
    #[serde(default)]
    pub nodes_join_again: bool,
}

/// The location of the cluster state in etcd. The files are PEM files, and have the same absolute
/// paths on every manager's host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EtcdStore {
    /// Client URLs of the etcd members: `https://HOST:PORT` or `http://HOST:PORT`.
    pub endpoints: Vec<String>,
    /// Prefix of the cluster's keys. Defaults to `/overlay`.
    #[serde(default = "default_prefix")]
    pub prefix: String,
    /// CA certificates that verify etcd. Defaults to the host's CA bundle.
    #[serde(default)]
    pub ca_file: Option<String>,
    /// The client certificate.
    #[serde(default)]
    pub cert_file: Option<String>,
    /// The private key of the client certificate.
    #[serde(default)]
    pub key_file: Option<String>,
}

fn default_prefix() -> String {
    EtcdLocation::DEFAULT_PREFIX.to_owned()
}

impl From<EtcdStore> for EtcdLocation {
    fn from(store: EtcdStore) -> Self {
        Self {
            endpoints: store.endpoints,
            prefix: store.prefix,
            ca_file: store.ca_file,
            cert_file: store.cert_file,
            key_file: store.key_file,
        }
    }
}

impl From<EtcdLocation> for EtcdStore {
    fn from(location: EtcdLocation) -> Self {
        Self {
            endpoints: location.endpoints,
            prefix: location.prefix,
            ca_file: location.ca_file,
            cert_file: location.cert_file,
            key_file: location.key_file,
        }
    }
}

/// Response to `GET /v1/store` and `POST /v1/store/repair`: where the managers store the cluster
/// state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Store {
    /// [`Self::RAFT`] or [`Self::ETCD`].
    pub kind: String,
    /// The etcd settings. `None` for the built-in Raft log.
    #[serde(default, deserialize_with = "deserialize_etcd_in_response")]
    pub etcd: Option<EtcdStore>,
}

impl Store {
    /// The `kind` of the built-in Raft log.
    pub const RAFT: &'static str = "raft";
    /// The `kind` of an external etcd.
    pub const ETCD: &'static str = "etcd";

    /// Describes the store in `etcd`, or the built-in Raft log if `etcd` is `None`.
    pub fn new(etcd: Option<EtcdStore>) -> Self {
        let kind = etcd.as_ref().map_or(Self::RAFT, |_| Self::ETCD).to_owned();
        Self { kind, etcd }
    }
}

/// Ignores unknown fields, which a newer agent may add to a response.
fn deserialize_etcd_in_response<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<EtcdStore>, D::Error> {
    Ok(Option::<EtcdLocation>::deserialize(deserializer)?.map(EtcdStore::from))
}

/// Request body of `POST /v1/store/move`. The response is a [`StoreMoved`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreMoveRequest {
    /// The etcd to move to. `None` moves the cluster state to the built-in Raft log.
    #[serde(default)]
    pub etcd: Option<EtcdStore>,
}

/// Response to `POST /v1/store/move`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreMoved {
    pub store: Store,
    /// False if the cluster already had the requested settings.
    pub changed: bool,
    /// The new cluster key. Present only after a move from the Raft log to etcd.
    #[serde(default)]
    pub cluster_key: Option<SecretText>,
}

/// Response to `POST /v1/store/rotate-key`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterKey {
    /// The key that restores the cluster from etcd. No host stores this key.
    pub cluster_key: SecretText,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_from_etcd_needs_no_backup_and_no_prefix() {
        let json = r#"{"key":"k","store":{"endpoints":["https://a:1"]}}"#;
        let request: RestoreRequest = serde_json::from_str(json).unwrap();
        assert_eq!(request.backup, Blob::default());
        assert_eq!(request.store.unwrap().prefix, "/overlay");
    }

    #[test]
    fn unknown_etcd_field_is_rejected_in_requests_and_ignored_in_responses() {
        let etcd = r#""etcd":{"endpoints":[],"prefix":"/a","more":1}"#;
        assert!(serde_json::from_str::<StoreMoveRequest>(&format!("{{{etcd}}}")).is_err());
        let store: Store = serde_json::from_str(&format!(r#"{{"kind":"etcd",{etcd}}}"#)).unwrap();
        assert_eq!(store.etcd.unwrap().prefix, "/a");
    }
}
