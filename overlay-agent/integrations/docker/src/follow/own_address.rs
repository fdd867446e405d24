//! Reads this host's addresses for [`addresses`](super::addresses), and checks the member's choice.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context as _, Result};
use overlay_api::status::Problem;
use overlay_handlers::agent::node::host_addresses;
use overlay_kernel::{devices::addresses, rtnl::Handle};
use tokio::time::Instant;

use super::{addresses::Candidates, problems};
use crate::{Driver, client::swarm_queries::SwarmInfo};

/// Maximum age of the addresses with which the member's own are compared.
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
#[derive(Debug, Default)]
pub struct DataPathCheck(Option<(Candidates, Instant)>);

impl DataPathCheck {
    pub async fn run(&mut self, driver: &Driver, info: &SwarmInfo) -> Option<Problem> {
        if !driver.agent.follows_swarm() {
            return None;
        }
        self.0.take_if(|(_, at)| at.elapsed() > CHECK_INTERVAL);
        if self.0.is_none() {
            self.0 = Some((candidates(driver, info).await.ok()?, Instant::now()));
        }
        let runtime = driver.agent.current.runtime().ok()?;
        let view = runtime.view();
        let own = view.peers.get(&view.node)?;
        let private = runtime.read(|it| it.reachability().private_address());
        let used: Vec<IpAddr> = own.contact.running_at(private).vteps.iter().collect();
        let fault = self.0.as_ref()?.0.data_path_fault(&used)?;
        Some(problems::data_path_unused(&fault, &own.name, used.first()?))
    }
}
