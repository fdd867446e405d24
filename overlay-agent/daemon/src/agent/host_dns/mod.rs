//! Lets the processes on this host resolve the names of the networks in which the host has opted in.

mod resolved;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    fs,
    io::ErrorKind,
    net::{IpAddr, SocketAddr, TcpListener, UdpSocket},
    sync::Arc,
    time::Duration,
};

use overlay_api::{ApiError, Code};
use overlay_cluster::network::connectivity::ConnectivityOptions;
use overlay_dataplane::endpoint_name::gateway_name;
use overlay_dns::{
    self as dns, Dns,
    serve::{Resolver, Scope},
};
use overlay_ebpf::abi::{GATEWAY_MAC, Vni};
use overlay_gossip::record::is_dns_label;
use overlay_kernel::{links, rtnl::Handle};
use overlay_node::NodeMachine;
use overlay_primitives::diagnostic::{Message, ProblemCode};
use overlay_program::ticks::until_tick;
use overlay_runtime::NodeRuntime;
use tokio::{task::spawn_blocking, time::sleep};

use self::resolved::{MAX_NAMES, Registration};

/// The port at which systemd-resolved queries a gateway. It is not 53, which a DNS server of the host
/// may need on all addresses. Only root can bind it while the agent is stopped.
const GATEWAY_PORT: u16 = 653;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The number of polls for a free port. They outlast the agent's own resolver after an opt-out.
const MAX_PORT_POLLS: u32 = 3;

/// A network whose names the host resolves.
struct Zone {
    vni: Vni,
    /// The gateway address that all hosts share, which no other host can reach.
    address: IpAddr,
    /// The qualified names: those of hosts, then of services, and then of containers.
    names: Vec<String>,
}

fn zones(machine: &NodeMachine) -> Vec<Zone> {
    let local = machine.endpoints();
    let gateways = local.iter().filter(|it| it.is_gateway());
    let zone = |vni: Vni| {
        local.host_options(vni).filter(|it| it.dns)?;
        let network = machine.view().networks.get(&vni)?;
        if ConnectivityOptions::from_labels(&network.labels).without_dns {
            return None;
        }
        let remote = machine.accepted_endpoints().endpoints();
        let remote = remote.map(|(_, it)| (it.vni, it.mac, it.name.as_str()));
        let endpoints = remote.chain(local.iter().map(|it| (it.vni, it.mac, it.name.as_str())));
        let endpoints = endpoints.filter(|it| it.0 == vni);
        let endpoints = endpoints.map(|(_, mac, name)| {
            (
                if mac.0.starts_with(&GATEWAY_MAC) {
                    0
                } else {
                    2
                },
                name,
            )
        });
        let services = machine.services().iter().map(|(it, _)| it);
        let services = services.filter(|it| it.network == vni);
        let ranked = BTreeSet::from_iter(endpoints.chain(services.map(|it| (1, it.name.as_str()))));
        let names = ranked
            .into_iter()
            .filter(|(_, name)| is_dns_label(name, b"-_"));
        Some(Zone {
            vni,
            address: network.subnets.values().next()?.gateway(),
            names: names
                .take(MAX_NAMES + 1)
                .map(|(_, name)| format!("{name}.{}", network.name))
                .collect(),
        })
    };
    gateways.filter_map(|it| zone(it.vni)).collect()
}

/// Whether the C library queries the agent before any other name server.
fn is_first_name_server() -> bool {
    let text = fs::read(dns::upstream::RESOLV_CONF).unwrap_or_default();
    dns::upstream::parse_resolvers(&text).first() == Some(&dns::ADDRESS.into())
}

