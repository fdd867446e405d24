//! Reads this host's addresses for [`addresses`](super::addresses), and checks the member's choice.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context as _, Result};
use overlay_api::status::Problem;
use overlay_handlers::agent::node::host_addresses;
use overlay_kernel::{devices::addresses, rtnl::Handle};
use tokio::time::Instant;

use super::{
    addresses::{Candidates, DataPathFault},
    problems,
};
use crate::{Driver, client::swarm_queries::SwarmInfo};

/// Minimum interval between two readings for the same swarm node and tunnel addresses.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

pub async fn candidates(driver: &Driver, info: &SwarmInfo) -> Result<Candidates> {
    let read = async {
        let all = addresses::host_addresses(&Handle::open()?).await?;
        let devices = host_addresses::devices_with(&Vec::from_iter(all.into_keys())).await?;
        anyhow::Ok((devices, host_addresses::default_addresses().await?))
    };
    let (devices, defaults) = read.await.context("cannot read this host's addresses")?;
    let assigned = devices.into_iter().map(|(ip, it)| (ip, it.device));
    let (assigned, default) = (assigned.collect(), defaults.iter().next());
    let runtime = driver.agent.current.runtime().ok();
    let listen = runtime
        .and_then(|it| it.listen_addresses.1)
        .map(|it| it.ip());
    Ok(Candidates {
        listen: listen.or(driver.agent.listen_ip()),
        advertised: info.node_address,
        stored: driver.docker.stored_addresses(&info.data_root).await,
        default,
        assigned,
    })
}

/// Compares the member's addresses with the swarm node's `--data-path-addr`.
///
/// Docker sets that option when the host creates or joins a swarm, and reports events then.
#[derive(Debug, Default)]
pub struct DataPathCheck {
    last: Option<Reading>,
    /// Whether Docker has reported an event since the last reading.
    has_event: bool,
}

#[derive(Debug)]
struct Reading {
    /// The ID of the swarm node, and the addresses of the member's tunnels.
    subject: (String, Vec<IpAddr>),
    fault: Option<DataPathFault>,
    at: Instant,
}

impl DataPathCheck {
    pub const fn on_event(&mut self) {
        self.has_event = true;
    }

    pub async fn run(&mut self, driver: &Driver, info: &SwarmInfo) -> Option<Problem> {
        if !driver.agent.follows_swarm() {
            return None;
        }
        let runtime = driver.agent.current.runtime().ok()?;
        let view = runtime.view();
        let own = view.peers.get(&view.node)?;
        let private = runtime.read(|it| it.reachability().private_address());
        let used: Vec<IpAddr> = own.contact.running_at(private).vteps.iter().collect();
        let subject = (info.node_id.clone(), used);
        self.last.take_if(|it| {
            // The administrator can repair a fault without an event, by adding an address.
            let may_differ = self.has_event || it.fault.is_some();
            it.subject != subject || (may_differ && it.at.elapsed() > CHECK_INTERVAL)
        });
        if self.last.is_none() {
            let fault = candidates(driver, info)
                .await
                .ok()?
                .data_path_fault(&subject.1);
            let at = Instant::now();
            (self.last, self.has_event) = (Some(Reading { subject, fault, at }), false);
        }
        let last = self.last.as_ref()?;
        let (fault, used) = (last.fault.as_ref()?, last.subject.1.first()?);
        Some(problems::data_path_unused(fault, &own.name, used))
    }
}
