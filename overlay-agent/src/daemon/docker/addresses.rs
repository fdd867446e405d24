//! Addresses for containers, from those that the cluster leases to this node. Each is kept on disk until the engine releases
//! it, also through a reboot.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use ipnet::IpNet;
use overlay_core::{address::family::Family, network::networks::ClusterNetwork};
use overlay_ebpf::abi::Vni;
use serde_json::Value;
use tokio::time::sleep;

use super::{
    Driver,
    networks::{NAMING_POLL_INTERVAL, NAMING_TIMEOUT},
    protocol::{PoolId, ReleaseAddress, RequestAddress, RequestPool, is_unnamed, response},
};
use crate::{
    api::{
        ApiError, Code,
        address::{IpFamily, ReserveRequest},
    },
    daemon::agent::check_outside_docker_range,
};

/// For whom the addresses are kept.
pub const OWNER: &str = "a container of Docker";

/// How long an address waits for the container that had it: an engine releases it when a container stops, also to start it
/// anew.
const ADDRESS_REUSE_WINDOW: Duration = Duration::from_secs(30);
/// How long a container may take from its address to its endpoint.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// Addresses whose containers were stopped a moment ago, the last stopped last. The engine does not say which container an
/// address is for.
#[derive(Debug, Default)]
pub struct AddressTracker(Mutex<AddressTrackerState>);

#[derive(Debug, Default)]
struct AddressTrackerState {
    /// Of containers that end and have not released them yet, and whether the engine starts them by itself.
    stopping: BTreeMap<(Vni, IpAddr), bool>,
    free: Vec<ReleasedAddress>,
    /// When the engine began to ask for everything again, after its own start.
    docker_started: Option<Instant>,
    /// Addresses that an engine may ask for though containers have them, and since when.
    replayable: BTreeMap<(Vni, IpAddr), Instant>,
    /// Addresses that `--ip` named, of containers that may not have their endpoints yet.
    claimed: BTreeMap<(Vni, IpAddr), Instant>,
}

#[derive(Debug)]
struct ReleasedAddress {
    vni: Vni,
    address: IpAddr,
    restarts: bool,
    since: Instant,
}

impl AddressTracker {
    fn lock(&self) -> MutexGuard<'_, AddressTrackerState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The engine asks for everything again: for these addresses, too, which containers that have run on have, or devices
    /// that are no containers.
    fn on_docker_start(&self, vni: Vni, taken: impl IntoIterator<Item = IpAddr>) {
        let mut tracker = self.lock();
        let now = Instant::now();
        tracker.docker_started = Some(now);
        tracker.claimed.retain(|(network, _), _| *network != vni);
        let taken = taken.into_iter().map(|address| ((vni, address), now));
        tracker.replayable.extend(taken);
    }

    /// The container with these addresses ends; the engine releases them next, and may give them to the same one.
    pub fn on_container_stop(&self, vni: Vni, addresses: &[IpAddr], restarts: bool) {
        let mut tracker = self.lock();
        for address in addresses {
            tracker.claimed.remove(&(vni, *address));
            tracker.replayable.insert((vni, *address), Instant::now());
            tracker.stopping.insert((vni, *address), restarts);
        }
    }

    /// Whether the container with this address ends.
    fn is_stopping(&self, vni: Vni, address: IpAddr) -> bool {
        self.lock().stopping.contains_key(&(vni, address))
    }

    /// Whether an engine may ask for an address though somebody has it, once.
    fn take_replay_permit(&self, vni: Vni, address: IpAddr) -> bool {
        let since = self.lock().replayable.remove(&(vni, address));
        since.is_some_and(|since| since.elapsed() < ADDRESS_REUSE_WINDOW)
    }

    /// Gives an address to the container that names it; `false` if it goes to another at this moment.
    fn try_claim(&self, vni: Vni, address: IpAddr) -> bool {
        let mut tracker = self.lock();
        tracker
            .claimed
            .retain(|_, since| since.elapsed() < CLAIM_TIMEOUT);
        let is_free = !tracker.claimed.contains_key(&(vni, address));
        if is_free {
            tracker.claimed.insert((vni, address), Instant::now());
        }
        is_free
    }

    /// The address has no container, or another than that which named it.
    fn unclaim(&self, vni: Vni, address: IpAddr) {
        self.lock().claimed.remove(&(vni, address));
    }

