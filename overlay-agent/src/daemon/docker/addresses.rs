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
    networks::{NAMED, SOON},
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
const BACK: Duration = Duration::from_secs(30);
/// How long a container may take from its address to its endpoint.
const STARTS: Duration = Duration::from_secs(10);

/// Addresses whose containers were stopped a moment ago, the last stopped last. The engine does not say which container an
/// address is for.
#[derive(Debug, Default)]
pub struct Released(Mutex<ReleasedAddresses>);

#[derive(Debug, Default)]
struct ReleasedAddresses {
    /// Of containers that end and have not released them yet, and whether the engine starts them by itself.
    ending: BTreeMap<(Vni, IpAddr), bool>,
    free: Vec<ReleasedAddress>,
    /// When the engine began to ask for everything again, after its own start.
    engine_started: Option<Instant>,
    /// Addresses that an engine may ask for though containers have them, and since when.
    asked_again: BTreeMap<(Vni, IpAddr), Instant>,
    /// Addresses that `--ip` named, of containers that may not have their endpoints yet.
    named: BTreeMap<(Vni, IpAddr), Instant>,
}

#[derive(Debug)]
struct ReleasedAddress {
    vni: Vni,
    address: IpAddr,
    restarts: bool,
    since: Instant,
}

impl Released {
    fn lock(&self) -> MutexGuard<'_, ReleasedAddresses> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The engine asks for everything again: for these addresses, too, which containers that have run on have, or devices
    /// that are no containers.
    fn engine_starts(&self, vni: Vni, taken: impl IntoIterator<Item = IpAddr>) {
        let mut released = self.lock();
        let now = Instant::now();
        released.engine_started = Some(now);
        released.named.retain(|(of, _), _| *of != vni);
        let taken = taken.into_iter().map(|address| ((vni, address), now));
        released.asked_again.extend(taken);
    }

    /// The container with these addresses ends; the engine releases them next, and may give them to the same one.
    pub fn ends(&self, vni: Vni, addresses: &[IpAddr], restarts: bool) {
        let mut released = self.lock();
        for address in addresses {
            released.named.remove(&(vni, *address));
            released.asked_again.insert((vni, *address), Instant::now());
            released.ending.insert((vni, *address), restarts);
        }
    }

    /// Whether the container with this address ends.
    fn is_ending(&self, vni: Vni, address: IpAddr) -> bool {
        self.lock().ending.contains_key(&(vni, address))
    }

    /// Whether an engine may ask for an address though somebody has it, once.
    fn may_have(&self, vni: Vni, address: IpAddr) -> bool {
        let since = self.lock().asked_again.remove(&(vni, address));
        since.is_some_and(|since| since.elapsed() < BACK)
    }

    /// Gives an address to the container that names it; `false` if it goes to another at this moment.
    fn name(&self, vni: Vni, address: IpAddr) -> bool {
        let mut released = self.lock();
        released.named.retain(|_, since| since.elapsed() < STARTS);
        let is_free = !released.named.contains_key(&(vni, address));
        if is_free {
            released.named.insert((vni, address), Instant::now());
        }
        is_free
    }

    /// The address has no container, or another than that which named it.
    fn unname(&self, vni: Vni, address: IpAddr) {
        self.lock().named.remove(&(vni, address));
    }

    /// The address is of one container from now on.
    fn given(&self, vni: Vni, address: IpAddr) {
        let mut released = self.lock();
        released.asked_again.remove(&(vni, address));
        released
            .free
            .retain(|of| (of.vni, of.address) != (vni, address));
    }

    fn add(&self, vni: Vni, address: IpAddr) {
        let mut released = self.lock();
        let restarts = released.ending.remove(&(vni, address)).unwrap_or(false);
        released.free.push(ReleasedAddress {
            vni,
            address,
            restarts,
            since: Instant::now(),
        });
    }

    /// The address for a container that may have had one: that of the last stopped, or while the engine starts, that of one
    /// which it starts by itself.
    fn take(&self, vni: Vni, family: Family) -> Option<IpAddr> {
        let mut released = self.lock();
        released.free.retain(|of| of.since.elapsed() < BACK);
        let starts = released
            .engine_started
            .is_some_and(|since| since.elapsed() < BACK);
        let known = released.free.iter().enumerate();
        let fits =
            known.filter(|(_, of)| of.vni == vni && Family::from_address(of.address) == family);
        let (place, _) = fits.max_by_key(|(place, of)| (starts && of.restarts, *place))?;
        Some(released.free.remove(place).address)
    }
}

impl Driver {
    pub(super) async fn request_pool(&self, request: RequestPool) -> Result<Value, ApiError> {
        let pool = match request.pool {
            Some(pool) => pool,
            None => self.agent.find_free_pool(request.is_ipv6).await?,
        };
        let range = request.range;
        if let Some(network) = self.network_with(&pool).await? {
            let running = self.agent.local_addresses(network.vni)?;
            let others = self.agent.reserved_by_others(network.vni, OWNER)?;
            let taken = running.into_iter().chain(others);
            self.released.engine_starts(network.vni, taken);
        }
        Ok(response::pool(&PoolId { pool, range }))
    }

