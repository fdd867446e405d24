//! Lets the processes on this host resolve the names of the networks in which the host has opted in.

mod plan;
pub mod properties;
mod redirect;
mod registration;
mod resolved;
mod schedule;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fs,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use overlay_api::{ApiError, Code};
use overlay_cluster::network::connectivity::ConnectivityOptions;
use overlay_dataplane::routing::HOST_RESOLVER;
use overlay_dns::{
    self as dns, Dns,
    host::HostForwarder,
    search::HostSearch,
    serve::{Resolver, Scope},
    upstream::{RESOLV_CONF, servers_beside_host_resolver},
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_environment::ticks::until_tick;
use overlay_node::NodeMachine;
use overlay_node_runtime::NodeRuntime;
use overlay_primitives::diagnostic::{Message, ProblemCode};
use overlay_syscalls::udp_sockets;
use tokio::time::{Instant, sleep};

use self::{
    plan::{LinkRecord, Mode},
    registration::{Observed, Registration},
    schedule::Schedule,
};

/// The resolver that systemd-resolved queries in [`Mode::Forwarding`].
const FORWARDING_RESOLVER: SocketAddr = SocketAddr::new(IpAddr::V4(*HOST_RESOLVER.ip()), 654);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// One of this host's gateways.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Gateway {
    vni: Vni,
    mac: MacAddr,
    /// The resolver that systemd-resolved queries. No other host can reach its address.
    server: SocketAddr,
    resolves_names: bool,
    /// Whether the network's names also resolve without a domain.
    is_searched: bool,
}

impl Gateway {
    const fn record(&self) -> LinkRecord {
        LinkRecord::Gateway {
            mac: self.mac,
            server: self.server,
        }
    }
}

fn list_gateways(machine: &NodeMachine, is_dns_enabled: bool) -> Vec<Gateway> {
    let local = machine.endpoints();
    let gateways = local.iter().filter(|it| it.is_gateway());
    let gateways = gateways.filter_map(|it| {
        let network = machine.view().networks.get(&it.vni)?;
        let address = network.subnets.values().next()?.gateway();
        let options = local.host_options(it.vni);
        let resolves_names = is_dns_enabled
            && options.is_some_and(|it| it.dns)
            && !ConnectivityOptions::from_labels(&network.labels).without_dns;
        Some(Gateway {
            vni: it.vni,
            mac: it.mac,
            server: SocketAddr::new(address, HOST_RESOLVER.port()),
            resolves_names,
            is_searched: resolves_names && options.is_some_and(|it| it.dns_search),
        })
    });
    gateways.collect()
}

/// Fails if another server has bound exactly the address whose queries the opt-in redirects.
pub(crate) fn check_port() -> Result<(), ApiError> {
    let bound = udp_sockets::bound_to(dns::ADDRESS.port()).unwrap_or_default();
    match bound.contains(&IpAddr::V4(*dns::ADDRESS.ip())) {
        true => Err(ApiError::new(
            Code::Conflict,
            format!(
                "the host cannot resolve the network's names, because another process is listening on {}",
                dns::ADDRESS
            ),
            "move that DNS server to another address, or omit `--dns`",
        )),
        false => Ok(()),
    }
}

/// The host's resolvers, and their registration with systemd-resolved.
#[derive(Default)]
struct HostDns {
    /// `None` if DNS is disabled in the configuration. Earlier settings are then only removed.
    dns: Option<Arc<Dns>>,
    resolvers: BTreeMap<SocketAddr, Resolver>,
    resolv_conf_forwarder: Option<Arc<HostForwarder>>,
    fallback_forwarder: Option<Arc<HostForwarder>>,
    /// `None` if systemd-resolved is not running, or if the host resolves no names.
    mode: Option<Mode>,
    /// The search domains that systemd-resolved has.
    search_domains: Vec<String>,
    registration: Registration,
}

/// Follows the host's options, the networks' names and systemd-resolved until the node stops.
pub(crate) async fn sync_host_dns(runtime: Arc<NodeRuntime>, dns: Option<Arc<Dns>>) {
    let mut state = HostDns {
        dns,
        ..HostDns::default()
    };
    let (mut outcomes, mut gateways) = (runtime.outcomes(), Vec::new());
    let mut schedule = Schedule::default();
    outcomes.mark_changed();
    loop {
        if outcomes.has_changed().unwrap_or(false) {
            outcomes.mark_unchanged();
            gateways = runtime.read(|it| list_gateways(it, state.dns.is_some()));
        }
        let is_opted_in = gateways.iter().any(|it| it.resolves_names);
        let host = is_opted_in.then(|| {
            let revision = state.dns.as_ref().map(|it| it.names().revision);
            let resolv_conf = fs::read(RESOLV_CONF).unwrap_or_default();
            (revision, resolved::change_stamp(), resolv_conf)
        });
        let resolv_conf = host.as_ref().map(|it| it.2.clone()).unwrap_or_default();
        let inputs = (gateways.clone(), host);
        if schedule.is_due(&inputs, is_opted_in, Instant::now()) {
            let mut problem = state.sync(&gateways, &resolv_conf).await.err();
            // systemd-resolved needs no redirect, and the reconciler's first pass installs it.
            let has_redirect = is_opted_in && state.mode.is_none() && outcomes.borrow().attempt > 0;
            if has_redirect && problem.is_none() {
                problem = redirect::check().await.err();
            }
            if schedule.record(inputs, problem.is_some(), Instant::now()) {
                let problem = problem.filter(|_| is_opted_in);
                runtime.set_problem(ProblemCode::HOST_DNS_FAILED, problem);
            }
        }
        if !schedule.needs_polling(is_opted_in) && outcomes.changed().await.is_ok() {
            outcomes.mark_changed();
        } else {
            sleep(until_tick(POLL_INTERVAL)).await;
        }
    }
}

