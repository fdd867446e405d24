//! A swarm of two hosts, and probes that record where a driver differs from the expected result.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    container_hosts::{DockerHosts, DockerRelease, wait_for_data_planes},
    lab::eventually,
};

use crate::docker_driver::one_cluster_swarm::{SERVER, docker, get};

pub const DOCKER: &str = "overlay";
pub const OURS: &str = "ovl:latest";
/// The result of a probe that fails.
pub const FAILS: &str = "fails";
/// The line of a stack file that encrypts a network.
const ENCRYPTED: &str = "\n    driver_opts: { encrypted: \"true\" }";
/// Maximum time until a probe has its expected result.
const PROBE_TIMEOUT: Duration = Duration::from_secs(40);

/// Creates the swarm before the cluster, as in a migration.
fn start_swarm() -> Result<(Cluster, DockerHosts)> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    // Docker's load balancers inherit this setting from the guest's initial network namespace.
    fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
    let mut hosts = DockerHosts::new(&mut cluster, &[DockerRelease::Newest])?;
    (1..=2).try_for_each(|node| hosts.start(node, &[]))?;
    hosts.form_swarm(&cluster, &[1, 2])?;
    for node in [1, 2] {
        eventually(SETTLE_TIMEOUT, || {
            let ingress = hosts.api(node, "GET", "/networks/ingress", None)?;
            ensure!(ingress["Containers"]["ingress-sbox"].is_object());
            Ok(())
        })?;
    }
    cluster.form(1, &[])?;
    wait_for_data_planes(&cluster)?;
    cluster.overlay(1, &["network", "egress-default", "on"])?;
    (1..=2).try_for_each(|node| hosts.enable_swarm(&cluster, node))?;
    Ok((cluster, hosts))
}

/// A running container, with its node.
pub struct Task(pub u32, pub String);

/// One run of a scenario with one driver.
pub struct Run<'a> {
    pub cluster: &'a Cluster,
    pub hosts: &'a DockerHosts,
    pub driver: &'static str,
    /// Whether all networks of the scenario are encrypted.
    pub encrypted: bool,
    differences: Vec<String>,
}