    pub(super) async fn request_address(&self, request: RequestAddress) -> Result<Value, ApiError> {
        let pool = request.pool.pool;
        let of_pool = |address: IpAddr| response::address(address, pool.prefix_len());
        if request.is_gateway() {
            let first = pool.hosts().next();
            let gateway = request.address.or(first).unwrap_or(pool.network());
            return Ok(of_pool(gateway));
        }
        let Some(network) = self.network_with(&pool).await? else {
            // `--aux-address`, before the network is made.
            return request.address.map(of_pool).ok_or_else(|| {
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
            let may_have = self.released.may_have(vni, address);
            if may_have
                && self
                    .agent
                    .reserved_by_others(vni, OWNER)?
                    .contains(&address)
            {
                // `--aux-address`, again after the engine's start.
                return Ok(of_pool(address));
            }
            let is_taken = !may_have && self.agent.local_addresses(vni)?.contains(&address);
            if is_taken || !self.released.name(vni, address) {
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
        let before = match request.address {
            None => self.released.take(vni, Family::from_address(pool.addr())),
            Some(_) => None,
        };
        let kept = match before {
            Some(before) => reserve(Some(before)).await.ok(),
            None => None,
        };
        let kept = match kept {
            Some(kept) => kept,
            None => reserve(request.address).await.inspect_err(|_| {
                if let Some(address) = request.address {
                    self.released.unname(vni, address);
                }
            })?,
        };
        self.released.given(vni, kept.address);
        Ok(of_pool(kept.address))
    }

    /// The engine ignores a failure, and does not ask again.
    pub(super) async fn release_address(&self, request: ReleaseAddress) -> Result<Value, ApiError> {
        let ReleaseAddress { pool, address } = request;
        if let Some(network) = self.network_with(&pool.pool).await? {
            let vni = network.vni;
            // Since Docker 29 it releases those of a running container that has no IPv6, and where only this engine removes
            // the network, those of `--aux-address`.
            let is_used = !self.released.is_ending(vni, address)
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
            self.released.unname(vni, address);
            match self
                .agent
                .addresses
                .end_reservation(name, address.to_string())
                .await
            {
                // A gateway, or an address that was never given.
                Err(error) if error.code == Code::NotFound => {}
                done => {
                    done?;
                    self.released.add(vni, address);
                }
            }
        }
        Ok(Value::Object(Default::default()))
    }

    /// The cluster's network with this subnet, when it has its name. No other has the subnet.
    async fn network_with(&self, pool: &IpNet) -> Result<Option<ClusterNetwork>, ApiError> {
        let begun = Instant::now();
        loop {
            let networks = self.agent.cluster_networks()?;
            let found = networks.into_values().find(|network| {
                let mut subnets = network.subnets.values();
                subnets.any(|subnet| subnet.net() == *pool)
            });
            match found {
                Some(network) if is_unnamed(&network) && begun.elapsed() < NAMED => {
                    sleep(SOON).await;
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
    fn a_container_that_starts_anew_has_the_address_it_had() {
        let (blue, green) = (Vni::new(4096).unwrap(), Vni::new(4097).unwrap());
        let address = |last| IpAddr::from([10, 0, 9, last]);
        let released = Released::default();
        released.add(blue, address(2));
        released.add(blue, address(3));
        released.add(green, address(4));
        assert_eq!(released.take(blue, Family::V6), None);
        assert_eq!(released.take(blue, Family::V4), Some(address(3)));
        assert_eq!(released.take(green, Family::V4), Some(address(4)));
        assert_eq!(released.take(green, Family::V4), None);
    }

    #[test]
    fn an_address_that_a_container_names_goes_to_no_other() {
        let blue = Vni::new(4096).unwrap();
        let address = IpAddr::from([10, 0, 9, 200]);
        let released = Released::default();
        released.add(blue, address);
        assert!(released.name(blue, address) && !released.name(blue, address));
        released.given(blue, address);
        assert_eq!(released.take(blue, Family::V4), None);
        // It ends, and starts anew.
        released.ends(blue, &[address], false);
        assert!(released.name(blue, address));
    }

    #[test]
    fn an_engine_that_starts_has_the_addresses_of_containers_that_it_starts_by_itself() {
        let blue = Vni::new(4096).unwrap();
        let address = |last| IpAddr::from([10, 0, 9, last]);
        let released = Released::default();
        released.engine_starts(blue, [address(2)]);
        assert!(released.may_have(blue, address(2)) && !released.may_have(blue, address(2)));
        released.ends(blue, &[address(2)], true);
        released.add(blue, address(2));
        released.ends(blue, &[address(3)], false);
        released.add(blue, address(3));
        assert_eq!(released.take(blue, Family::V4), Some(address(2)));
    }
}