impl HostDns {
    async fn sync(&mut self, gateways: &[Gateway], resolv_conf: &[u8]) -> Result<(), Message> {
        let servers = servers_beside_host_resolver(resolv_conf, dns::ifindex);
        let create = HostForwarder::for_resolv_conf;
        set_servers(&mut self.resolv_conf_forwarder, servers, create);

        let is_opted_in = gateways.iter().any(|it| it.resolves_names);
        let observed = match gateways.is_empty() {
            true => Ok(None),
            false => Observed::read().await,
        };
        // After a failed read, systemd-resolved may still depend on the running resolvers.
        if observed.is_ok() || !is_opted_in {
            let found = observed.as_ref().ok().and_then(Option::as_ref);
            let found = found.filter(|_| is_opted_in);
            self.mode = found.map(|it| self.registration.mode(it, gateways));
            let domains = found.iter().flat_map(|it| &it.global.search_domains);
            self.search_domains = domains.map(|(_, name)| name.clone()).collect();
            self.search_domains.sort();
            self.search_domains.dedup();
            let found = found.filter(|_| self.mode == Some(Mode::Forwarding));
            let servers = found.iter().flat_map(|it| &it.global.fallback_servers);
            let servers = servers.map(|it| it.address).collect();
            set_servers(
                &mut self.fallback_forwarder,
                servers,
                HostForwarder::for_fallback,
            );
        }
        let opened = self.sync_resolvers(gateways).await;
        if self.mode == Some(Mode::Forwarding) && !self.resolvers.contains_key(&FORWARDING_RESOLVER)
        {
            self.mode = None;
        }
        let registered = match observed {
            Ok(Some(observed)) => {
                let names = self.dns.as_ref().map(|it| it.names()).unwrap_or_default();
                (self.registration)
                    .sync(&observed, self.mode, gateways, &names)
                    .await
            }
            other => other.map(drop),
        };
        if self.mode.is_none() {
            self.registration = Registration::default();
        }
        opened.and(registered)
    }

    async fn sync_resolvers(&mut self, gateways: &[Gateway]) -> Result<(), Message> {
        let mut desired = BTreeMap::<_, Vec<_>>::new();
        for gateway in gateways.iter().filter(|it| it.resolves_names) {
            let for_resolved = match self.mode {
                Some(Mode::Split) => Some(gateway.server),
                Some(Mode::Forwarding) => Some(FORWARDING_RESOLVER),
                Some(Mode::Unavailable) | None => None,
            };
            for address in for_resolved.into_iter().chain([HOST_RESOLVER.into()]) {
                desired.entry(address).or_default().push(gateway.vni);
            }
        }
        let former = self
            .resolvers
            .extract_if(.., |it, _| !desired.contains_key(it));
        for (_, resolver) in Vec::from_iter(former) {
            resolver.stop().await;
        }
        let Some(dns) = &self.dns else {
            return Ok(());
        };
        let searched = gateways.iter().filter(|it| it.is_searched);
        let searched = Vec::from_iter(searched.map(|it| it.vni));
        let mut result = Ok(());
        for (address, networks) in desired {
            let resolver = match self.resolvers.entry(address) {
                Entry::Occupied(entry) => Ok(entry.into_mut()),
                Entry::Vacant(entry) => dns.start_host_resolver(address).map(|it| entry.insert(it)),
            };
            // Containers can reach a gateway's resolver, so it never forwards.
            let forwarder = if address == FORWARDING_RESOLVER {
                self.fallback_forwarder.clone()
            } else if address == SocketAddr::from(HOST_RESOLVER) {
                self.resolv_conf_forwarder.clone()
            } else {
                None
            };
            let is_searched = networks.iter().any(|it| searched.contains(it));
            let search = is_searched.then(|| match address == SocketAddr::from(HOST_RESOLVER) {
                true => HostSearch::for_resolv_conf(searched.clone(), forwarder.clone()),
                false => HostSearch::for_resolved(searched.clone(), &self.search_domains),
            });
            match resolver {
                Ok(resolver) => {
                    resolver.set_scope(Scope::of_host(networks, forwarder).with_search(search))
                }
                Err(error) => {
                    let text = format_args!("cannot start the host's DNS resolver: {error}");
                    result = Err(Message::from_display(&text));
                }
            }
        }
        result
    }
}

/// Replaces `forwarder` unless it already has these `servers`.
fn set_servers(
    forwarder: &mut Option<Arc<HostForwarder>>,
    servers: Vec<SocketAddr>,
    create: fn(Vec<SocketAddr>) -> HostForwarder,
) {
    if forwarder.as_ref().is_none_or(|it| it.servers() != servers) {
        *forwarder = (!servers.is_empty()).then(|| Arc::new(create(servers)));
    }
}
