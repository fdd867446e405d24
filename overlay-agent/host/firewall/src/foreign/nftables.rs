//! The [`Backend`] for nftables, which also holds the rules of `iptables-nft`.
//!
//! It follows the kernel's notifications. A change to a chain that no evaluation has needed, such as
//! one of kube-proxy's, costs only the reading of its notification.

use std::{collections::BTreeSet, io, pin::pin, sync::Arc};

use libc::NETLINK_NETFILTER;
use netlink_sys::{AsyncSocket as _, AsyncSocketExt as _, Socket, TokioSocket};
use overlay_dataplane::{
    firewall::{Table, UnlistedChain, owned, placement},
    objects::{ChainFamily, ForeignChain},
};
use overlay_nftables::{
    self as wire, Batch, Family, Position, Query, Subject, TableId,
    listing::nftables::{MarkSyntax, accept_rule},
    notifications,
};
use rustix::net::sockopt;
use tokio::sync::Notify;

use super::{
    base_chains::BaseChains,
    copying_chains::CopyingChains,
    rule_cache::RuleCache,
    state::{Backend, Overview},
};
use crate::{
    FirewallError,
    nftables::{NftablesError, NftablesSocket},
    own::is_own_table,
    packet_copies::CopySource,
};

/// `NFNLGRP_NFTABLES` (include/uapi/linux/netfilter/nfnetlink.h).
const NOTIFICATION_GROUP: u32 = 7;
/// The limit in bytes for unread notifications, which the kernel doubles. kube-proxy's iptables mode
/// causes about 2.4 kB per service whenever one service changes. Only queued messages use memory.
const RECEIVE_BUFFER_BYTES: usize = 16 << 20;
/// A notification datagram has at most 8 KiB (`NLMSG_GOODSIZE`).
const DATAGRAM_BYTES: usize = 16 << 10;
/// Maximum number of datagrams that are read in a row. It exceeds the receive buffer's capacity.
const MAX_DATAGRAMS: usize = 64 << 10;
/// Maximum number of attempts at a change that other transactions keep overtaking.
const MAX_ATTEMPTS: usize = 32;

const FAMILIES: [(ChainFamily, Family); 3] = [
    (ChainFamily::Ip, Family::IPV4),
    (ChainFamily::Ip6, Family::IPV6),
    (ChainFamily::Inet, Family::INET),
];

fn table_of(chain: &ForeignChain) -> TableId {
    let family = FAMILIES.iter().find(|it| it.0 == chain.family);
    TableId::new(family.map_or(Family::INET, |it| it.1), &chain.table)
}

pub(super) struct ForeignNftables {
    socket: NftablesSocket,
    subscription: TokioSocket,
    known: KnownRuleset,
}

/// The part of the ruleset that notifications keep current.
struct KnownRuleset {
    base_chains: BaseChains,
    rules: RuleCache,
    copying: CopyingChains,
    own_tables_changed: Arc<Notify>,
}

impl KnownRuleset {
    /// Applies the queued notifications.
    fn catch_up(&mut self, subscription: &Socket) {
        let mut buffer = vec![0; DATAGRAM_BYTES];
        for _ in 0..MAX_DATAGRAMS {
            match subscription.recv(&mut buffer, libc::MSG_DONTWAIT) {
                Ok(length) => self.apply(&buffer[..length]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(_) => self.on_notifications_lost(),
            };
        }
    }

    /// Returns whether any notification in the datagram can affect the state.
    fn apply(&mut self, datagram: &[u8]) -> bool {
        let mut is_relevant = false;
        for change in notifications(datagram) {
            let Ok(change) = change else {
                return self.on_notifications_lost();
            };
            is_relevant |= self.copying.on_change(&change);
            if is_own_table(change.family, &change.table) {
                self.own_tables_changed.notify_one();
                continue;
            }
            is_relevant |= self.rules.on_change(&change);
            if let Subject::BaseChain(chain) = change.subject {
                let table = TableId::new(change.family, &change.table);
                is_relevant |= self.base_chains.insert(table, chain);
            }
        }
        is_relevant
    }

    /// Handles an overflow (`ENOBUFS`). The kernel sends notifications again once the queue is empty.
    fn on_notifications_lost(&mut self) -> bool {
        self.own_tables_changed.notify_one();
        self.base_chains.on_notifications_lost();
        self.copying.on_notifications_lost();
        self.rules.clear();
        true
    }
}

fn subscribe() -> io::Result<TokioSocket> {
    let subscription = TokioSocket::new(NETLINK_NETFILTER)?;
    let socket = subscription.socket_ref();
    socket.bind_auto()?;
    // Exceeding `net.core.rmem_max` is not allowed in a user namespace.
    sockopt::set_socket_recv_buffer_size_force(socket, RECEIVE_BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(socket, RECEIVE_BUFFER_BYTES))?;
    socket.add_membership(NOTIFICATION_GROUP)?;
    Ok(subscription)
}

impl ForeignNftables {
    /// Reads the chain again, and replaces its accept rule in one transaction.
    fn try_replace(&mut self, chain: &ForeignChain, is_desired: bool) -> Result<(), NftablesError> {
        let (id, name, traffic) = (table_of(chain), &chain.chain, chain.traffic);
        let generation = self.socket.generation()?;
        self.known.rules.remove(&id);
        let (installed, position) = self.known.rules.evaluate(&self.socket, &id, |table| {
            let rules = &table.chain(name)?.rules;
            let handle = |index: usize| rules.get(index).and_then(|rule| rule.handle);
            let installed = placement::installed_rules(rules, traffic);
            let position = placement::position(table, name, traffic)?.map(|index| {
                match (traffic.is_gateway_traffic(), handle(index)) {
                    (false, _) => Position::First,
                    (true, Some(successor)) => Position::Before(successor),
                    (true, None) => Position::Last,
                }
            });
            Ok((installed, position))
        })?;
        let syntax = self.known.rules.syntax(&id, name);
        self.known.rules.remove(&id);
        let mut batch = Batch::default();
        // A firewall reload reuses the handles for other rules, which must not be deleted or
        // overridden.
        if !installed.is_empty() || matches!(position, Some(Position::Before(_))) {
            batch.require_generation(generation);
        }
        let rule = accept_rule(name, traffic, syntax);
        if let Some(position) = position.filter(|_| is_desired) {
            batch.add_rule(&id, &rule, position);
        }
        for handle in installed.iter().filter_map(|rule| rule.handle) {
            batch.delete_rule(&id, name, handle);
        }
        let error = match self.socket.commit(&batch) {
            Err(error) if error.is_not_found() => error,
            result => return result,
        };
        let is_unchanged = self.socket.generation()? == generation;
        if !is_unchanged {
            // The chain may have been deleted. The caller reads it again in any case.
            return Ok(());
        }
        if syntax == MarkSyntax::Native {
            return Err(error);
        }
        // The kernel lacks `nft_compat` or `xt_mark`, so iptables cannot test marks either.
        self.known.rules.has_xtables = false;
        self.known.rules.clear();
        Ok(())
    }
}

impl Backend for ForeignNftables {
    fn open(own_tables_changed: Arc<Notify>) -> Result<Self, FirewallError> {
        Ok(Self {
            socket: NftablesSocket::open().map_err(NftablesError::from)?,
            subscription: subscribe().map_err(NftablesError::from)?,
            known: KnownRuleset {
                base_chains: BaseChains::default(),
                rules: RuleCache::new(),
                copying: CopyingChains::default(),
                own_tables_changed,
            },
        })
    }