    /// The address is of one container from now on.
    fn mark_assigned(&self, vni: Vni, address: IpAddr) {
        let mut tracker = self.lock();
        tracker.replayable.remove(&(vni, address));
        tracker
            .free
            .retain(|entry| (entry.vni, entry.address) != (vni, address));
    }

    fn mark_released(&self, vni: Vni, address: IpAddr) {
        let mut tracker = self.lock();
        let restarts = tracker.stopping.remove(&(vni, address)).unwrap_or(false);
        tracker.free.push(ReleasedAddress {
            vni,
            address,
            restarts,
            since: Instant::now(),
        });
    }

    /// The address for a container that may have had one: that of the last stopped, or while the engine starts, that of one
    /// which it starts by itself.
    fn take_reusable(&self, vni: Vni, family: Family) -> Option<IpAddr> {
        let mut tracker = self.lock();
        tracker
            .free
            .retain(|entry| entry.since.elapsed() < ADDRESS_REUSE_WINDOW);
        let is_docker_starting = tracker
            .docker_started
            .is_some_and(|since| since.elapsed() < ADDRESS_REUSE_WINDOW);
        let known = tracker.free.iter().enumerate();
        let candidates = known
            .filter(|(_, entry)| entry.vni == vni && Family::from_address(entry.address) == family);
        let (index, _) = candidates
            .max_by_key(|(index, entry)| (is_docker_starting && entry.restarts, *index))?;
        Some(tracker.free.remove(index).address)
    }
}

impl Driver {
    pub(super) async fn request_pool(&self, request: RequestPool) -> Result<Value, ApiError> {
        let pool = match request.pool {
            Some(pool) => pool,
            None => self.agent.find_free_pool(request.is_ipv6).await?,
        };
        let range = request.range;
        if let Some(network) = self.network_by_subnet(&pool).await? {
            let running = self.agent.local_addresses(network.vni)?;
            let others = self.agent.reserved_by_others(network.vni, OWNER)?;
            let taken = running.into_iter().chain(others);
            self.addresses.on_docker_start(network.vni, taken);
        }
        Ok(response::pool(&PoolId { pool, range }))
    }

    pub(super) async fn request_address(&self, request: RequestAddress) -> Result<Value, ApiError> {
        let pool = request.pool.pool;
        let to_response = |address: IpAddr| response::address(address, pool.prefix_len());
        if request.is_gateway() {
            let first = pool.hosts().next();
            let gateway = request.address.or(first).unwrap_or(pool.network());
            return Ok(to_response(gateway));
        }
        let Some(network) = self.network_by_subnet(&pool).await? else {
            // `--aux-address`, before the network is made.
            return request.address.map(to_response).ok_or_else(|| {
                ApiError::new(
                    Code::NotFound,
                    format!("no network in the cluster has the subnet {pool}"),
                    "run `overlay network ls` to list the cluster's networks, and remove the \
                     Docker network with `docker network rm`",
                )
            });
        };
        let vni = network.vni;
        if let Some(address) = request.address {
            check_outside_docker_range(&network, address)?;
            let is_replay = self.addresses.take_replay_permit(vni, address);
            if is_replay
                && self
                    .agent
                    .reserved_by_others(vni, OWNER)?
                    .contains(&address)
            {
                // `--aux-address`, again after the engine's start.
                return Ok(to_response(address));
            }
            let is_taken = !is_replay && self.agent.local_addresses(vni)?.contains(&address);
            if is_taken || !self.addresses.try_claim(vni, address) {
                return Err(ApiError::new(
                    Code::Conflict,
                    format!("address {address} is in use by another container on this host"),
                    "choose another address, or omit `--ip`",
                ));
            }
        }
        let reserve = |address| {
            self.agent.addresses.reserve_address(ReserveRequest {
                network: network.name.to_string(),
                address,
                family: Some(match pool {
                    IpNet::V4(_) => IpFamily::Ipv4,
                    IpNet::V6(_) => IpFamily::Ipv6,
                }),
                owner: OWNER.into(),
            })
        };
        let previous = match request.address {
            None => self
                .addresses
                .take_reusable(vni, Family::from_address(pool.addr())),
            Some(_) => None,
        };
        let reservation = match previous {
            Some(previous) => reserve(Some(previous)).await.ok(),
            None => None,
        };
        let reservation = match reservation {
            Some(reservation) => reservation,
            None => reserve(request.address).await.inspect_err(|_| {
                if let Some(address) = request.address {
                    self.addresses.unclaim(vni, address);
                }
            })?,
        };
        self.addresses.mark_assigned(vni, reservation.address);
        Ok(to_response(reservation.address))
    }

