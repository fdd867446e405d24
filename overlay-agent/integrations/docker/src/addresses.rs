//! The Docker IPAM driver. It assigns container addresses from those that the cluster leases to
//! this node. Each assignment is persisted, even across reboots, until the Docker daemon releases
//! it.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use ipnet::IpNet;
use overlay_api::{
    ApiError, Code,
    address::{IpFamily, ReserveRequest},
};
use overlay_cluster::network::networks::ClusterNetwork;
use overlay_control::prepare::placeholder::is_unnamed;
use overlay_ebpf::abi::Vni;
use overlay_handlers::agent::check_outside_engine_range;
use overlay_primitives::address::family::Family;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{
    Driver, Scope,
    networks::{NAMING_POLL_INTERVAL, NAMING_TIMEOUT},
};
use crate::protocol::{PoolId, ReleaseAddress, RequestAddress, RequestPool, response};

/// Owner label of the address reservations that are created for Docker containers.
pub const OWNER: &str = "a container of Docker";

/// How long a released address is preferred for reuse. Docker releases an address whenever its
/// container stops, including during a restart, and the container should get the same address back.
const ADDRESS_REUSE_WINDOW: Duration = Duration::from_secs(30);
/// Time allowed between a container's request for a specific address and the creation of its
/// endpoint. The claim on the address expires afterwards.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// Tracks recently released and claimed addresses, so that a restarted container gets its previous
/// address. This is a heuristic, because Docker's IPAM requests do not identify the container.
#[derive(Debug, Default)]
pub struct AddressTracker(Mutex<AddressTrackerState>);

#[derive(Debug, Default)]
struct AddressTrackerState {
    /// Addresses of stopping containers that Docker has not released yet. The value is whether
    /// Docker restarts the container automatically.
    stopping: BTreeMap<(Vni, IpAddr), bool>,
    free: Vec<ReleasedAddress>,
    /// When the Docker daemon last started to replay its IPAM requests, which it does at startup.
    docker_started: Option<Instant>,
    /// Addresses that are in use but that Docker may request once more without a conflict. The
    /// value is the time at which the entry was added.
    replayable: BTreeMap<(Vni, IpAddr), Instant>,
    /// Addresses requested with `--ip` whose endpoints may not exist yet, and the time of each
    /// request.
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
    /// Records that the Docker daemon is replaying its IPAM requests after a start. It may request
    /// the `taken` addresses again. They belong to containers that kept running, or to devices that
    /// are not containers.
    fn on_docker_start(&self, vni: Vni, taken: impl IntoIterator<Item = IpAddr>) {
        let mut tracker = self.0.lock();
        let now = Instant::now();
        tracker.docker_started = Some(now);
        tracker.claimed.retain(|(network, _), _| *network != vni);
        let taken = taken.into_iter().map(|address| ((vni, address), now));
        tracker.replayable.extend(taken);
    }

    /// Records that the container with these addresses is stopping. Docker releases the addresses
    /// next, and may request them again for the same container.
    pub fn on_container_stop(&self, vni: Vni, addresses: &[IpAddr], restarts: bool) {
        let mut tracker = self.0.lock();
        for address in addresses {
            tracker.claimed.remove(&(vni, *address));
            tracker.replayable.insert((vni, *address), Instant::now());
            tracker.stopping.insert((vni, *address), restarts);
        }
    }

    /// Returns whether the container with this address is stopping.
    fn is_stopping(&self, vni: Vni, address: IpAddr) -> bool {
        self.0.lock().stopping.contains_key(&(vni, address))
    }

    /// Returns whether Docker may request this address although it is in use. This call consumes
    /// the permission, so it returns `true` only once.
    fn take_replay_permit(&self, vni: Vni, address: IpAddr) -> bool {
        let since = self.0.lock().replayable.remove(&(vni, address));
        since.is_some_and(|since| since.elapsed() < ADDRESS_REUSE_WINDOW)
    }