    async fn changed(&mut self) {
        let mut buffer = vec![0; DATAGRAM_BYTES];
        let mut scan_due = pin!(self.known.copying.scan_due());
        loop {
            let received = tokio::select! {
                received = self.subscription.recv(&mut buffer) => received,
                () = &mut scan_due => return,
            };
            let is_relevant = match received {
                Ok(length) => self.known.apply(&buffer[..length]),
                Err(_) => self.known.on_notifications_lost(),
            };
            if is_relevant {
                return;
            }
        }
    }

    fn invalidate(&mut self) {
        self.known.rules.clear();
    }

    fn overview(&mut self) -> Result<Overview, FirewallError> {
        self.known.catch_up(self.subscription.socket_ref());
        let bases = self.known.base_chains.list(&self.socket)?;
        let mut overview = Overview {
            has_nat: self.known.base_chains.has_nat(&self.socket)?,
            ..Overview::default()
        };
        for id in BTreeSet::from_iter(bases.iter().map(|(id, ..)| id)) {
            let family = FAMILIES.iter().find(|it| it.1 == id.family);
            let (Some((family, _)), Some(table)) = (family, self.socket.get(&Query::table(id))?)
            else {
                continue;
            };
            let chains: Vec<_> = (bases.iter().filter(|(table, ..)| table == id))
                .map(|(_, name, traffic)| ForeignChain {
                    family: *family,
                    table: id.name.clone(),
                    chain: name.clone(),
                    traffic: *traffic,
                })
                .collect();
            if table.flags & wire::Table::DORMANT != 0 {
                overview.dormant.extend(chains.iter().cloned());
            }
            if table.flags & wire::Table::OWNER == 0 {
                overview.writable.extend(chains);
                continue;
            }
            let names = chains.iter().map(|chain| chain.chain.as_str());
            let rules = self.known.rules.whole_table(&self.socket, id, names)?;
            let blocking = owned::find_blocking(&id.name, rules, chains.iter());
            overview.owned_tables.extend(blocking);
            overview.read_only.extend(chains);
        }
        Ok(overview)
    }

    fn copy_source(&mut self) -> Option<CopySource> {
        // `overview` has just applied the queued notifications. Later ones must reach `changed`.
        self.known.copying.find(&self.socket)
    }

    fn evaluate<T>(
        &mut self,
        base: &ForeignChain,
        decision: impl Fn(&Table) -> Result<T, UnlistedChain>,
    ) -> Result<T, FirewallError> {
        let rules = &mut self.known.rules;
        Ok(rules.evaluate(&self.socket, &table_of(base), decision)?)
    }

    fn is_outdated(&self, chain: &ForeignChain) -> bool {
        let rules = &self.known.rules;
        rules.is_outdated(&table_of(chain), &chain.chain, chain.traffic)
    }

    fn replace_accept_rule(
        &mut self,
        chain: &ForeignChain,
        is_desired: bool,
    ) -> Result<(), FirewallError> {
        for _ in 0..MAX_ATTEMPTS {
            match self.try_replace(chain, is_desired) {
                Err(error) if error.errno() == Some(libc::ERESTART) => {}
                result => return Ok(result?),
            }
        }
        Err(NftablesError::Interrupted.into())
    }
}