    /// The engine ignores a failure, and does not ask again.
    pub(super) async fn release_address(&self, request: ReleaseAddress) -> Result<Value, ApiError> {
        let ReleaseAddress { pool, address } = request;
        if let Some(network) = self.network_by_subnet(&pool.pool).await? {
            let vni = network.vni;
            // Since Docker 29 it releases those of a running container that has no IPv6, and where only this engine removes
            // the network, those of `--aux-address`.
            let is_used = !self.addresses.is_stopping(vni, address)
                && self.agent.local_addresses(vni)?.contains(&address);
            if is_used
                || self
                    .agent
                    .reserved_by_others(vni, OWNER)?
                    .contains(&address)
            {
                return Ok(Value::Object(Default::default()));
            }
            let name = network.name.to_string();
            self.addresses.unclaim(vni, address);
            match self
                .agent
                .addresses
                .end_reservation(name, address.to_string())
                .await
            {
                // A gateway, or an address that was never given.
                Err(error) if error.code == Code::NotFound => {}
                result => {
                    result?;
                    self.addresses.mark_released(vni, address);
                }
            }
        }
        Ok(Value::Object(Default::default()))
    }

    /// The cluster's network with this subnet, when it has its name. No other has the subnet.
    async fn network_by_subnet(&self, pool: &IpNet) -> Result<Option<ClusterNetwork>, ApiError> {
        let started = Instant::now();
        loop {
            let networks = self.agent.cluster_networks()?;
            let found = networks.into_values().find(|network| {
                let mut subnets = network.subnets.values();
                subnets.any(|subnet| subnet.net() == *pool)
            });
            match found {
                Some(network) if is_unnamed(&network) && started.elapsed() < NAMING_TIMEOUT => {
                    sleep(NAMING_POLL_INTERVAL).await;
                }
                found => return Ok(found),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarted_container_gets_its_previous_address() {
        let (blue, green) = (Vni::new(4096).unwrap(), Vni::new(4097).unwrap());
        let address = |last| IpAddr::from([10, 0, 9, last]);
        let tracker = AddressTracker::default();
        tracker.mark_released(blue, address(2));
        tracker.mark_released(blue, address(3));
        tracker.mark_released(green, address(4));
        assert_eq!(tracker.take_reusable(blue, Family::V6), None);
        assert_eq!(tracker.take_reusable(blue, Family::V4), Some(address(3)));
        assert_eq!(tracker.take_reusable(green, Family::V4), Some(address(4)));
        assert_eq!(tracker.take_reusable(green, Family::V4), None);
    }

    #[test]
    fn explicitly_requested_address_is_not_assigned_twice() {
        let blue = Vni::new(4096).unwrap();
        let address = IpAddr::from([10, 0, 9, 200]);
        let tracker = AddressTracker::default();
        tracker.mark_released(blue, address);
        assert!(tracker.try_claim(blue, address) && !tracker.try_claim(blue, address));
        tracker.mark_assigned(blue, address);
        assert_eq!(tracker.take_reusable(blue, Family::V4), None);
        // It ends, and starts anew.
        tracker.on_container_stop(blue, &[address], false);
        assert!(tracker.try_claim(blue, address));
    }

    #[test]
    fn docker_restart_prefers_addresses_of_auto_restarted_containers() {
        let blue = Vni::new(4096).unwrap();
        let address = |last| IpAddr::from([10, 0, 9, last]);
        let tracker = AddressTracker::default();
        tracker.on_docker_start(blue, [address(2)]);
        assert!(
            tracker.take_replay_permit(blue, address(2))
                && !tracker.take_replay_permit(blue, address(2))
        );
        tracker.on_container_stop(blue, &[address(2)], true);
        tracker.mark_released(blue, address(2));
        tracker.on_container_stop(blue, &[address(3)], false);
        tracker.mark_released(blue, address(3));
        assert_eq!(tracker.take_reusable(blue, Family::V4), Some(address(2)));
    }
}