/// Runs `scenario` once with each of `drivers`, and reports all unexpected results together.
pub fn with_drivers(
    drivers: &[&'static str],
    encrypted: bool,
    scenario: impl Fn(&mut Run<'_>) -> Result<()>,
) -> Result<()> {
    let (cluster, hosts) = start_swarm()?;
    let mut differences = Vec::new();
    for driver in drivers {
        let mut run = Run {
            cluster: &cluster,
            hosts: &hosts,
            driver,
            encrypted,
            differences,
        };
        let finished = scenario(&mut run).and_then(|()| run.clean_up());
        differences = run.differences;
        finished
            .with_context(|| format!("{driver}: {differences:#?}\n{}", cluster.diagnostics()))?;
    }
    ensure!(differences.is_empty(), "{differences:#?}");
    Ok(())
}

impl Run<'_> {
    pub fn deploy(&self, stack: &str, file: &str) -> Result<()> {
        self.hosts.deploy(1, stack, &self.stack_file(file))
    }

    /// Returns a stack file with this run's driver. The anchor `server` is a web server whose page
    /// names its service and its node.
    pub fn stack_file(&self, file: &str) -> String {
        let server = serde_json::json!({
            "image": "box", "stop_signal": "KILL", "hostname": "{{.Service.Name}}-{{.Node.Hostname}}",
            "command": ["sh", "-c", SERVER.replace('$', "$$")],
        });
        let driver = format!("driver: {}", self.driver);
        let file = match self.encrypted {
            true => (file.replace(ENCRYPTED, "")).replace("driver: overlay", &(driver + ENCRYPTED)),
            false => file.replace("driver: overlay", &driver),
        };
        format!("x-server: &server {server}\n{file}")
    }

    pub fn task(&self, node: u32, service: &str) -> Result<Task> {
        Ok(Task(node, self.hosts.wait_for_task(node, service)?))
    }

    /// Records a difference unless `probe` soon returns `expected`.
    pub fn expect(&mut self, what: &str, expected: &str, probe: impl Fn(&Self) -> Result<String>) {
        let result = eventually(PROBE_TIMEOUT, || {
            let found = probe(self);
            let text = found.as_deref().unwrap_or(FAILS);
            let error = found.as_ref().err().map(|it| format!("{it:#}"));
            ensure!(text == expected, "{}", error.as_deref().unwrap_or(text));
            Ok(())
        });
        if let Err(error) = result {
            let driver = self.driver;
            (self.differences).push(format!("{driver}: {what} is not {expected}: {error:#}"));
        }
    }

    /// Expects the sorted, distinct pages that `from` gets from `name` over several connections.
    pub fn expect_pages(&mut self, from: &Task, name: &str, expected: &str) {
        self.expect(&format!("the page of {name}"), expected, |run| {
            let count = if expected == FAILS { 1 } else { 16 };
            let wget = [&["timeout", "5", "wget", "-qO-"], &vec![name; count][..]].concat();
            Ok(distinct(run.exec(from, &wget)?.lines()))
        });
    }

    /// Expects the sorted, distinct pages that each host gets from port 8000 of the other one.
    pub fn expect_published(&mut self, expected: [&str; 2]) {
        for (route, expected) in [(2, 1), (1, 2)].into_iter().zip(expected) {
            self.expect(&format!("the port of node {}", route.1), expected, |run| {
                let pages = (0..16).map(|_| get(run.cluster, route, "/"));
                let pages = pages.collect::<Result<Vec<_>>>()?;
                Ok(distinct(pages.iter().map(String::as_str)))
            });
        }
    }

    /// Expects the number of IPv4 addresses to which `name` resolves.
    pub fn expect_address_count(&mut self, from: &Task, name: &str, expected: usize) {
        let what = format!("the number of addresses of {name}");
        self.expect(&what, &expected.to_string(), |run| {
            Ok(run.resolve(from, name)?.len().to_string())
        });
    }

    /// Expects whether `from` reaches the other host, which is outside the networks.
    pub fn expect_egress(&mut self, from: &Task, has_egress: bool) {
        self.expect("egress", if has_egress { "works" } else { FAILS }, |run| {
            let host = run.cluster.address(3 - from.0)?.to_string();
            run.exec(from, &["ping", "-c1", "-W2", &host])?;
            Ok("works".into())
        });
    }

    pub fn resolve(&self, from: &Task, name: &str) -> Result<BTreeSet<String>> {
        let lookup = ["nslookup", "-type=a", name];
        let printed = self.hosts.exec_output(from.0, &from.1, &lookup)?.stdout;
        let addresses = printed
            .split_whitespace()
            .filter(|it| it.starts_with("10."));
        Ok(addresses.map(str::to_owned).collect())
    }

    pub fn exec(&self, task: &Task, arguments: &[&str]) -> Result<String> {
        self.hosts.exec(task.0, &task.1, arguments)
    }

    pub fn docker(&self, node: u32, line: &str) -> Result<String> {
        docker(self.hosts, node, line, &[])
    }

    fn clean_up(&self) -> Result<()> {
        eventually(SETTLE_TIMEOUT, || {
            self.hosts.remove_swarm_objects(1, self.driver)?;
            for node in [1, 2] {
                let left = self.hosts.api(node, "GET", "/containers/json", None)?;
                ensure!(left[0].is_null(), "{left}");
                let networks = self.hosts.swarm_networks(node, self.driver)?;
                ensure!(networks.is_empty(), "{networks:?}");
                self.cluster.check_healthy(node)?;
            }
            Ok(())
        })
    }
}

fn distinct<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    Vec::from_iter(BTreeSet::from_iter(lines)).join(", ")
}
