//! Decides which settings the overlay's links need in systemd-resolved.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use overlay_dns::names::DOMAIN;
use overlay_ebpf::abi::MacAddr;
use overlay_primitives::ownership::Ownership;
use tokio::time::Instant;

use super::properties::{Domain, GlobalSettings, LinkSettings, Server};

/// The number of domains that systemd-resolved accepts for one link before release 256.
const MAX_DOMAINS: usize = 256;
/// systemd-resolved logs a link's whole list of domains at each change. After a burst, the list
/// therefore changes only once in this interval.
const UPDATE_INTERVAL: Duration = Duration::from_secs(30);
const UPDATE_BURST: u32 = 20;

/// A device, with its settings in systemd-resolved.
#[derive(Debug)]
pub(super) struct ResolvedLink {
    pub ifindex: u32,
    pub mac: Option<MacAddr>,
    pub settings: LinkSettings,
}

/// The agent's record of a device.
pub(super) enum LinkRecord {
    /// A gateway, with the address of its resolver. The administrator may have given the device
    /// another server or another search domain.
    Gateway { mac: MacAddr, server: SocketAddr },
    /// A device that this process has created only to hold settings.
    Transient { ifindex: u32 },
}

impl Ownership for ResolvedLink {
    type Evidence<'a> = LinkRecord;

