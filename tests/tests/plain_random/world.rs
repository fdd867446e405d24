//! The lab, the model, and what the operator knows about both.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs,
    io::Write as _,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, Result};
use overlay_tests::{
    cluster::{Cluster, previous_release},
    etcd::{self, Etcd, Version},
};
use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::{
    commands::Commands,
    container::{Container, Workload},
    model::{Key, Model, Value},
    operations::{Backup, LAN_SERVER, ROUTE_SERVER},
    outages::{self, Outages},
    variant::{FIRST_MANAGERS, HOSTS, OUTDATED_HOSTS, Variant},
};

/// The network of the bystanders. Each member has one container in it, and no operation changes it.
pub const BYSTANDER_NETWORK: &str = "still";
/// The value of the bystanders' label `app`.
pub const BYSTANDER_APP: &str = "bystander";
/// The time for which an eviction or a restore can lock nodes out. It covers a rotation of the CA.
const AFTERMATH: Duration = Duration::from_secs(150);

/// The error of an operation that finds nothing to act on. The runner skips the step.
#[derive(Debug)]
pub struct NotApplicable;

impl fmt::Display for NotApplicable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the operation does not apply to the cluster's current state")
    }
}

impl std::error::Error for NotApplicable {}

pub fn require(condition: bool) -> Result<()> {
    Ok(condition.then_some(()).ok_or(NotApplicable)?)
}

/// Prints a line with a time that matches the agents' logs.
pub fn log(text: impl fmt::Display) {
    let now = humantime::format_rfc3339_millis(SystemTime::now());
    println!("{now} {text}");
}

pub struct World {
    pub variant: Variant,
    pub rng: StdRng,
    pub model: Model,
    pub commands: Commands,
    pub containers: BTreeMap<String, Container>,
    pub outages: Outages,
    /// The host that is not a member. It receives cloned disks and restores.
    pub spare: u32,
    /// The hosts that run the previous release.
    pub outdated: BTreeSet<u32>,
    /// The hosts on which `overlay leave` was started.
    pub leaving: BTreeSet<u32>,
    /// The time in this round from which each host's bystander may lose packets.
    pub disturbed: BTreeMap<u32, Instant>,
    /// All unlock keys that each host has printed, oldest first.
    pub unlock_keys: BTreeMap<u32, Vec<String>>,
    pub backup: Option<Backup>,
    /// Whether the operator has reverted the managers or etcd, and has not yet repaired the cluster.
    pub is_rolled_back: bool,
    /// The etcd that holds the cluster state.
    pub etcd: Option<Etcd>,
    rejoin_deadline: Instant,
    last_number: u16,
    // Declared last, so that the lab outlives everything that runs in it.
    pub cluster: Cluster,
}

impl World {
    /// Builds the lab without starting an agent.
    pub fn new(variant: Variant) -> Result<Self> {
        let mut cluster = Cluster::new(variant.spec())?;
        outages::create_chains(&cluster.lab)?;
        cluster.lab.underlay.add_switch_address(etcd::ADDRESS)?;
        for server in [LAN_SERVER, ROUTE_SERVER] {
            cluster.lab.underlay.add_switch_address(server.parse()?)?;
        }
        for agent in &cluster.agents {
            // Queries for unknown names must not go to the test machine's name server.
            let mut config = fs::File::options().append(true).open(agent.config_path())?;
            writeln!(config, "[dns]\nupstream = [\"{}\"]", etcd::ADDRESS)?;
        }
        let mut outdated = BTreeSet::new();
        if variant.mixed_releases {
            let previous = previous_release().context("OVERLAY_PREVIOUS_BIN is not set")?;
            for host in OUTDATED_HOSTS {
                cluster.agent_mut(host)?.set_release(previous.clone());
                outdated.insert(host);
            }
        }
        let start_etcd = || Etcd::up(&cluster.lab, Version::V3_5, 1);
        Ok(Self {
            variant,
            rng: StdRng::seed_from_u64(variant.seed),
            model: Model::default(),
            commands: Commands::default(),
            containers: BTreeMap::new(),
            outages: Outages::default(),
            spare: *HOSTS.end(),
            outdated,
            leaving: BTreeSet::new(),
            disturbed: BTreeMap::new(),
            unlock_keys: BTreeMap::new(),
            backup: None,
            is_rolled_back: false,
            etcd: variant.etcd.then(start_etcd).transpose()?,
            rejoin_deadline: Instant::now(),
            last_number: 0,
            cluster,
        })
    }

