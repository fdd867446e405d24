//! Manages the nftables table `inet overlay`, and adds accept rules for overlay traffic to foreign
//! chains (chains of other software) that could drop it. [`overlay_dataplane::firewall::placement`]
//! decides where those rules go.
//!
//! The overlay's tables and each foreign chain get separate transactions, so that an unwritable
//! foreign chain cannot block the overlay's tables.
//!
//! The agent reads its tables back from the kernel and compares them with the desired objects, so
//! any modification by other software is detected.

use std::{collections::BTreeSet, sync::Arc};

use overlay_dataplane::{
    firewall::rule_drop::RuleDrop,
    objects::{Firewall, FlowTable, ForeignChain, OwnedTable, PacketMark},
    underlay::KernelFeatures,
};
use overlay_nftables::{Family, NamedObject, Query, TableId};
use overlay_primitives::diagnostic::REMEDY;
use overlay_subprocess::RunError;

pub use self::foreign::has_prerouting_rules as has_legacy_prerouting_rules;
use self::{
    foreign::{ForeignFirewalls, ForeignState, port_drops},
    nftables::{Nftables, NftablesError, NftablesSocket, TableSnapshot},
    own::{OwnSnapshot, OwnTables},
    table_changes::TableChanges,
};

mod address_sets;
mod conditions;
pub mod drops;
mod esp;
pub mod exit;
pub mod flows;
mod foreign;
pub mod gateway;
mod gateway_rules;
mod host_rules;
mod ingress_rules;
mod lan_rules;
pub mod nftables;
mod own;
mod owned_rules;
pub mod packet_copies;
pub mod probe;
mod published_rules;
mod route_rules;
mod routed_rules;
pub mod subnets;
mod table;
mod table_changes;
mod transit_errors;
mod udp_flows;
mod unforwarded_rules;
mod uplink_rules;

#[derive(Debug, thiserror::Error)]
pub enum FirewallError {
    #[error(transparent)]
    Nftables(#[from] NftablesError),
    #[error(
        "legacy iptables rules are active, but the `{0}` command that is needed to allow overlay \
         traffic through them is missing{REMEDY}install iptables"
    )]
    IptablesMissing(&'static str),
    #[error("`{program}` {error}{REMEDY}check that `{program}` works on this host")]
    Run {
        program: &'static str,
        error: RunError,
    },
    #[error("`{program}` failed to {action}: {stderr}{}", hint(.stderr))]
    CommandFailed {
        program: &'static str,
        action: String,
        stderr: String,
    },
    #[error("cannot read {path}: {error}")]
    Read {
        path: &'static str,
        error: std::io::Error,
    },
    /// The rules that were read back differ from the rules that were just installed.
    #[error("the firewall rules differ from the rules that were just installed: {0}")]
    NotApplied(String),
    #[error(
        "the thread that follows the host's {firewall} rules {reason}{REMEDY}check the agent's log"
    )]
    Worker {
        firewall: &'static str,
        reason: String,
    },
    /// An error of such a thread, which several callers can receive.
    #[error(transparent)]
    Shared(Arc<Self>),
}

/// The reason why the agent uses no flowtable on `ovl-in`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FlowTableError {
    /// `nft -f` loads all of a file or nothing, so the host would boot without its firewall.
    #[error(
        "this kernel would reject a saved ruleset with a flowtable on ovl-in at boot, when that \
         device does not exist yet"
    )]
    NeedsDevice,
    #[error("{0}")]
    Unsupported(String),
}

/// An nftables counter. The byte count includes the IP header.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PacketCounter {
    pub packets: u64,
    pub bytes: u64,
}

impl PacketCounter {
    fn find(objects: &[NamedObject], name: &str) -> Option<Self> {
        let (packets, bytes) = objects.iter().find(|it| it.name == name)?.counter?;
        Some(Self { packets, bytes })
    }
}

/// The named counters of the overlay's tables.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FirewallCounters {
    /// Dropped packets that local processes sent to the overlay's VXLAN port.
    pub local_injection: PacketCounter,
    /// Dropped packets that reached the IP stack from an overlay device, whose BPF program should
    /// have consumed them.
    pub stray: PacketCounter,
    /// Dropped packets that were about to leave the host unencrypted. `None` if this rule is not
    /// installed because the XFRM block policies are sufficient.
    pub cleartext: Option<PacketCounter>,
    /// The other reasons for which a packet has been dropped.
    pub by_rule: Vec<(RuleDrop, PacketCounter)>,
}

fn hint(stderr: &str) -> &'static str {
    if stderr.contains("xtables lock") {
        " (another program holds /run/xtables.lock; the agent retries)"
    } else if stderr.contains("Operation not permitted") || stderr.contains("Permission denied") {
        " (this requires root, or CAP_NET_ADMIN and CAP_NET_RAW in this network namespace)"
    } else {
        ""
    }
}

/// A cached view of one network namespace's firewall. Use it only from threads in that namespace.
#[derive(Debug, Default)]
pub struct FirewallView {
    own: OwnTables,
    pub foreign: ForeignFirewalls,
}

impl FirewallView {
    /// Waits until the overlay's tables or the relevant rules of other software may have changed.
    /// Changes are detected from the first observation on. Cancel-safe.
    pub async fn changed(&self) {
        self.foreign.changed().await;
    }

    /// Returns the overlay's installed firewall state, or `None` if no part of it is installed.
    pub async fn observe(&self) -> Result<Option<Firewall>, FirewallError> {
        let foreign = self.foreign.state().await?;
        Ok(observed_firewall(&*self.own.snapshot().await?, foreign))
    }

    /// Returns the state of the table `inet overlay_flows`, or `None` if it does not exist.
    pub async fn flow_table(&self) -> Result<Option<FlowTable>, FirewallError> {
        Ok(self.own.snapshot().await?.flow_table())
    }

