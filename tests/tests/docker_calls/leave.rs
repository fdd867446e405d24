//! Tests that the agent stops using a container's interface before it responds to Docker's `Leave`
//! call, however briefly the container ran. The Docker daemon removes the interface as soon as it
//! receives the response.

use std::{thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_dataplane::{desired::NetnsRef, endpoint_name};
use overlay_kernel::devices::endpoint_link;
use overlay_storage::interfaces::InterfaceRecords;
use overlay_tests::{
    cluster::SETTLE_TIMEOUT,
    lab::{Netns, eventually},
};
use serde_json::{Value, json};

use super::{Host, mock_daemon::LISTED_ENDPOINT};

/// Ten times the longest interval at which the agent polls for a starting container's interface.
const TAKEOVER_WAIT: Duration = Duration::from_millis(500);

/// A container with one endpoint. The test makes the driver calls that the Docker daemon would make
/// for it.
struct Container {
    host: Host,
    /// The name of the container's interface, which the test does not change.
    interface: String,
}

impl Container {
    fn create() -> Result<Self> {
        let host = Host::new()?;
        host.call(
            "NetworkDriver.CreateNetwork",
            r#"{"NetworkID":"0a","Options":{},"IPv4Data":[{"AddressSpace":"ovl","Pool":"10.0.9.0/24","Gateway":"10.0.9.1/24"}],"IPv6Data":[]}"#,
        )?;
        eventually(SETTLE_TIMEOUT, || {
            let networks = host.cluster.overlay(1, &["network", "ls", "-q"])?;
            ensure!(networks.contains("net-0a"), "{networks}");
            Ok(())
        })?;
        let container = Self {
            host,
            interface: String::new(),
        };
        let pool = json!({"PoolID": "10.0.9.0/24", "Address": ""});
        let address = container.call("IpamDriver.RequestAddress", pool)?;
        let interface = json!({"Interface": {"Address": address["Address"]}});
        container.call("NetworkDriver.CreateEndpoint", interface)?;
        Ok(container)
    }

    /// Sends a driver call for this container's endpoint, and fails if the driver returns an error.
    fn call(&self, name: &str, mut body: Value) -> Result<Value> {
        body["NetworkID"] = LISTED_ENDPOINT.0.into();
        body["EndpointID"] = LISTED_ENDPOINT.1.into();
        body["Options"] = json!({});
        let response = self.host.call(name, &body.to_string())?;
        ensure!(response.get("Err").is_none(), "{name}: {response}");
        Ok(response)
    }

    fn container_netns(&self) -> Result<&Netns> {
        self.host.cluster.lab.netns("a")
    }

    fn host_netns(&self) -> Result<&Netns> {
        Ok(&self.host.cluster.lab.node(1)?.netns)
    }

    /// Calls `Join` and moves the interface into the container's namespace, leaving the interface
    /// down.
    fn join(&mut self) -> Result<()> {
        self.join_with(json!({"SandboxKey": self.container_netns()?.path()}))
    }

    fn join_with(&mut self, sandbox: Value) -> Result<()> {
        let joined = self.call("NetworkDriver.Join", sandbox)?;
        let interface = joined["InterfaceName"]["SrcName"].as_str();
        self.interface = interface
            .context("Join returned no interface name")?
            .to_owned();
        self.set_link(
            self.host_netns()?,
            &format!("netns {}", self.container_netns()?.name()),
        )
    }

    fn leave(&self) -> Result<()> {
        self.call("NetworkDriver.Leave", json!({})).map(drop)
    }

    fn set_link(&self, netns: &Netns, setting: &str) -> Result<()> {
        let command = format!("link set {} {setting}", self.interface);
        netns.ip(&command).map(drop)
    }

    /// Whether the reconciler configures and checks the interface inside the container.
    fn is_managed(&self) -> Result<bool> {
        let device = self.interface.replacen(
            endpoint_name::PENDING_PREFIX,
            endpoint_name::ENDPOINT_PREFIX,
            1,
        );
        let records = InterfaceRecords::new(&self.host.cluster.agent(1)?.run_dir());
        let observe = async || Ok(endpoint_link::observe_one(&records, &device).await?);
        let link = self
            .host_netns()?
            .block_on(observe)?
            .context("no endpoint")?;
        Ok(!matches!(link.netns, NetnsRef::Runtime(_)))
    }
}

#[test]
fn agent_releases_interface_before_responding_to_docker_leave_call() -> Result<()> {
    let mut container = Container::create()?;
    for round in 0..10 {
        container.join()?;
        container.set_link(container.container_netns()?, "up")?;
        eventually(SETTLE_TIMEOUT, || {
            ensure!(container.is_managed()?, "round {round}: not taken over");
            Ok(())
        })?;
        container.leave()?;
        ensure!(!container.is_managed()?, "round {round}: not released");
        let node = container.host_netns()?.name();
        container.set_link(container.container_netns()?, &format!("netns {node}"))?;
    }
    Ok(())
}

#[test]
fn unreachable_namespace_is_reported_until_the_container_leaves() -> Result<()> {
    let mut container = Container::create()?;
    container.join_with(json!({"SandboxKey": "/nowhere/netns/0123456789ab"}))?;
    let wait_for = |is_reported: bool| {
        eventually(SETTLE_TIMEOUT, || {
            let problems = container.host.cluster.status(1)?["problems"].to_string();
            let is_listed = problems.contains("docker_netns_unreachable");
            ensure!(is_listed == is_reported, "{problems}");
            Ok(())
        })
    };
    wait_for(true)?;
    container.leave()?;
    wait_for(false)
}

#[test]
fn agent_ignores_interface_first_seen_after_docker_leave_call() -> Result<()> {
    let mut container = Container::create()?;
    container.join()?;
    // The agent ignores an interface that is down. This simulates a container that exits before the
    // agent has found its interface.
    container.leave()?;
    container.set_link(container.container_netns()?, "up")?;
    thread::sleep(TAKEOVER_WAIT);
    ensure!(!container.is_managed()?, "taken over after Leave");
    Ok(())
}
