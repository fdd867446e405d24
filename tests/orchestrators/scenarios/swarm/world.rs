//! A fake swarm that a cluster follows, with the operations of its administrator.

use std::{collections::BTreeMap, fs, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_api_server::Backend as _;
use overlay_docker::{DockerPlugin, integration::DockerIntegration};
use serde_json::{Value, json};

use super::socket::{self, SharedDocker};
use crate::{
    host::{self, Software},
    simulation::Simulation,
};

pub const NETWORK: &str = "payroll";
pub const SETTLE_TIME: Duration = Duration::from_secs(180);

#[derive(Debug, Clone, Copy)]
pub enum Operation {
    /// Joins the swarm as a worker.
    Join(u8),
    Promote(u8),
    Demote(u8),
    /// Removes a node from the swarm. Its host does not notice.
    Remove(u8),
    Leave(u8),
    PowerOff(u8),
    /// Starts a host with the disk that it had.
    PowerOn(u8),
    /// Starts a host that has nothing but its backup of the swarm.
    Reinstall(u8),
    /// Makes a host the only manager, after the others were destroyed.
    ForceNewCluster(u8),
    RotateSwarmToken,
    SetAutolock(bool),
    /// The host rejects its next task before it has created the task's volume.
    RejectNextTask(u8),
}

pub struct World<'a> {
    pub simulation: &'a mut Simulation,
    pub docker: SharedDocker,
    /// The position of the current swarm.
    pub swarm: usize,
    cluster: Value,
    disks: BTreeMap<u8, PathBuf>,
    containers: BTreeMap<u8, String>,
}

impl<'a> World<'a> {
    /// Starts `hosts`, which belong to neither a swarm nor a cluster.
    pub fn new(simulation: &'a mut Simulation, hosts: &[u8]) -> Result<Self> {
        let mut world = Self {
            simulation,
            docker: SharedDocker::default(),
            swarm: 0,
            cluster: Value::Null,
            disks: BTreeMap::new(),
            containers: BTreeMap::new(),
        };
        hosts.iter().try_for_each(|it| world.boot(*it, None))?;
        Ok(world)
    }

    /// Starts `hosts`, and creates a swarm of them with a cluster that follows it.
    pub fn set_up(simulation: &'a mut Simulation, hosts: &[u8]) -> Result<Self> {
        let mut world = Self::new(simulation, hosts)?;
        world.create_cluster(hosts)?;
        Ok(world)
    }

    /// Like [`Self::create_swarm`], but also creates the network that [`Self::step`] uses.
    pub fn create_cluster(&mut self, hosts: &[u8]) -> Result<Value> {
        let following = self.create_swarm(hosts)?;
        self.cluster = following["cluster"].clone();
        let network = serde_json::from_value(json!({"name": NETWORK, "encrypted": true}))?;
        self.simulation.call(
            hosts[0],
            |api| async move { api.create_network(network).await },
        )?;
        Ok(following)
    }

    /// Creates a swarm whose manager is the first of `hosts`, and runs `overlay init --swarm` there.
    pub fn create_swarm(&mut self, hosts: &[u8]) -> Result<Value> {
        self.docker
            .send_modify(|it| self.swarm = it.join(hosts[0], None, true));
        hosts[1..]
            .iter()
            .try_for_each(|it| self.apply(Operation::Join(*it)))?;
        self.simulation.advance(Duration::from_secs(1))?;
        self.follow_swarm(hosts[0])
    }

    /// Runs `overlay init --swarm`.
    pub fn follow_swarm(&self, host: u8) -> Result<Value> {
        let request = serde_json::from_value(json!({"advertise": []}))?;
        self.simulation.call(
            host,
            |api| async move { api.follow_orchestrator(request).await },
        )
    }

    fn boot(&mut self, host: u8, disk: Option<PathBuf>) -> Result<()> {
        let disk = self.simulation.new_disk(disk.as_deref())?;
        let (engine, plugins) = (disk.join("docker.sock"), disk.join("plugins"));
        fs::create_dir(&plugins)?;
        let settings = format!(
            "docker = {{engine = '{}', plugins = '{}'}}",
            engine.display(),
            plugins.display()
        );
        let config = host::config(&format!("node-{host}"), &disk, &settings)?;
        let (integration, docker) = (Arc::<DockerIntegration>::default(), self.docker.clone());
        let software = Software {
            config: config.clone(),
            integration: integration.clone(),
            start_tasks: Box::new(move |agent| {
                socket::serve(docker, host, engine).expect("the disk is writable");
                let plugin = DockerPlugin::start(agent, &config.docker, &integration);
                // The plugin runs until the host's runtime drops this task.
                tokio::spawn(async move {
                    std::future::pending::<()>().await;
                    drop(plugin);
                });
            }),
        };
        self.docker.send_modify(|it| {
            let daemon = it.daemons.entry(host).or_default();
            (daemon.is_running, daemon.data_root) = (true, disk.clone());
        });
        fs::create_dir(disk.join("swarm"))?;
        self.disks.insert(host, disk);
        self.set_data_path(host, "")?;
        self.simulation.boot(host, software)
    }