    /// Returns the writable foreign chains that overlay traffic traverses, in both nftables and
    /// legacy iptables.
    pub async fn foreign_chains(&self) -> Result<BTreeSet<ForeignChain>, FirewallError> {
        Ok(self.foreign.state().await?.chains)
    }

    /// Returns the tables that may drop overlay traffic and that only their owner process can
    /// change.
    pub async fn owned_tables(&self) -> Result<BTreeSet<OwnedTable>, FirewallError> {
        Ok(self.foreign.state().await?.owned_tables)
    }

    /// Describes the nftables rules of other software that drop the UDP port `port`.
    pub async fn port_drops(&self, port: u16) -> Result<Vec<String>, FirewallError> {
        let found = (self.own.nftables).run(move |socket| port_drops::find(socket, port));
        Ok(found.await?)
    }

    /// Returns whether the kernel has nftables, and this process may use it.
    pub async fn is_nft_available(&self) -> bool {
        self.own.nftables.is_available().await
    }

    /// Updates the firewall to match `desired`.
    ///
    /// The overlay's table changes in one transaction, so its drop rules are never absent. The
    /// table stays installed even if adding an accept rule fails.
    pub async fn apply(&self, desired: &Firewall) -> Result<(), FirewallError> {
        self.own.install_firewall(Some(desired)).await?;
        self.foreign.set_accepts(&desired.accepts).await
    }

    /// Removes the overlay's tables and its accept rules in foreign chains. Succeeds if they do not
    /// exist.
    pub async fn remove(&self) -> Result<(), FirewallError> {
        self.own.install_firewall(None).await?;
        self.foreign.remove_accepts().await
    }
}

/// Combines the overlay's tables and accept rules into the observed state. Returns `None` if none
/// of them is installed.
fn observed_firewall(own: &OwnSnapshot, foreign: ForeignState) -> Option<Firewall> {
    let ForeignState {
        accepts, displaced, ..
    } = foreign;
    let tables = own.firewall().or_else(|| {
        (!accepts.is_empty() || !displaced.is_empty()).then(|| Firewall {
            altered: Some("the nftables table inet overlay is missing".to_owned()),
            ..Firewall::default()
        })
    })?;
    Some(Firewall {
        accepts,
        displaced,
        ..tables
    })
}

/// Returns the state of the overlay's firewall and flowtable. Both are `None` on a host without
/// nftables.
pub async fn observe(
    view: &FirewallView,
    features: Option<KernelFeatures>,
) -> Result<(Option<Firewall>, Option<FlowTable>), FirewallError> {
    if !has_nft(view, features).await {
        return Ok((None, None));
    }
    Ok((view.observe().await?, view.flow_table().await?))
}

async fn has_nft(view: &FirewallView, features: Option<KernelFeatures>) -> bool {
    match features {
        Some(features) => features.nft,
        None => view.is_nft_available().await,
    }
}

/// Calls [`FirewallView::apply`] without keeping a cache.
pub async fn apply(desired: &Firewall) -> Result<(), FirewallError> {
    FirewallView::default().apply(desired).await
}

/// Calls [`FirewallView::remove`] without keeping a cache.
pub async fn remove() -> Result<(), FirewallError> {
    FirewallView::default().remove().await
}

/// Calls [`FirewallView::is_nft_available`] without keeping a socket.
pub async fn is_nft_available() -> bool {
    Nftables::default().is_available().await
}

/// Installs the table `inet overlay_flows` with its flowtable, replacing an earlier version.
pub async fn set_flow_table(table: &FlowTable) -> Result<(), FirewallError> {
    replace_flow_table(Some(table)).await
}

/// Tests whether the kernel accepts the flowtable although its device does not exist, as it must
/// when a saved ruleset is loaded at boot. The calling thread must be in a new network namespace.
pub async fn probe_flow_table() -> Result<(), FlowTableError> {
    let mark = PacketMark { value: 1, mask: 1 };
    let supported = set_flow_table(&FlowTable::OnLoopback(mark)).await;
    supported.map_err(|error| FlowTableError::Unsupported(error.to_string()))?;
    match set_flow_table(&FlowTable::Installed).await {
        Err(FirewallError::Nftables(error)) if error.is_not_found() => {
            Err(FlowTableError::NeedsDevice)
        }
        result => result.map_err(|error| FlowTableError::Unsupported(error.to_string())),
    }
}

/// Removes the table `inet overlay_flows`. Succeeds if it does not exist.
pub async fn remove_flow_table() -> Result<(), FirewallError> {
    replace_flow_table(None).await
}

/// Replaces the whole table, which also discards the flows that altered rules may have cached.
async fn replace_flow_table(table: Option<&FlowTable>) -> Result<(), FirewallError> {
    let desired = [(flows::NAME, table.map(flows::contents))];
    let replace = move |socket: &NftablesSocket| {
        let snapshot = TableSnapshot::read(socket, &[flows::NAME], None)?;
        let batch = TableChanges::new(&snapshot, &desired)?.replace();
        match batch.is_empty() {
            true => Ok(()),
            false => socket.commit(&batch),
        }
    };
    Ok(Nftables::default().run(replace).await?)
}

/// Returns the drop counters of all tables, or `None` if `inet overlay` does not exist.
pub async fn counters() -> Result<Option<FirewallCounters>, FirewallError> {
    let read = |socket: &NftablesSocket| {
        let mut objects = Vec::new();
        for table in [table::NAME, gateway::NAME, subnets::NAME, flows::NAME] {
            objects.extend(socket.list(&Query::objects(&TableId::new(Family::INET, table)))?);
        }
        Ok(objects)
    };
    Ok(table::parse_counters(&Nftables::default().run(read).await?))
}
