//! Makes systemd-resolved send the queries for the overlay's names to the agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
};

use overlay_dataplane::endpoint_name::gateway_name;
use overlay_dns::names::DnsNames;
use overlay_ebpf::abi::Vni;
use overlay_kernel::{
    devices::{
        links::{self, LinkDevice},
        transient_link::TransientLink,
    },
    rtnl::Handle,
};
use overlay_primitives::{diagnostic::Message, ownership::Owned};
use tokio::time::Instant;

use super::{
    FORWARDING_RESOLVER, Gateway,
    plan::{self, Change, LinkRecord, Mode, ResolvedLink, UpdateBudget},
    properties::{Domain, GlobalSettings},
    resolved,
};

/// The device whose server is the agent in [`Mode::Forwarding`].
const RESOLVER_DEVICE: &str = "ovl-dns";
/// systemd-resolved ignores a link without an address. This is the dummy address of RFC 7600.
const RESOLVER_DEVICE_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
/// The device that keeps the fallback servers in `/run/systemd/resolve/resolv.conf`, which Docker and
/// the kubelet read. It is down, so it gets no queries.
const FALLBACK_DEVICE: &str = "ovl-fallback";

/// The state of systemd-resolved and of the host's devices.
pub(super) struct Observed {
    pub global: GlobalSettings,
    devices: BTreeMap<String, LinkDevice>,
}

impl Observed {
    /// Returns `None` if systemd-resolved is not running.
    pub async fn read() -> Result<Option<Self>, Message> {
        let Some(global) = resolved::read_global().await.map_err(failure)? else {
            return Ok(None);
        };
        let handle = Handle::open().map_err(failure)?;
        let devices = links::list(&handle).await.map_err(failure)?;
        Ok(Some(Self { global, devices }))
    }

    fn device(&self, gateway: &Gateway) -> Option<&LinkDevice> {
        self.devices.get(&gateway_name(gateway.vni))
    }

    /// Returns the entry that [`GlobalSettings::servers`] has while `gateway` is registered.
    fn entry(&self, gateway: &Gateway) -> Option<(u32, SocketAddr)> {
        Some((self.device(gateway)?.index, gateway.server))
    }
}

#[derive(Default)]
pub(super) struct Registration {
    /// The devices of [`Mode::Forwarding`]. They and their settings disappear with the agent, so that
    /// systemd-resolved returns to its fallback servers.
    transient: BTreeMap<&'static str, TransientLink>,
    budgets: BTreeMap<Vni, UpdateBudget>,
}

impl Registration {
    pub fn mode(&self, observed: &Observed, gateways: &[Gateway]) -> Mode {
        let has_fallback_device = self.transient.contains_key(FALLBACK_DEVICE);
        let fallback = &observed.global.fallback_servers;
        plan::mode(&observed.global, |link, server| {
            // The entry of a loopback address does not name its link.
            let is_copy =
                server.ip().is_loopback() && fallback.iter().any(|it| it.address == server);
            server == FORWARDING_RESOLVER
                || (has_fallback_device && is_copy)
                || self.transient.values().any(|it| it.index == link)
                || (gateways.iter()).any(|it| observed.entry(it) == Some((link, server)))
        })
    }

    /// Applies `mode`, which is `None` if the host resolves no names. The settings of the previous
    /// mode are removed last. A failure on one link does not affect the others.
    pub async fn sync(
        &mut self,
        observed: &Observed,
        mode: Option<Mode>,
        gateways: &[Gateway],
        names: &DnsNames,
    ) -> Result<(), Message> {
        let mut result = match mode {
            Some(Mode::Forwarding) => self.register_forwarding(observed, gateways).await,
            Some(Mode::Unavailable) => Err(Message::from(
                "cannot register the overlay's names with systemd-resolved, because it would stop \
                 using its fallback servers with DNSSEC or DNS over TLS"
                    .to_owned(),
            )
            .with_remedy("list those servers under `DNS=` in /etc/systemd/resolved.conf")),
            Some(Mode::Split) | None => Ok(()),
        };
        for gateway in gateways {
            result = result.and(match mode == Some(Mode::Split) && gateway.resolves_names {
                true => self.register_gateway(observed, gateway, names).await,
                false => unregister_gateway(observed, gateway).await,
            });
        }
        if mode != Some(Mode::Forwarding) {
            self.transient.clear();
        }
        (self.budgets).retain(|vni, _| gateways.iter().any(|it| it.vni == *vni));
        result
    }

