//! A set of simulated hosts on one switch, whose clocks advance together.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, bail};
use futures_util::FutureExt as _;
use overlay_api::ApiError;
use overlay_api_server::Backend as _;
use overlay_cluster::identity::{Role, token::JoinToken};
use overlay_handlers::agent::AgentBackend;
use overlay_reconciler::testing::FakeKernel;
use overlay_tests::lab::{Netns, command, remove_leftovers, unique_prefix};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;
use tempfile::TempDir;
use tracing::Dispatch;
use tracing_subscriber::fmt::{format::Writer, time::FormatTime};

use crate::{
    host::{self, Host, Software, TICK},
    request::text,
};

/// The longest time that an API call may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

pub struct Simulation {
    pub hosts: BTreeMap<u8, Host>,
    /// The kernels of all hosts that have ever run.
    pub kernels: Vec<Arc<Mutex<FakeKernel>>>,
    /// The hosts that are cut off from the switch.
    partitioned: Vec<u8>,
    /// Whether the hosts reach only each other's public addresses.
    are_apart: bool,
    /// The hosts' first time. It lies in the future, because the agents' wall clock follows the paused
    /// clock only while that is ahead of the real time.
    start: Instant,
    ticks: Arc<AtomicU32>,
    switch: Netns,
    directory: TempDir,
}

impl Simulation {
    /// Runs `scenario`, and adds the agents' log to its error.
    pub fn run(scenario: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let switch = match Netns::new(&unique_prefix()) {
            Ok(switch) => switch,
            Err(error) => {
                println!("SKIPPED: this process cannot create a network namespace: {error:#}");
                return Ok(());
            }
        };
        remove_leftovers();
        let mut simulation = Self {
            hosts: BTreeMap::new(),
            kernels: Vec::new(),
            partitioned: Vec::new(),
            are_apart: false,
            start: Instant::now() + Duration::from_secs(3600),
            ticks: Arc::default(),
            switch,
            directory: TempDir::with_prefix(format!("{}-", unique_prefix()))?,
        };
        simulation
            .switch
            .ip("link add switch address 02:00:00:00:01:00 up type bridge")?;
        let result = scenario(&mut simulation).map_err(|error| {
            let log = simulation.log();
            anyhow!("{log}\nat {:?}: {error:#}", simulation.now())
        });
        let stopped = std::mem::take(&mut simulation.hosts)
            .into_values()
            .try_for_each(Host::power_off);
        result.and(stopped)
    }

    pub fn now(&self) -> Duration {
        TICK * self.ticks.load(Ordering::Relaxed)
    }

    /// Returns the log of all agents.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    fn log_path(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    /// Returns a new directory for a host's files. It has a copy of the state on the disk `from`.
    pub fn new_disk(&self, from: Option<&Path>) -> Result<PathBuf> {
        let disk = self.directory.path().join(self.kernels.len().to_string());
        fs::create_dir(&disk)?;
        if let Some(from) = from {
            command::run_args(
                "cp",
                &format!("-a {}/state {}", from.display(), disk.display()),
            )?;
        }
        Ok(disk)
    }

    pub fn boot(&mut self, number: u8, software: Software) -> Result<()> {
        let file = File::options()
            .create(true)
            .append(true)
            .open(self.log_path())?;
        let log = tracing_subscriber::fmt()
            .with_env_filter("info,openraft=off")
            .with_ansi(false)
            .with_target(false);
        let log = log
            .with_timer(LogPrefix(number, self.ticks.clone()))
            .with_writer(Arc::new(file));
        let host = Host::boot(
            number,
            &self.switch,
            software,
            Dispatch::new(log.finish()),
            self.start + self.now(),
        )?;
        self.kernels.push(host.kernel.clone());
        self.hosts.insert(number, host);
        self.isolate(number)
    }

    fn isolate(&self, number: u8) -> Result<()> {
        if self.are_apart {
            (self.switch).ip(&format!(
                "link set port{number} type bridge_slave isolated on"
            ))?;
        }
        Ok(())
    }