    /// Returns the file in which Docker keeps the options of `docker swarm join`.
    pub fn state_file(&self, host: u8) -> PathBuf {
        self.disks[&host].join("swarm/docker-state.json")
    }

    pub fn set_data_path(&self, host: u8, address: &str) -> Result<()> {
        let state = json!({"LocalAddr": "", "DataPathAddr": address});
        Ok(fs::write(self.state_file(host), state.to_string())?)
    }

    /// Creates a Swarm network with the plugin in the daemon of `host`, and returns its ID.
    pub fn create_network(&self, host: u8, name: &str, subnet: &str, options: Value) -> String {
        let mut id = String::new();
        self.docker.send_modify(|docker| {
            id = docker.new_id();
            let network = json!({
                "Id": id, "Name": name, "Driver": "ovl:latest", "Scope": "swarm",
                "IPAM": {"Config": [{"Subnet": subnet}]}, "Options": options,
            });
            let daemon = docker.daemons.entry(host).or_default();
            daemon.networks.insert(id.clone(), network);
            daemon.events.push("network", "create");
        });
        id
    }

    /// Returns the socket on which the agent of `host` serves Docker's plugin calls.
    pub fn driver_socket(&self, host: u8) -> PathBuf {
        self.disks[&host].join("plugins/ovl.sock")
    }

    pub fn wait_for_voters(&self, host: u8, voters: usize) -> Result<()> {
        self.simulation.wait_until(SETTLE_TIME, || {
            ensure!(self.simulation.status(host)?["managers"]["voters"] == voters);
            Ok(())
        })
    }

    pub fn apply(&mut self, operation: Operation) -> Result<()> {
        match operation {
            Operation::PowerOff(host) => {
                self.containers.remove(&host);
                self.simulation.power_off(host)?;
            }
            Operation::PowerOn(host) => self.boot(host, Some(self.disks[&host].clone()))?,
            Operation::Reinstall(host) => self.boot(host, None)?,
            _ => {}
        }
        self.docker.send_modify(|docker| {
            let token = format!("SWMTKN-1-{}", docker.new_id());
            let (swarm, daemons) = (&mut docker.swarms[self.swarm], &mut docker.daemons);
            match operation {
                Operation::Join(host) => drop(docker.join(host, Some(self.swarm), false)),
                Operation::Promote(host) | Operation::Demote(host) => {
                    let is_manager = matches!(operation, Operation::Promote(_));
                    let nodes = swarm.nodes.values_mut().filter(|it| it.host == host);
                    nodes.for_each(|it| (it.is_manager, it.is_in_raft) = (is_manager, is_manager));
                }
                Operation::Remove(host) => swarm.nodes.retain(|_, it| it.host != host),
                Operation::Leave(host) => daemons.entry(host).or_default().membership = None,
                Operation::PowerOff(host) => daemons.entry(host).or_default().is_running = false,
                Operation::ForceNewCluster(host) => {
                    swarm
                        .nodes
                        .values_mut()
                        .for_each(|it| it.is_in_raft = it.host == host);
                }
                Operation::RotateSwarmToken => swarm.manager_token = token,
                Operation::SetAutolock(is_on) => swarm.has_autolock = is_on,
                Operation::RejectNextTask(host) => {
                    daemons.entry(host).or_default().early_rejections += 1
                }
                Operation::PowerOn(_) | Operation::Reinstall(_) => {}
            }
            docker.notify_managers();
        });
        Ok(())
    }

    /// Reinstalls the only host, and waits until it has restored the cluster from the swarm.
    pub fn restore_only_host(&mut self, host: u8) -> Result<()> {
        self.apply(Operation::PowerOff(host))?;
        self.apply(Operation::Reinstall(host))?;
        self.apply(Operation::ForceNewCluster(host))?;
        let simulation = &*self.simulation;
        simulation.wait_until(SETTLE_TIME, || {
            simulation.check_members(host, &format!("{host}m"))?;
            simulation.check_agreement(&self.cluster, &[])
        })
    }

    /// Applies `operations` without a pause. Then waits until the running hosts list `members`, as in
    /// [`Simulation::check_members`], and their containers reach each other.
    pub fn step(&mut self, operations: &[Operation], members: &str) -> Result<()> {
        operations.iter().try_for_each(|it| self.apply(*it))?;
        let simulation = &*self.simulation;
        let settled = simulation.wait_until(SETTLE_TIME, || {
            simulation
                .reachable()
                .into_iter()
                .try_for_each(|it| simulation.check_members(it, members))?;
            simulation.check_agreement(&self.cluster, &[])?;
            simulation.attach_containers(NETWORK, &mut self.containers)?;
            simulation.check_containers(&self.containers)?;
            let docker = self.docker.borrow();
            let has_volume = simulation
                .hosts
                .keys()
                .any(|it| !docker.daemons[it].volumes.is_empty());
            ensure!(
                !has_volume && docker.swarms[self.swarm].services.is_empty(),
                "a message is left"
            );
            Ok(())
        });
        settled.with_context(|| format!("{operations:?}"))?;
        ensure!(
            self.docker.borrow().harm.is_empty(),
            "deleted {:?}",
            self.docker.borrow().harm
        );
        simulation.check_history(NETWORK)
    }
}