    fn is_ours(&self, record: LinkRecord) -> bool {
        match record {
            LinkRecord::Gateway { mac, server } => {
                self.mac == Some(mac)
                    && self.settings.servers.iter().all(|it| it.address == server)
                    && self
                        .settings
                        .domains
                        .iter()
                        .all(|it| it.is_routing_only || *it == Domain::search())
            }
            LinkRecord::Transient { ifindex } => self.ifindex == ifindex,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Change {
    DisableDefaultRoute,
    DisableDnssec,
    DisableTls,
    SetDomains(BTreeSet<Domain>),
    SetServers(Vec<Server>),
    Revert,
}

/// How systemd-resolved reaches the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Each gateway has a server for the overlay's names only.
    Split,
    /// The host relies on the fallback servers, which systemd-resolved stops using once any link has a
    /// server. The agent therefore gets all queries, and forwards them to those servers.
    Forwarding,
    /// Like [`Self::Forwarding`], but the host would lose DNSSEC or TLS. No link gets a server.
    Unavailable,
}

/// `is_own` recognizes the agent's entries in [`GlobalSettings::servers`].
pub(super) fn mode(global: &GlobalSettings, is_own: impl Fn(u32, SocketAddr) -> bool) -> Mode {
    let mut servers = global.servers.iter();
    let has_server = servers.any(|&(link, server)| !is_own(link, server));
    if has_server || global.fallback_servers.is_empty() {
        Mode::Split
    } else if global.uses_dnssec_or_tls {
        Mode::Unavailable
    } else {
        Mode::Forwarding
    }
}

/// Returns a gateway's routing domains. `current` and `former` are names of the form `NAME.NETWORK`,
/// most important first. Each is a domain of its own, because the network's name may be a top-level
/// domain, whose other names must neither reach the agent nor depend on it.
///
/// The `registered` domains are kept if they lack no current name and have no expired one. A container
/// that stops or starts again then causes no update.
pub(super) fn gateway_domains(
    registered: &BTreeSet<Domain>,
    current: impl IntoIterator<Item = String>,
    former: &[&str],
    is_searched: bool,
) -> BTreeSet<Domain> {
    let mut domains = BTreeSet::from([Domain::routing(DOMAIN)]);
    domains.extend(is_searched.then(Domain::search));
    let mut current = current.into_iter();
    while domains.len() < MAX_DOMAINS
        && let Some(name) = current.next()
    {
        domains.insert(Domain::routing(name));
    }
    let is_former = |domain: &Domain| former.contains(&domain.name.as_str());
    if domains.is_subset(registered) && registered.difference(&domains).all(is_former) {
        return registered.clone();
    }
    for name in former {
        if domains.len() < MAX_DOMAINS {
            domains.insert(Domain::routing(*name));
        }
    }
    domains
}

/// Returns the calls that give a link the `servers` for `domains`, and for no other name.
pub(super) fn changes(
    link: &LinkSettings,
    servers: Vec<Server>,
    domains: BTreeSet<Domain>,
) -> Vec<Change> {
    let mut changes = Vec::new();
    // This comes first, because a link with a server and no domain would get all queries.
    if link.servers != servers || link.is_default_route {
        changes.push(Change::DisableDefaultRoute);
    }
    if link.uses_dnssec_or_tls {
        changes.extend([Change::DisableDnssec, Change::DisableTls]);
    }
    // During a call, the old and the new domains count together. An excess clears them all.
    if link.domains.union(&domains).count() > MAX_DOMAINS {
        changes.push(Change::SetDomains(&link.domains & &domains));
    }
    if link.domains != domains {
        changes.push(Change::SetDomains(domains));
    }
    if link.servers != servers {
        changes.push(Change::SetServers(servers));
    }
    changes
}

/// Limits how often the domains of one link change.
#[derive(Debug, Default)]
pub(super) struct UpdateBudget {
    /// The time at which the whole burst is available again.
    refilled_at: Option<Instant>,
}

impl UpdateBudget {
    pub fn try_spend(&mut self, now: Instant) -> bool {
        let refilled_at = self.refilled_at.map_or(now, |it| it.max(now)) + UPDATE_INTERVAL;
        let is_allowed = refilled_at <= now + UPDATE_INTERVAL * UPDATE_BURST;
        if is_allowed {
            self.refilled_at = Some(refilled_at);
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn server(address: &str) -> Server {
        address.parse::<SocketAddr>().unwrap().into()
    }

    fn names(range: Range<u32>) -> Vec<String> {
        range.map(|n| format!("c{n}.blue")).collect()
    }

    fn registered(range: Range<u32>) -> LinkSettings {
        LinkSettings {
            servers: vec![server("10.0.9.1:653")],
            domains: gateway_domains(&BTreeSet::new(), names(range), &[], false),
            ..LinkSettings::default()
        }
    }

    #[test]
    fn agent_forwards_only_while_the_host_would_use_its_fallback_servers() {
        let (own, other) = (server("10.0.9.1:653").address, server("192.0.2.1:53"));
        for (servers, has_fallback, uses_dnssec_or_tls, expected) in [
            (vec![], true, false, Mode::Forwarding),
            (vec![(7, own)], true, false, Mode::Forwarding),
            (vec![(7, own)], true, true, Mode::Unavailable),
            (vec![], false, true, Mode::Split),
            (vec![(0, other.address)], true, true, Mode::Split),
            (vec![(7, own), (2, other.address)], true, false, Mode::Split),
        ] {
            let global = GlobalSettings {
                servers,
                fallback_servers: Vec::from_iter(has_fallback.then(|| other.clone())),
                search_domains: Vec::new(),
                uses_dnssec_or_tls,
            };
            assert_eq!(mode(&global, |_, it| it == own), expected, "{global:?}");
        }
    }

    #[test]
    fn old_and_new_domains_together_never_exceed_the_limit() {
        for (old, new) in [(0..300, 1..301), (0..200, 200..400), (0..0, 0..300)] {
            let mut link = registered(old);
            let desired = gateway_domains(&link.domains, names(new), &["gone.blue"], false);
            for change in changes(&link, link.servers.clone(), desired.clone()) {
                let Change::SetDomains(domains) = change else {
                    panic!("{change:?}");
                };
                assert!(link.domains.union(&domains).count() <= MAX_DOMAINS);
                assert!(domains.contains(&Domain::routing(DOMAIN)));
                link.domains = domains;
            }
            assert_eq!(link.domains, desired);
        }
    }

    #[test]
    fn stopped_container_changes_no_domain_until_its_name_expires() {
        let link = registered(0..3);
        let kept = gateway_domains(
            &link.domains,
            names(0..2),
            &["c2.blue", "alias.blue"],
            false,
        );
        assert_eq!(changes(&link, link.servers.clone(), kept), []);
        let expired = gateway_domains(&link.domains, names(0..2), &[], false);
        assert_eq!(expired, registered(0..2).domains);
    }

    #[test]
    fn search_domain_follows_the_option_even_at_the_limit() {
        let without = registered(0..300).domains;
        let with = gateway_domains(&without, names(0..300), &[], true);
        assert!(with.contains(&Domain::search()) && with.len() == MAX_DOMAINS);
        assert_eq!(gateway_domains(&with, names(0..300), &[], false), without);
    }

    #[test]
    fn domains_change_once_per_interval_after_a_burst() {
        let (mut budget, start) = (UpdateBudget::default(), Instant::now());
        let seconds = (0..3600).filter(|n| budget.try_spend(start + Duration::from_secs(*n)));
        let seconds = Vec::from_iter(seconds);
        assert_eq!((seconds[19], seconds.len()), (19, 20 + 119));
    }

    #[test]
    fn gateway_is_foreign_with_another_mac_server_or_search_domain() {
        let mac = MacAddr([2; 6]);
        let is_ours = |found, settings| {
            let (ifindex, server) = (7, server("10.0.9.1:653").address);
            let link = ResolvedLink {
                ifindex,
                mac: Some(found),
                settings,
            };
            link.is_ours(LinkRecord::Gateway { mac, server })
        };
        assert!(is_ours(mac, LinkSettings::default()) && is_ours(mac, registered(0..2)));
        assert!(!is_ours(MacAddr([4; 6]), LinkSettings::default()));
        let [mut with_server, mut with_search] = [registered(0..2), registered(0..2)];
        with_server.servers.push(server("10.0.9.1:53"));
        with_search.domains.insert(Domain {
            name: "blue".into(),
            is_routing_only: false,
        });
        assert!(!is_ours(mac, with_server) && !is_ours(mac, with_search));
    }
}