/// Fails if the host could resolve no name, because it has no systemd-resolved and another process
/// has the resolver's port.
pub(super) async fn check_port(runtime: &NodeRuntime) -> Result<(), ApiError> {
    for _ in 0..MAX_PORT_POLLS {
        let has_own_resolver = !runtime.read(zones).is_empty()
            && runtime
                .problem_message(&ProblemCode::HOST_DNS_FAILED)
                .is_none();
        if resolved::instance().is_some() || has_own_resolver || !is_port_taken() {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(ApiError::new(
        Code::Conflict,
        format!(
            "the host cannot resolve the network's names, because another process is listening on {}",
            dns::ADDRESS
        ),
        "bind that DNS server to specific addresses instead of all, or omit `--dns`",
    ))
}

fn is_port_taken() -> bool {
    let udp = UdpSocket::bind(dns::ADDRESS).err();
    let tcp = TcpListener::bind(dns::ADDRESS).err();
    let mut errors = udp.into_iter().chain(tcp);
    errors.any(|it| it.kind() == ErrorKind::AddrInUse)
}

/// The host's resolvers, and their registrations with systemd-resolved.
struct HostDns {
    dns: Arc<Dns>,
    resolvers: BTreeMap<SocketAddr, Resolver>,
    resolved_instance: Option<(u64, i64)>,
    registered: BTreeMap<Vni, Registration>,
}

/// Follows the host's options and the networks' names until the node stops.
pub(super) async fn sync_host_dns(runtime: Arc<NodeRuntime>, dns: Arc<Dns>) {
    let mut state = HostDns {
        dns,
        resolvers: BTreeMap::new(),
        resolved_instance: None,
        registered: BTreeMap::new(),
    };
    let (mut outcomes, mut current) = (runtime.outcomes(), Vec::new());
    outcomes.mark_changed();
    loop {
        if outcomes.has_changed().unwrap_or(false) {
            outcomes.mark_unchanged();
            current = runtime.read(zones);
        }
        let problem = state.sync(&current).await.err();
        let pause = problem.as_ref().map_or(POLL_INTERVAL, |_| RETRY_INTERVAL);
        let is_idle = current.is_empty() && problem.is_none();
        runtime.set_problem(ProblemCode::HOST_DNS_FAILED, problem);
        if is_idle && outcomes.changed().await.is_ok() {
            outcomes.mark_changed();
        } else {
            sleep(until_tick(pause)).await;
        }
    }
}

impl HostDns {
    async fn sync(&mut self, zones: &[Zone]) -> Result<(), Message> {
        let instance = zones.first().and_then(|_| resolved::instance());
        let opened = self.sync_resolvers(zones, instance.is_some()).await;
        if instance.is_some()
            && std::mem::replace(&mut self.resolved_instance, instance) != instance
        {
            self.registered.clear();
        }
        let former =
            (self.registered).extract_if(.., |vni, _| zones.iter().all(|it| it.vni != *vni));
        for (_, registration) in Vec::from_iter(former) {
            // The gateway may have been removed, together with its settings.
            let _removed = spawn_blocking(move || registration.remove()).await;
        }
        for zone in zones.iter().filter(|_| instance.is_some()) {
            self.register(zone).await.map_err(|reason| {
                Message::from(format!(
                    "cannot register the overlay's names with systemd-resolved: {reason}"
                ))
                .with_remedy("check `systemctl status systemd-resolved`")
            })?;
        }
        opened?;
        let truncated = instance.and(zones.iter().find(|it| it.names.len() > MAX_NAMES));
        match truncated.filter(|_| !is_first_name_server()) {
            Some(zone) => Err(Message::from(format!(
                "systemd-resolved accepts {MAX_NAMES} names for each network, so this host cannot \
                 resolve {} and the names after it",
                zone.names[MAX_NAMES]
            ))
            .with_remedy(format!(
                "add `nameserver {}` at the top of /etc/resolv.conf",
                dns::ADDRESS.ip()
            ))),
            None => Ok(()),
        }
    }

    async fn sync_resolvers(&mut self, zones: &[Zone], has_resolved: bool) -> Result<(), Message> {
        let loopback = SocketAddr::from(dns::ADDRESS);
        let mut desired = BTreeMap::<_, Vec<_>>::new();
        for zone in zones {
            let gateway = has_resolved.then_some(SocketAddr::new(zone.address, GATEWAY_PORT));
            for address in gateway.into_iter().chain([loopback]) {
                desired.entry(address).or_default().push(zone.vni);
            }
        }
        let former = self
            .resolvers
            .extract_if(.., |it, _| !desired.contains_key(it));
        for (_, resolver) in Vec::from_iter(former) {
            resolver.stop().await;
        }
        let mut result = Ok(());
        for (address, networks) in desired {
            let resolver = match self.resolvers.entry(address) {
                Entry::Occupied(entry) => Ok(entry.into_mut()),
                Entry::Vacant(entry) => self
                    .dns
                    .start_host_resolver(address)
                    .map(|it| entry.insert(it)),
            };
            match resolver {
                Ok(resolver) => resolver.set_scope(Scope::of_host(networks)),
                Err(_) if has_resolved && address == loopback => {}
                Err(error) => {
                    let text = format_args!("cannot start the host's DNS resolver: {error}");
                    result = Err(Message::from_display(&text));
                }
            }
        }
        result
    }

    async fn register(&mut self, zone: &Zone) -> Result<(), String> {
        let handle = Handle::open().map_err(|error| error.to_string())?;
        let device = links::find(&handle, &gateway_name(zone.vni)).await;
        let Some(device) = device.map_err(|error| error.to_string())? else {
            return Ok(());
        };
        let desired = Registration {
            ifindex: device.index,
            server: SocketAddr::new(zone.address, GATEWAY_PORT),
            names: zone.names.iter().take(MAX_NAMES).cloned().collect(),
        };
        if self.registered.get(&zone.vni) != Some(&desired) {
            let installed = self.registered.remove(&zone.vni);
            let task =
                spawn_blocking(move || desired.install(installed.as_ref()).map(|()| desired));
            let installed = task.await.map_err(|error| error.to_string())??;
            self.registered.insert(zone.vni, installed);
        }
        Ok(())
    }
}
