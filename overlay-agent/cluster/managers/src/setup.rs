//! Configuration and dependencies that a node supplies to start its Raft manager.

use std::{collections::BTreeSet, fmt, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_ebpf::abi::PeerIndex;
use overlay_endpoint::owned_limits::HostNetworks;
use overlay_node::AddressUse;
use overlay_primitives::time::Timestamp;
use overlay_transport::control::client::ControlClient;
use rand::{SeedableRng as _, rngs::StdRng};
use zeroize::Zeroizing;

use super::address::ManagerAddress;
use crate::{saved::ObjectStore, store::seal::Seal};

/// Source of the timestamps that are recorded in the Raft log.
pub trait Clock: Send + Sync + 'static {
    /// Returns the current time, or `None` if the clock cannot be read.
    fn now(&self) -> Option<Timestamp>;
}

/// A [`Clock`] that reads the system's wall clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct HostClock;

impl Clock for HostClock {
    fn now(&self) -> Option<Timestamp> {
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        // This is zero unless a simulation has advanced Tokio's paused clock.
        let ahead = (tokio::time::Instant::now().into_std())
            .saturating_duration_since(std::time::Instant::now());
        let millis = u64::try_from((since.ok()? + ahead).as_millis()).ok()?;
        Some(Timestamp::from_millis(millis))
    }
}

/// Gives the manager access to the node liveness and address usage that gossip has observed.
pub trait Liveness: Send + Sync + 'static {
    /// Returns the nodes that gossip considers alive. Returns `None` until gossip has enough
    /// information, and all nodes then count as alive.
    ///
    /// Key rotation waits only for these nodes. A node that is wrongly considered down can catch up
    /// until the old epoch is retired.
    fn alive(&self) -> Option<BTreeSet<NodeId>>;

    /// Returns the addresses that endpoints currently use, or `None` if the node is not running.
    fn address_use(&self) -> Option<AddressUse>;

    /// Returns the networks that the members' hosts have announced.
    fn host_networks(&self) -> HostNetworks {
        HostNetworks::default()
    }

    /// Returns this node's current view, or `None` if the node is not running.
    fn view(&self) -> Option<Arc<ClusterView>> {
        None
    }
}

/// Supplies the random number generators from which key epoch secrets are generated.
pub trait RngSource: Send + Sync + 'static {
    fn rng(&self) -> Result<StdRng, getrandom::Error>;
}

/// An [`RngSource`] that seeds each generator from the operating system.
#[derive(Debug, Clone, Copy, Default)]
pub struct HostRandom;

impl RngSource for HostRandom {
    fn rng(&self) -> Result<StdRng, getrandom::Error> {
        let mut seed = Zeroizing::new([0; 32]);
        getrandom::fill(&mut *seed)?;
        Ok(StdRng::from_seed(*seed))
    }
}

/// Raft intervals and timeouts, which determine how quickly managers detect a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Interval between the leader's heartbeats. It is also the timeout for each heartbeat's
    /// response.
    pub heartbeat: Duration,
    /// Minimum and maximum election timeout. A follower starts an election if it receives nothing
    /// from a leader for a random time in this range.
    pub election: (Duration, Duration),
    /// How often the background tasks check for work when the cluster state does not change.
    pub tick: Duration,
    /// How long to wait for a command to be committed once there is a leader.
    pub propose_timeout: Duration,
    /// How long to wait for a leader to be elected.
    pub leader_timeout: Duration,
    /// How long to wait for one change of the Raft membership to be committed.
    pub membership_timeout: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(300),
            election: (Duration::from_millis(1500), Duration::from_secs(3)),
            tick: Duration::from_millis(500),
            propose_timeout: Duration::from_secs(10),
            leader_timeout: Duration::from_secs(8),
            membership_timeout: Duration::from_secs(10),
        }
    }
}

impl Timing {
    /// Returns how long a manager may go without contact before it counts as unreachable.
    pub const fn unreachable_after(&self) -> Duration {
        self.election.1
    }
}

/// The identity, storage location and dependencies needed to start a Raft manager.
#[derive(Clone)]
pub struct ManagerSetup {
    pub node: NodeId,
    pub index: PeerIndex,
    /// The control address of this node, at which the other managers reach it.
    pub control: SocketAddr,
    pub client: ControlClient,
    /// Path of the Raft store file. Its directory must exist.
    pub store: PathBuf,
    pub seal: Arc<dyn Seal>,
    /// A log index that the Raft store is known to have reached, used to detect an outdated copy of
    /// the store. `None` for a new store.
    pub min_log_index: Option<u64>,
    pub clock: Arc<dyn Clock>,
    pub liveness: Arc<dyn Liveness>,
    pub random: Arc<dyn RngSource>,
    pub timing: Timing,
    /// The store in which the leader saves a copy of the cluster state.
    pub object_store: Option<Arc<dyn ObjectStore>>,
}

impl ManagerSetup {
    pub(super) const fn address(&self) -> ManagerAddress {
        ManagerAddress {
            node: self.node,
            control: self.control,
        }
    }
}

impl fmt::Debug for ManagerSetup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ManagerSetup")
            .field("node", &self.node)
            .field("index", &self.index)
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}