    /// Makes the switch translate a public address for each running host, as a cloud does. If the hosts
    /// `are_apart`, each is in its own site.
    pub fn translate_addresses(&mut self, are_apart: bool) -> Result<()> {
        self.are_apart = are_apart;
        let mut rules = "add table nat\n\
            add chain nat inbound { type nat hook prerouting priority -100; }\n\
            add chain nat outbound { type nat hook postrouting priority 100; }\n"
            .to_owned();
        for &number in self.hosts.keys() {
            let (own, public) = (host::address(number), host::public_address(number));
            self.switch
                .ip(&format!("address add {public} dev switch"))?;
            self.isolate(number)?;
            rules += &format!(
                "add rule nat inbound ip daddr {public} dnat to {own}\n\
                 add rule nat outbound ip saddr {own} snat to {public}\n"
            );
        }
        self.switch.ip("address add 192.0.2.254/24 dev switch")?;
        // Otherwise the bridge would translate the frames that it forwards. The module is optional.
        let _is_absent = (self.switch).set_sysctl("net/bridge/bridge-nf-call-iptables", "0");
        for (name, value) in [
            ("ip_forward", "1"),
            ("conf/all/send_redirects", "0"),
            ("conf/switch/send_redirects", "0"),
        ] {
            self.switch.set_sysctl(&format!("net/ipv4/{name}"), value)?;
        }
        let mut nft = self.switch.command("nft");
        command::capture_with_input(nft.args(["-f", "-"]), &rules).map(drop)
    }

    pub fn power_off(&mut self, number: u8) -> Result<()> {
        self.hosts
            .remove(&number)
            .context("the host is off")?
            .power_off()
    }

    pub fn set_partitioned(&mut self, number: u8, is_partitioned: bool) -> Result<()> {
        self.partitioned.retain(|it| *it != number);
        self.partitioned.extend(is_partitioned.then_some(number));
        let master = if is_partitioned {
            "nomaster"
        } else {
            "master switch"
        };
        self.switch
            .ip(&format!("link set port{number} {master}"))
            .map(drop)
    }

    /// Returns the hosts that run and are not partitioned.
    pub fn reachable(&self) -> Vec<u8> {
        let running = self.hosts.keys().copied();
        running
            .filter(|it| !self.partitioned.contains(it))
            .collect()
    }

    pub fn advance(&self, time: Duration) -> Result<()> {
        for _ in 0..time.as_millis() / TICK.as_millis() {
            self.hosts.values().try_for_each(Host::start_tick)?;
            self.hosts.values().try_for_each(Host::finish_tick)?;
            self.ticks.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Repeats `attempt` every second until it succeeds. A broken promise ends the wait.
    pub fn wait_until<T>(
        &self,
        limit: Duration,
        mut attempt: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let deadline = self.now() + limit;
        loop {
            match attempt() {
                Err(error)
                    if self.now() < deadline
                        && !format!("{error:#}").contains("PROMISE BROKEN") =>
                {
                    self.advance(Duration::from_secs(1))?
                }
                result => return result.with_context(|| format!("not within {limit:?}")),
            }
        }
    }

    /// Calls the API of an agent while all hosts run, and returns the response as JSON.
    pub fn call<T, F>(&self, number: u8, call: impl FnOnce(AgentBackend) -> F) -> Result<Value>
    where
        T: Serialize + Send + 'static,
        F: Future<Output = Result<T, ApiError>> + Send + 'static,
    {
        let host = self.hosts.get(&number).context("the host is off")?;
        let api = host
            .api()
            .with_context(|| format!("{} is starting", host.name))?;
        let (mut task, deadline) = (host.runtime.spawn(call(api)), self.now() + CALL_TIMEOUT);
        while self.now() < deadline {
            self.advance(TICK)?;
            if let Some(response) = (&mut task).now_or_never() {
                return Ok(serde_json::to_value(
                    response?.with_context(|| host.name.clone())?,
                )?);
            }
        }
        bail!("{} does not respond", host.name)
    }

    /// Returns the join token for `role` from a manager.
    pub fn join_token(&self, number: u8, role: Role) -> Result<JoinToken> {
        let response = self.call(number, |api| async move { api.token(role).await })?;
        Ok(text(&response["token"]).parse()?)
    }
}

/// Starts each log line with the simulated time and the host's number.
struct LogPrefix(u8, Arc<AtomicU32>);

impl FormatTime for LogPrefix {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        write!(
            writer,
            "{:.2?} host {}",
            TICK * self.1.load(Ordering::Relaxed),
            self.0
        )
    }
}
