//! Sums the drop counters of the overlay's nftables tables in containers.
//!
//! The counters are read through the socket that each container's DNS redirection keeps open, so a
//! reading enters no namespace. A query for one counter takes no lock in the kernel, and its response
//! has a fixed size.
//!
//! A container with `CAP_NET_ADMIN` can forge or delete its counters. The totals therefore never cause
//! a problem in the status, and a counter that cannot be read is skipped.

use std::{
    io,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use overlay_firewall::nftables::NftablesSocket;
use overlay_nftables::{Batch, Family, Query, TableId};
use parking_lot::Mutex;
use tokio::{task::spawn_blocking, time::timeout};

use super::drops::KernelDropCounter;

/// The pause between two readings for each container. A host with 1,000 containers reads them at most
/// every 10 seconds.
const PAUSE_PER_CONTAINER: Duration = Duration::from_millis(10);
/// Maximum wait for a reading. A slower reading continues in the background.
const READ_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum increase of a counter in one reading, so that a forged value cannot saturate a total.
const MAX_INCREASE: u64 = u32::MAX as u64;

/// A named counter in one of the tables of the `ip` family.
pub(crate) struct Counter {
    pub table: &'static str,
    pub name: &'static str,
    /// The drop reason in the status and the metrics.
    reason: &'static str,
    text: &'static str,
}

pub(crate) const UNKNOWN_NAME: Counter = Counter {
    table: "overlay_names",
    name: "unknown_name",
    reason: "dns_unknown_name",
    text: "The firewall in a container dropped an NXDOMAIN response that did not pass through the \
           agent, so that the client retries. This is normal while the agent restarts.",
};
pub(crate) const NO_EGRESS: Counter = Counter {
    table: UNKNOWN_NAME.table,
    name: "no_egress",
    reason: "dns_no_egress",
    text: "The firewall in a container without egress dropped a query that Docker's DNS server could \
           have forwarded.",
};
pub(crate) const UNENCRYPTED_INGRESS: Counter = Counter {
    table: "overlay_ingress",
    name: "unencrypted_ingress",
    reason: "unencrypted_ingress",
    text: "The firewall in a Swarm task dropped a packet from Docker's unencrypted ingress network.",
};
const COUNTERS: [Counter; 3] = [UNKNOWN_NAME, NO_EGRESS, UNENCRYPTED_INGRESS];

/// A number of packets for each of the [`COUNTERS`].
type Packets = [u64; COUNTERS.len()];

impl Counter {
    /// Returns the numbers of packets and bytes, which are zero if the counter does not exist.
    pub(crate) fn read(&self, socket: &NftablesSocket) -> io::Result<(u64, u64)> {
        let query = Query::counter(&TableId::new(Family::IPV4, self.table), self.name);
        let found = socket.get(&query).map_err(io::Error::other)?;
        Ok(found.and_then(|it| it.counter).unwrap_or_default())
    }
}

/// The drops in all containers of this host. The totals never decrease, even if a table is replaced or
/// a container exits. Clones share the totals.
#[derive(Debug, Clone, Default)]
pub struct ContainerDrops(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    totals: Packets,
    containers: Vec<Weak<Mutex<ContainerTables>>>,
    next_reading: Option<Instant>,
}

impl ContainerDrops {
    /// Counts the drops in the namespace of `socket` for as long as the result exists. The totals
    /// include the counts that the tables already have.
    pub(crate) fn watch(&self, socket: NftablesSocket) -> Arc<Mutex<ContainerTables>> {
        let tables = Arc::new(Mutex::new(ContainerTables {
            socket,
            counted: Packets::default(),
            drops: self.clone(),
        }));
        let mut state = self.0.lock();
        state.containers.retain(|it| it.strong_count() > 0);
        state.containers.push(Arc::downgrade(&tables));
        tables
    }

    /// Returns the total of each reason, after a reading of all containers if one is due.
    pub async fn read(&self) -> Vec<KernelDropCounter> {
        let due = self.0.lock().start_reading(Instant::now());
        if !due.is_empty() {
            let reading = spawn_blocking(move || {
                for tables in due.iter().filter_map(Weak::upgrade) {
                    // A transaction holds the lock, and the container can delay a transaction.
                    if let Some(mut tables) = tables.try_lock() {
                        tables.count();
                    }
                }
            });
            // The totals are valid even if the reading is incomplete.
            let _ = timeout(READ_TIMEOUT, reading).await;
        }
        let totals = self.0.lock().totals;
        let counters = COUNTERS.iter().zip(totals);
        let counters = counters.map(|(counter, packets)| KernelDropCounter {
            counter: counter.reason.to_owned(),
            packets: Some(packets),
            bytes: None,
            text: counter.text,
        });
        counters.collect()
    }
}

impl State {
    /// Returns the containers to read, or none if the last reading is too recent.
    fn start_reading(&mut self, now: Instant) -> Vec<Weak<Mutex<ContainerTables>>> {
        if self.next_reading.is_some_and(|at| now < at) {
            return Vec::new();
        }
        self.next_reading = Some(now + PAUSE_PER_CONTAINER * self.containers.len() as u32);
        self.containers.clone()
    }
}

/// The nftables socket of one container, and the counter values that the totals already include.
#[derive(Debug)]
pub(crate) struct ContainerTables {
    socket: NftablesSocket,
    counted: Packets,
    drops: ContainerDrops,
}

impl ContainerTables {
    /// Applies `batch` in one transaction, and keeps the counts of the tables that it deletes.
    pub(crate) fn commit(&mut self, batch: &Batch) -> io::Result<()> {
        self.count();
        self.socket.commit(batch).map_err(io::Error::other)?;
        // A new counter could otherwise pass its predecessor before the next reading.
        self.count();
        Ok(())
    }

    fn count(&mut self) {
        for (index, counter) in COUNTERS.iter().enumerate() {
            if let Ok((packets, _)) = counter.read(&self.socket) {
                let before = std::mem::replace(&mut self.counted[index], packets);
                let mut state = self.drops.0.lock();
                state.totals[index] = state.totals[index].saturating_add(increase(before, packets));
            }
        }
    }
}

/// A counter that has decreased has restarted at zero.
fn increase(before: u64, now: u64) -> u64 {
    now.checked_sub(before).unwrap_or(now).min(MAX_INCREASE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_counter_may_restart_but_cannot_saturate_the_total() {
        assert_eq!(increase(5, 7), 2);
        assert_eq!(increase(5, 3), 3);
        assert_eq!(increase(5, u64::MAX), MAX_INCREASE);
    }

    #[test]
    fn thousand_containers_are_read_at_most_every_ten_seconds() {
        let mut state = State {
            containers: (0..1000).map(|_| Weak::new()).collect(),
            ..State::default()
        };
        let start = Instant::now();
        let read =
            [0, 9, 10, 19].map(|it| state.start_reading(start + Duration::from_secs(it)).len());
        assert_eq!(read, [1000, 0, 1000, 0]);
    }
}
