//! Evaluates one kind of firewall, and repairs the accept rules in it.

use std::{collections::BTreeSet, sync::Arc};

use overlay_dataplane::{
    firewall::{
        Table, UnlistedChain,
        egress::{self, EgressPath},
        placement,
    },
    objects::{AcceptedTraffic, ChainName, ForeignChain, OwnedTable},
};
use tokio::sync::Notify;

use crate::{FirewallError, packet_copies::CopySource};

/// Maximum number of times that the accept rules are repaired for one request. More than one is
/// needed only if another program changes the same chain.
const MAX_REPAIRS: usize = 5;

/// The effect of other software's firewall rules on the overlay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForeignState {
    /// The writable base chains that tunnel traffic traverses.
    pub chains: BTreeSet<ForeignChain>,
    /// The chains that need an accept rule for gateway traffic.
    pub gateway_accepts: BTreeSet<ForeignChain>,
    /// The chains that need an accept rule while the flowtable is on the loopback device.
    pub loopback_accepts: BTreeSet<ForeignChain>,
    /// The accept rules that are installed exactly once, and at the correct position.
    pub accepts: BTreeSet<ForeignChain>,
    /// The other accept rules that are installed.
    pub displaced: BTreeSet<ForeignChain>,
    /// The tables that may drop tunnel traffic, and that only their owner process can change.
    pub owned_tables: BTreeSet<OwnedTable>,
    pub egress_drops: Vec<EgressDrop>,
    /// Whether other software has a NAT chain.
    pub has_nat: bool,
}

/// A chain that drops all traffic on an egress path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EgressDrop {
    pub path: EgressPath,
    pub chain: ChainName,
    /// Whether the chain's default policy causes the drop.
    pub by_policy: bool,
}

impl ForeignState {
    pub(super) fn merged(mut self, other: Self) -> Self {
        self.chains.extend(other.chains);
        self.gateway_accepts.extend(other.gateway_accepts);
        self.loopback_accepts.extend(other.loopback_accepts);
        self.accepts.extend(other.accepts);
        self.displaced.extend(other.displaced);
        self.owned_tables.extend(other.owned_tables);
        self.egress_drops.extend(other.egress_drops);
        self.has_nat |= other.has_nat;
        self
    }
}

/// The base chains that overlay traffic traverses in one kind of firewall.
#[derive(Debug, Default)]
pub(super) struct Overview {
    pub(super) writable: BTreeSet<ForeignChain>,
    /// The chains that only their table's owner process can change.
    pub(super) read_only: BTreeSet<ForeignChain>,
    /// The chains of either set whose table is disabled.
    pub(super) dormant: BTreeSet<ForeignChain>,
    /// The writable chains whose rules could not be listed.
    pub(super) unreadable: BTreeSet<ForeignChain>,
    pub(super) owned_tables: BTreeSet<OwnedTable>,
    pub(super) has_nat: bool,
}

/// Access to one kind of firewall. The methods may block.
pub(super) trait Backend: Sized {
    /// `own_tables_changed` is notified when any process changes one of the overlay's own tables.
    fn open(own_tables_changed: Arc<Notify>) -> Result<Self, FirewallError>;

    /// Whether the last overview found no firewall of this kind, so that [`Self::changed`] is not called.
    fn is_unused(&self) -> bool {
        false
    }

    /// Waits for a change that can affect the state. Cancel-safe.
    async fn changed(&mut self);

    /// Discards all cached rules, to catch changes that [`Self::changed`] cannot detect.
    fn invalidate(&mut self);

    fn overview(&mut self) -> Result<Overview, FirewallError>;

    /// Returns a reason why the rules may copy packets. From the first call on, [`Self::changed`]
    /// also waits for changes to that result.
    fn copy_source(&mut self) -> Option<CopySource>;

    /// Runs `decision` on the table of `base`, after listing the chains that it needs.
    fn evaluate<T>(
        &mut self,
        base: &ForeignChain,
        decision: impl Fn(&Table) -> Result<T, UnlistedChain>,
    ) -> Result<T, FirewallError>;

    /// Returns whether an accept rule of an evaluated chain must be rewritten in another form.
    fn is_outdated(&self, _chain: &ForeignChain) -> bool {
        false
    }

    /// Removes all copies of an accept rule. If `is_desired`, also adds one at the correct position.
    fn replace_accept_rule(
        &mut self,
        chain: &ForeignChain,
        is_desired: bool,
    ) -> Result<(), FirewallError>;
}