    async fn register_gateway(
        &mut self,
        observed: &Observed,
        gateway: &Gateway,
        names: &DnsNames,
    ) -> Result<(), Message> {
        let Some(device) = observed.device(gateway) else {
            return Ok(());
        };
        let link = read_link(device, gateway.record()).await?.map_err(|_| {
            Message::from(format!(
                "cannot register the overlay's names with systemd-resolved, because other software \
                 has configured DNS on {}",
                device.name
            ))
            .with_remedy(format!("run `resolvectl revert {}`", device.name))
        })?;
        let domains = plan::gateway_domains(
            &link.settings.domains,
            names.ranked_names(gateway.vni),
            &names.former_names(gateway.vni),
            gateway.is_searched,
        );
        let changes = plan::changes(&link.settings, vec![gateway.server.into()], domains);
        let is_update = !changes.is_empty()
            && !link.settings.domains.is_empty()
            && changes.iter().all(|it| matches!(it, Change::SetDomains(_)));
        let budget = self.budgets.entry(gateway.vni).or_default();
        match is_update && !budget.try_spend(Instant::now()) {
            true => Ok(()),
            false => apply(&link, &changes).await,
        }
    }

    async fn register_forwarding(
        &mut self,
        observed: &Observed,
        gateways: &[Gateway],
    ) -> Result<(), Message> {
        (self.transient).retain(|name, link| {
            (observed.devices.get(*name)).is_some_and(|it| it.index == link.index)
        });
        let resolver = self.transient_link(RESOLVER_DEVICE, Some(RESOLVER_DEVICE_ADDRESS));
        let resolver = resolver.await?;
        let fallback = self.transient_link(FALLBACK_DEVICE, None).await?;

        // The global search domains apply only while the fallback servers are in use.
        let mut domains = BTreeSet::from_iter(observed.global.global_search_domains());
        domains.insert(Domain::routing("."));
        domains.extend(
            gateways
                .iter()
                .any(|it| it.is_searched)
                .then(Domain::search),
        );
        let servers = vec![FORWARDING_RESOLVER.into()];
        apply(
            &resolver,
            &plan::changes(&resolver.settings, servers, domains),
        )
        .await?;
        let servers = &observed.global.fallback_servers;
        match fallback.settings.servers == *servers {
            true => Ok(()),
            false => apply(&fallback, &[Change::SetServers(servers.clone())]).await,
        }
    }

    /// Creates the device `name` if necessary, and returns its settings.
    async fn transient_link(
        &mut self,
        name: &'static str,
        address: Option<Ipv4Addr>,
    ) -> Result<Owned<ResolvedLink>, Message> {
        if !self.transient.contains_key(name) {
            let created = TransientLink::create(name, address).await;
            self.transient.insert(name, created.map_err(failure)?);
        }
        let ifindex = self.transient[name].index;
        let handle = Handle::open().map_err(failure)?;
        let device = links::get(&handle, name).await.map_err(failure)?;
        let link = read_link(&device, LinkRecord::Transient { ifindex }).await?;
        link.map_err(|_| {
            failure(format_args!(
                "other software has replaced the device {name}"
            ))
        })
    }
}

/// Reverts the settings that this or an earlier agent process has given to a gateway.
async fn unregister_gateway(observed: &Observed, gateway: &Gateway) -> Result<(), Message> {
    let is_registered =
        (observed.entry(gateway)).is_some_and(|it| observed.global.servers.contains(&it));
    let Some(device) = observed.device(gateway).filter(|_| is_registered) else {
        return Ok(());
    };
    match read_link(device, gateway.record()).await? {
        Ok(link) => apply(&link, &[Change::Revert]).await,
        Err(_foreign) => Ok(()),
    }
}

/// Reads a device's settings. The inner error has the settings that are not the agent's.
async fn read_link(
    device: &LinkDevice,
    record: LinkRecord,
) -> Result<Result<Owned<ResolvedLink>, ResolvedLink>, Message> {
    let link = ResolvedLink {
        ifindex: device.index,
        mac: device.mac,
        settings: resolved::read_link(device.index).await.map_err(failure)?,
    };
    Ok(Owned::check(link, record))
}

async fn apply(link: &Owned<ResolvedLink>, changes: &[Change]) -> Result<(), Message> {
    for change in changes {
        resolved::apply(link, change).await.map_err(failure)?;
    }
    Ok(())
}

fn failure(reason: impl std::fmt::Display) -> Message {
    Message::from(format!(
        "cannot register the overlay's names with systemd-resolved: {reason}"
    ))
    .with_remedy("check `systemctl status systemd-resolved`")
}
