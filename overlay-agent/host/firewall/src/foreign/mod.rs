//! Follows other software's firewall rules, and maintains the overlay's accept rules among them.
//!
//! This work can be slow for reasons outside the agent's control: kube-proxy creates a chain for
//! each backend, and holds the lock of legacy iptables for seconds. It therefore runs on two
//! [`worker`] threads, for [`nftables`] and for [`legacy`] iptables. The reconciler only reads their
//! latest [`ForeignState`].
//!
//! Both threads read the rules again every 10 seconds, because some changes neither cause a
//! notification nor alter a table's size. The notification socket has no filter, because the kernel
//! packs messages about different tables into one datagram.

mod base_chains;
mod copying_chains;
mod copying_tables;
mod legacy;
mod legacy_names;
mod legacy_size;
mod nftables;
pub(super) mod port_drops;
mod rule_cache;
mod state;
mod worker;

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use overlay_dataplane::{
    firewall::egress::EgressPath,
    objects::{ChainFamily, ForeignChain},
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::{
    legacy::LegacyIptables,
    legacy_names::OpenLists,
    nftables::ForeignNftables,
    worker::{Wait, Worker},
};
pub use self::{legacy_size::has_prerouting_rules, state::ForeignState};
use super::FirewallError;
use crate::packet_copies::CopySource;

/// The firewalls of other software. The workers start on first use, in the network namespace of the
/// calling thread, and exit when this value is dropped.
#[derive(Debug)]
pub struct ForeignFirewalls {
    nftables: Worker,
    legacy: Worker,
    legacy_lists: Mutex<OpenLists>,
    changed: Arc<Notify>,
    wait: Wait,
    /// Whether the last result of [`Self::copy_source`] was `None`.
    had_no_copy_source: AtomicBool,
}

impl Default for ForeignFirewalls {
    fn default() -> Self {
        let changed = Arc::new(Notify::new());
        Self {
            nftables: Worker::new::<ForeignNftables>("nftables", changed.clone()),
            legacy: Worker::new::<LegacyIptables>("iptables", changed.clone()),
            legacy_lists: Mutex::default(),
            changed,
            wait: Wait::UntilDone,
            had_no_copy_source: AtomicBool::new(false),
        }
    }
}

impl ForeignFirewalls {
    /// Makes later calls use the latest known state instead of waiting for the workers.
    pub const fn stop_waiting(&mut self) {
        self.wait = Wait::OnlyIfNeeded;
    }

    /// Waits until the state has changed, or until any process has changed one of the overlay's own
    /// tables. Cancel-safe.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Makes the worker follow the legacy tables once the first one is active. From then on, only the
    /// worker reads the lists of tables, because a read can block.
    pub fn poll_legacy_tables(&self) {
        self.legacy
            .wake_if(|| self.legacy_lists.lock().have_table());
    }

    /// Selects the paths for [`ForeignState::egress_drops`].
    pub fn set_egress_paths(&self, paths: &[EgressPath]) {
        self.nftables.set_egress_paths(paths);
        self.legacy.set_egress_paths(paths);
    }

    pub async fn state(&self) -> Result<ForeignState, FirewallError> {
        let (nftables, legacy) =
            tokio::join!(self.nftables.state(self.wait), self.legacy.state(self.wait));
        Ok(nftables?.merged(legacy?))
    }

    /// Returns a reason why the firewalls may copy packets.
    pub(crate) async fn copy_source(&self, has_nftables: bool) -> Option<CopySource> {
        let nftables = async {
            match has_nftables {
                true => self.nftables.copy_source(self.wait).await,
                false => None,
            }
        };
        let (nftables, legacy) = tokio::join!(nftables, self.legacy.copy_source(self.wait));
        let found = nftables.or(legacy);
        (self.had_no_copy_source).store(found.is_none(), Ordering::Relaxed);
        found
    }

    /// Returns whether a source of copies has appeared since the last [`Self::copy_source`].
    pub fn has_new_copy_source(&self) -> bool {
        self.had_no_copy_source.load(Ordering::Relaxed)
            && (self.nftables.reports_copy_source() || self.legacy.reports_copy_source())
    }

    /// Leaves accept rules in exactly the chains of `desired`. A chain that cannot be changed does
    /// not affect the others.
    pub(crate) async fn set_accepts(
        &self,
        desired: &BTreeSet<ForeignChain>,
    ) -> Result<(), FirewallError> {
        let (legacy, nftables) = desired.iter().cloned().partition(|chain| {
            matches!(chain.family, ChainFamily::LegacyIp | ChainFamily::LegacyIp6)
        });
        let (nftables, legacy) = tokio::join!(
            self.nftables.set_accepts(nftables, self.wait),
            self.legacy.set_accepts(legacy, self.wait)
        );
        nftables.and(legacy)
    }

    /// Removes all accept rules, and always waits for the result.
    pub(crate) async fn remove_accepts(&self) -> Result<(), FirewallError> {
        let (nftables, legacy) = tokio::join!(
            self.nftables.set_accepts(BTreeSet::new(), Wait::UntilDone),
            self.legacy.set_accepts(BTreeSet::new(), Wait::UntilDone)
        );
        nftables.and(legacy)
    }
}