    /// Claims an explicitly requested address. Returns `false` if another container has a pending
    /// claim on it.
    fn try_claim(&self, vni: Vni, address: IpAddr) -> bool {
        let mut tracker = self.0.lock();
        tracker
            .claimed
            .retain(|_, since| since.elapsed() < CLAIM_TIMEOUT);
        let is_free = !tracker.claimed.contains_key(&(vni, address));
        if is_free {
            tracker.claimed.insert((vni, address), Instant::now());
        }
        is_free
    }

    /// Drops the claim on an address that was released or could not be reserved.
    fn unclaim(&self, vni: Vni, address: IpAddr) {
        self.0.lock().claimed.remove(&(vni, address));
    }

    /// Records that the address was assigned to a container, so it cannot be reused or replayed.
    fn mark_assigned(&self, vni: Vni, address: IpAddr) {
        let mut tracker = self.0.lock();
        tracker.replayable.remove(&(vni, address));
        tracker
            .free
            .retain(|entry| (entry.vni, entry.address) != (vni, address));
    }

    fn mark_released(&self, vni: Vni, address: IpAddr) {
        let mut tracker = self.0.lock();
        let restarts = tracker.stopping.remove(&(vni, address)).unwrap_or(false);
        tracker.free.push(ReleasedAddress {
            vni,
            address,
            restarts,
            since: Instant::now(),
        });
    }

    /// Takes the most recently released address, which probably belonged to the requesting
    /// container. While the Docker daemon is starting, addresses of containers that it restarts
    /// automatically are preferred.
    fn take_reusable(&self, vni: Vni, family: Family) -> Option<IpAddr> {
        let mut tracker = self.0.lock();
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
        if let Some(network) = self.network_by_subnet(&pool, false).await? {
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
        // A swarm requests addresses as soon as it has a network, before the cluster has it.
        let is_expected = self.scope == Scope::Swarm && request.address.is_none();
        let Some(network) = self.network_by_subnet(&pool, is_expected).await? else {
            // Docker requests `--aux-address` addresses before the network exists. Accept them as
            // given.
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
            check_outside_engine_range(&network, address)?;
            let is_replay = self.addresses.take_replay_permit(vni, address);
            if is_replay
                && self
                    .agent
                    .reserved_by_others(vni, OWNER)?
                    .contains(&address)
            {
                // After a restart, Docker replays its request for an `--aux-address`.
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
        // In a network that has grown, the address can lie outside Docker's pool.
        Ok(response::address(
            reservation.address,
            reservation.prefix_length,
        ))
    }

    /// Handles `ReleaseAddress`. Docker ignores a failure and does not retry.
    pub(super) async fn release_address(&self, request: ReleaseAddress) -> Result<Value, ApiError> {
        let ReleaseAddress { pool, address } = request;
        if let Some(network) = self.network_by_subnet(&pool.pool, false).await? {
            let vni = network.vni;
            // Ignore the release of an address that is still needed. From version 29, Docker
            // releases the addresses of a running container that has no IPv6. Docker also releases
            // `--aux-address` addresses when the network is removed from this Docker daemon only.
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
                // No reservation exists: the address is a gateway or was never assigned.
                Err(error) if error.code == Code::NotFound => {}
                result => {
                    result?;
                    self.addresses.mark_released(vni, address);
                }
            }
        }
        Ok(Value::Object(Default::default()))
    }

    /// Finds the cluster network with the subnet `pool`, which is unique in the cluster. Waits up
    /// to [`NAMING_TIMEOUT`] while the network has its placeholder name, or is missing although it
    /// `is_expected`.
    async fn network_by_subnet(
        &self,
        pool: &IpNet,
        is_expected: bool,
    ) -> Result<Option<ClusterNetwork>, ApiError> {
        let started = Instant::now();
        loop {
            let networks = self.agent.cluster_networks()?;
            let found = networks.into_values().find(|network| {
                let mut subnets = network.subnets.values();
                subnets.any(|subnet| subnet.net() == *pool)
            });
            let is_pending = found.as_ref().map_or(is_expected, is_unnamed);
            if !is_pending || started.elapsed() >= NAMING_TIMEOUT {
                return Ok(found);
            }
            sleep(NAMING_POLL_INTERVAL).await;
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
        // The container restarts and can claim the address again.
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