pub(super) fn read(
    backend: &mut impl Backend,
    paths: &[EgressPath],
) -> Result<ForeignState, FirewallError> {
    let overview = backend.overview()?;
    let mut state = read_accept_rules(backend, &overview)?;
    for path in paths {
        find_egress_drops(backend, &overview, path, &mut state.egress_drops)?;
    }
    state.owned_tables = overview.owned_tables;
    state.has_nat = overview.has_nat;
    Ok(state)
}

fn read_accept_rules(
    backend: &mut impl Backend,
    overview: &Overview,
) -> Result<ForeignState, FirewallError> {
    let mut state = ForeignState {
        chains: overview.writable.clone(),
        ..ForeignState::default()
    };
    for base in &overview.writable {
        let on_loopback = ForeignChain {
            traffic: AcceptedTraffic::ReenteredOnLoopback,
            ..base.clone()
        };
        for chain in base
            .for_gateways()
            .into_iter()
            .chain([on_loopback, base.clone()])
        {
            let (name, traffic) = (&chain.chain, chain.traffic);
            let (is_installed, in_place, is_needed) = backend.evaluate(base, |table| {
                Ok((
                    !placement::installed_indices(&table.chain(name)?.rules, traffic).is_empty(),
                    placement::is_in_place(table, name, traffic)?,
                    placement::position(table, name, traffic)?.is_some(),
                ))
            })?;
            // An unreadable chain may drop egress. The attempt to add a rule reports the error.
            let may_be_needed = traffic == AcceptedTraffic::FromGateway
                && name == "FORWARD"
                && overview.unreadable.contains(base);
            if traffic.is_gateway_traffic() && (is_needed || may_be_needed) {
                state.gateway_accepts.insert(chain.clone());
            }
            if traffic == AcceptedTraffic::ReenteredOnLoopback && is_needed {
                state.loopback_accepts.insert(chain.clone());
            }
            if in_place && !backend.is_outdated(&chain) {
                state.accepts.insert(chain);
            } else if is_installed {
                state.displaced.insert(chain);
            }
        }
    }
    Ok(state)
}

fn find_egress_drops(
    backend: &mut impl Backend,
    overview: &Overview,
    path: &EgressPath,
    drops: &mut Vec<EgressDrop>,
) -> Result<(), FirewallError> {
    for base in overview.writable.union(&overview.read_only) {
        // Skip kube-proxy's table: it grows with the number of services, and only drops the packets
        // of individual services.
        if !base.filters_forwarded(path.subnet.addr())
            || base.table == "kube-proxy"
            || overview.dormant.contains(base)
        {
            continue;
        }
        let is_writable = overview.writable.contains(base);
        let find = |table: &Table| egress::find_drop(table, &base.chain, path, is_writable);
        drops.extend(backend.evaluate(base, find)?.map(|dropped| EgressDrop {
            path: path.clone(),
            chain: ChainName {
                chain: dropped.chain,
                ..base.name()
            },
            by_policy: dropped.by_policy,
        }));
    }
    Ok(())
}

/// Leaves accept rules in exactly the chains of `desired`. Continues with the other chains after a
/// failure, and returns the first error.
pub(super) fn write(
    backend: &mut impl Backend,
    desired: &BTreeSet<ForeignChain>,
) -> Result<(), FirewallError> {
    for _ in 0..MAX_REPAIRS {
        let overview = backend.overview()?;
        let state = read_accept_rules(backend, &overview)?;
        // A firewall reload may have deleted a chain, or changed it so that it needs no rule.
        let needed = [
            &state.chains,
            &state.gateway_accepts,
            &state.loopback_accepts,
            &overview.read_only,
        ];
        let missing = desired.difference(&state.accepts);
        let missing = missing.filter(|chain| needed.iter().any(|it| it.contains(*chain)));
        let surplus = state.accepts.difference(desired);
        let wrong: BTreeSet<_> = missing.chain(surplus).chain(&state.displaced).collect();
        if wrong.is_empty() {
            return Ok(());
        }
        let mut result = Ok(());
        for chain in wrong {
            result = result.and(backend.replace_accept_rule(chain, desired.contains(chain)));
        }
        result?;
    }
    Err(FirewallError::NotApplied(
        "another program keeps moving or deleting the overlay's accept rules".to_owned(),
    ))
}