    /// Creates the cluster and the bystanders' network.
    pub fn form_cluster(&mut self) -> Result<()> {
        let location = self
            .etcd
            .as_ref()
            .map(|it| it.location(etcd::DEFAULT_PREFIX));
        let store = location
            .as_ref()
            .map(|it| etcd::arguments(&["--store"], it));
        for host in self.members() {
            self.start_agent(host)?;
            let (role, value) = match FIRST_MANAGERS.contains(&host) {
                true => ("manager", Value::Manager),
                false => ("worker", Value::Worker),
            };
            match host {
                1 => self.cluster.init(1, store.as_deref().unwrap_or_default())?,
                _ => self.cluster.join(host, 1, role)?,
            };
            self.model.overwrite(Key::Node(host), Some(value));
        }
        // A short grace period lets rotations end within a round.
        self.cluster
            .overlay(1, &["keys", "policy", "--grace=10s"])?;
        let (line, changes) = self.network_creation(BYSTANDER_NETWORK, "10.7.9.0/24");
        self.run(1, &line, "", changes)?
            .context("create the bystanders' network")?;
        Ok(())
    }

    /// Returns the hosts that are members whenever the cluster has healed.
    pub fn members(&self) -> Vec<u32> {
        HOSTS.filter(|host| *host != self.spare).collect()
    }

    /// Returns the members that the operator believes to have `role`.
    pub fn with_role(&self, role: &Value) -> Vec<u32> {
        let has_role = |host: &u32| self.model.believed(&Key::Node(*host)) == Some(role);
        self.members().into_iter().filter(has_role).collect()
    }

    /// Returns those of `hosts` whose agent is neither stopped nor frozen.
    pub fn responsive(&self, mut hosts: Vec<u32>) -> Vec<u32> {
        hosts.retain(|host| self.is_running(*host) && !self.outages.frozen.contains(host));
        hosts
    }

    pub fn is_running(&self, host: u32) -> bool {
        self.cluster.agent(host).is_ok_and(|it| it.is_running())
    }

    pub fn workloads(&self) -> Vec<Workload> {
        let containers = self.containers.values();
        containers.map(|it| it.workload.clone()).collect()
    }

    /// Returns a random element, or [`NotApplicable`] if there is none.
    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> Result<T> {
        Ok(choices.choose(&mut self.rng).ok_or(NotApplicable)?.clone())
    }

    pub fn pick_manager(&mut self) -> Result<u32> {
        self.pick(&self.responsive(self.with_role(&Value::Manager)))
    }

    /// Returns a number that no container or file of this run has.
    pub const fn next_number(&mut self) -> u16 {
        self.last_number += 1;
        self.last_number
    }

    /// Excuses the packets that the bystander on `host` loses from now until the end of the round.
    pub fn disturb(&mut self, host: u32) {
        self.disturbed.entry(host).or_insert_with(Instant::now);
    }

    /// Notes an action after which the manual lets nodes need `overlay join` again.
    pub fn allow_rejoins(&mut self) {
        self.rejoin_deadline = Instant::now() + AFTERMATH;
    }

    pub fn are_rejoins_allowed(&self) -> bool {
        Instant::now() < self.rejoin_deadline
    }

    /// Ends the containers that `condition` selects, without telling any agent.
    pub fn destroy_containers(&mut self, condition: impl Fn(&Workload) -> bool) {
        self.containers.retain(|_, it| !condition(&it.workload));
    }
}
