//! Watches which local endpoints have a floating address, and updates the neighbour caches of the
//! local endpoints when such an address moves.
//!
//! Learning addresses from ARP would need a check in the BPF programs and a broadcast to every
//! host. The agent polls the interfaces instead. A netlink subscription would be faster, but its
//! socket would keep a container's namespace alive.

mod announcement_listener;
mod interfaces;
pub(crate) mod moved_hosts;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use overlay_dataplane::{endpoint_name::host_device_name, routing::floating_holders};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::floating::claims::Assignment;
use overlay_kernel::namespaces::netns_worker::NetnsWorker;
use overlay_node::FloatingCandidate;
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use self::{announcement_listener::AnnouncementListener, interfaces::Announcement};
use crate::machine::SharedMachine;

/// Minimum interval between two reads of the candidates' addresses. It adds to the failover time.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause per candidate, which limits the CPU time for a selector that matches many endpoints.
const POLL_INTERVAL_PER_CANDIDATE: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between searches for a candidate, on a node that has only other endpoints in the
/// networks with floating addresses. A new alias or label need not change the data plane.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// The delay after which an announcement is repeated, in case a full queue has dropped it.
const REPEAT_DELAY: Duration = Duration::from_millis(500);

type Holders = BTreeMap<(Vni, IpAddr), MacAddr>;
/// The listener of each endpoint that has an outranked claim, with the addresses of those claims.
type Listeners = BTreeMap<(Vni, MacAddr), (AnnouncementListener, BTreeSet<IpAddr>)>;

/// Reports the floating addresses on the local endpoints' interfaces to the state machine, until the
/// node stops. Also reports the gratuitous ARP with which an endpoint takes an address back.
pub(crate) async fn watch_assignments(machine: Arc<SharedMachine>) {
    let mut views = machine.subscribe_views();
    let mut outcomes = machine.outcomes();
    let (mut worker, mut reported) = (None, None);
    let mut listeners = Listeners::new();
    loop {
        if machine.read(|machine| machine.lookup().floating().is_empty()) {
            worker = None;
            close(std::mem::take(&mut listeners));
            if views.changed().await.is_err() {
                return;
            }
            continue;
        }
        let candidates = machine.read(|machine| machine.lookup().floating_candidates());
        if worker.is_none() && !candidates.is_empty() {
            let started = NetnsWorker::start();
            worker = started
                .inspect_err(|error| tracing::warn!(%error, "cannot watch floating addresses, so they do not move to this node"))
                .ok();
        }
        let (mut assigned, mut announced) = (BTreeSet::new(), BTreeSet::new());
        let mut previous = std::mem::take(&mut listeners);
        for it in &candidates {
            let found = read_addresses(worker.as_ref(), it).await;
            let assignment = |address: &IpAddr| -> Assignment { (it.vni, *address, it.mac) };
            // If the namespace cannot be read, the endpoint keeps its claims until it is detached.
            let present = found.as_ref().unwrap_or(&it.claimed);
            assigned.extend(present.intersection(&it.allowed).map(assignment));
            let Some(worker) = &worker else { continue };
            if found.is_none() || it.outranked.is_empty() {
                continue;
            }
            let listener = match previous.remove(&(it.vni, it.mac)) {
                Some((listener, outranked)) => {
                    // An announcement counts only if it was sent after the newer claim arrived.
                    let heard = &listener.drain() & &outranked;
                    announced.extend(heard.intersection(&it.outranked).map(assignment));
                    Ok(listener)
                }
                None => AnnouncementListener::open(worker, &it.netns, &it.interface).await,
            };
            match listener {
                Ok(listener) => {
                    listeners.insert((it.vni, it.mac), (listener, it.outranked.clone()));
                }
                Err(error) => tracing::debug!(%error, "cannot listen for gratuitous ARP; retrying"),
            }
        }
        close(previous);
        if reported.as_ref() != Some(&assigned) || !announced.is_empty() {
            machine.update(|machine, now, rng| {
                machine.set_floating_assignments(&assigned, &announced, now, rng);
            });
            reported = Some(assigned);
        }
        let count = u32::try_from(candidates.len()).unwrap_or(u32::MAX);
        sleep((POLL_INTERVAL_PER_CANDIDATE * count).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
        if candidates.is_empty() {
            worker = None;
            let has_other_endpoints = machine.read(|machine| {
                let all = machine.lookup().floating().all();
                let mut endpoints = machine.endpoints().iter();
                endpoints.any(|endpoint| all.iter().any(|it| it.network == endpoint.vni))
            });
            tokio::select! {
                _ = views.changed() => {}
                _ = outcomes.changed() => {}
                () = sleep(SEARCH_INTERVAL), if has_other_endpoints => {}
            }
        }
    }
}

async fn read_addresses(
    worker: Option<&NetnsWorker>,
    it: &FloatingCandidate,
) -> Option<BTreeSet<IpAddr>> {
    interfaces::interface_addresses(worker?, &it.netns, &it.interface)
        .await
        .ok()
}

/// Closes the sockets on another thread, because closing a packet socket blocks.
fn close(listeners: Listeners) {
    if !listeners.is_empty() {
        spawn_blocking(move || drop(listeners));
    }
}

/// Announces each new holder of a floating address to the local endpoints, until the node stops.
///
/// The holder's own announcement is not enough. It is sent before the nodes accept the address from
/// that endpoint, and most networks do not deliver broadcasts.
pub(crate) async fn announce_holders(machine: Arc<SharedMachine>) {
    let mut outcomes = machine.outcomes();
    let (mut announced, mut to_repeat) = (Holders::new(), Holders::new());
    loop {
        let (holders, attempt) = machine.inspect(|machine, state| {
            let claims = machine.lookup().hosted_floating_claims();
            let holders = floating_holders(&claims).map(|it| ((it.vni, it.address), it.mac));
            (holders.collect::<Holders>(), state.desired_attempt)
        });
        let mut moved = holders.clone();
        moved.retain(|key, mac| announced.get(key) != Some(&*mac));
        to_repeat.retain(|key, mac| holders.get(key) == Some(&*mac));
        announced = holders;
        if !moved.is_empty() {
            // Until the BPF maps are updated, they would respond to ARP with the previous holder.
            if outcomes.wait_for(|it| it.attempt >= attempt).await.is_err() {
                return;
            }
            announce(&machine, &moved).await;
            to_repeat.extend(moved);
        } else if to_repeat.is_empty() {
            if outcomes.changed().await.is_err() {
                return;
            }
        } else if !matches!(timeout(REPEAT_DELAY, outcomes.changed()).await, Ok(Ok(()))) {
            announce(&machine, &std::mem::take(&mut to_repeat)).await;
        }
    }
}

async fn announce(machine: &SharedMachine, holders: &Holders) {
    let mut announcements = Vec::new();
    for endpoint in machine.endpoints() {
        for (&(vni, address), &mac) in holders {
            if vni == endpoint.vni && mac != endpoint.mac {
                let device = host_device_name(vni, endpoint.mac);
                announcements.push(Announcement {
                    device,
                    address,
                    mac,
                });
            }
        }
    }
    if let Ok(Err(error)) = spawn_blocking(move || interfaces::announce(&announcements)).await {
        tracing::warn!(%error, "cannot announce that an address has moved; containers on this node reach its new \
             holder only after their neighbour entries expire");
    }
}
