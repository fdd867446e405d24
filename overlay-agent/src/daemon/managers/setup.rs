//! What a manager needs of its node.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use overlay_core::{cluster::id::NodeId, time::Timestamp};
use overlay_ebpf::abi::{PeerIndex, Vni};
use rand::{SeedableRng as _, rngs::StdRng};
use zeroize::Zeroizing;

use super::address::ManagerAddress;
use crate::daemon::{control::client::ControlClient, store::seal::Seal};

/// The source of the time in the managers' log.
pub trait Clock: Send + Sync + 'static {
    /// The present time; `None` if the clock of this host cannot be read.
    fn now(&self) -> Option<Timestamp>;
}

/// The clock of this host.
#[derive(Debug, Clone, Copy, Default)]
pub struct HostClock;

impl Clock for HostClock {
    fn now(&self) -> Option<Timestamp> {
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let millis = u64::try_from(since.ok()?.as_millis()).ok()?;
        Some(Timestamp::from_millis(millis))
    }
}

/// What gossip knows of the cluster.
pub trait Liveness: Send + Sync + 'static {
    /// The nodes that are alive; `None` until gossip can know, and then all nodes count as alive. A rotation does not wait
    /// for the others. A node that is alive after all has until the old epoch retires.
    fn alive(&self) -> Option<BTreeSet<NodeId>>;

    /// The addresses of a network that endpoints have.
    fn used_addresses(&self, network: Vni) -> BTreeSet<IpAddr>;
}

/// The source of the epochs' secrets.
pub trait RngSource: Send + Sync + 'static {
    fn rng(&self) -> Result<StdRng, getrandom::Error>;
}

/// The random numbers of the operating system.
#[derive(Debug, Clone, Copy, Default)]
pub struct HostRandom;

impl RngSource for HostRandom {
    fn rng(&self) -> Result<StdRng, getrandom::Error> {
        let mut seed = Zeroizing::new([0; 32]);
        getrandom::fill(&mut *seed)?;
        Ok(StdRng::from_seed(*seed))
    }
}

/// How fast managers notice a failure, and how long they wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// The time between two heartbeats of the leader. Each must be answered within that time.
    pub heartbeat: Duration,
    /// A manager stands for election if it hears from no leader for a random time between these
    /// two.
    pub election: (Duration, Duration),
    /// How often the leader looks at its duties if nothing changes.
    pub tick: Duration,
    /// How long a command may take to be decided once there is a leader.
    pub propose_timeout: Duration,
    /// How long the managers may take to have a leader.
    pub leader_timeout: Duration,
    /// How long one change of voters may take.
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
    /// A manager that was silent for this long does not answer.
    pub const fn unreachable_after(&self) -> Duration {
        self.election.1
    }
}

/// What a manager needs of its node.
#[derive(Clone)]
pub struct ManagerSetup {
    pub node: NodeId,
    pub index: PeerIndex,
    /// The control address of this node, at which the other managers reach it.
    pub control: SocketAddr,
    pub client: ControlClient,
    /// The path of the store. Its directory must exist.
    pub store: PathBuf,
    pub seal: Arc<dyn Seal>,
    /// The index of an entry that the log on disk had; `None` for a new log.
    pub min_log_index: Option<u64>,
    pub clock: Arc<dyn Clock>,
    pub liveness: Arc<dyn Liveness>,
    pub random: Arc<dyn RngSource>,
    pub timing: Timing,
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
        f.debug_struct("Setup")
            .field("node", &self.node)
            .field("index", &self.index)
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}
