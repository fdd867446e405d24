//! Runs the commands of the pages in `docs/quick-start/`.
//!
//! A command follows a prompt such as `node-1# `. Any lines below it in the same code block must
//! appear in its output.

use std::iter;

use anyhow::{Context as _, Result, ensure};

use crate::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, node_name},
    container_hosts::{DockerHosts, DockerRelease, wait_for_data_planes},
    docs,
    lab::{Spec, command, eventually},
};

/// The text of a quick start.
#[derive(Debug)]
pub struct QuickStart(String);

impl QuickStart {
    pub fn read(name: &str) -> Self {
        Self(docs::read(&format!("quick-start/{name}.md")))
    }

    /// Adapts the page to the lab. Fails if the page does not contain `old`.
    pub fn replace(&mut self, old: &str, new: &str) -> Result<()> {
        ensure!(self.0.contains(old), "the page lacks `{old}`");
        self.0 = self.0.replace(old, new);
        Ok(())
    }

    /// Returns the rest of the first command that starts with `start`.
    pub fn arguments(&self, start: &str) -> Result<&str> {
        let lines = self.0.lines();
        let mut commands = lines.map(|line| split_prompt(line).map_or(line, |(_, rest)| rest));
        let found = commands.find_map(|line| line.strip_prefix(start));
        found.with_context(|| format!("the page lacks `{start}`"))
    }

    /// Returns the page's YAML file.
    pub fn yaml(&self) -> Result<&str> {
        let (_, rest) = self.0.split_once("```yaml\n").context("no YAML block")?;
        Ok(rest.split_once("```").context("the block has no end")?.0)
    }

    /// Starts the agents of the nodes 1 and 2, and creates their cluster as the page does.
    pub fn create_cluster(&self, cluster: &mut Cluster) -> Result<()> {
        for node in [1, 2] {
            cluster.agent_mut(node)?.start()?;
        }
        self.follow("Create the cluster", cluster, None)
    }

    /// Like [`DockerHosts::with_cluster`], but creates the cluster as the page does.
    pub fn create_docker_cluster(&self, spec: Spec) -> Result<(Cluster, DockerHosts)> {
        let mut cluster = Cluster::new(spec)?;
        let mut hosts = DockerHosts::new(&mut cluster, &[DockerRelease::Newest])?;
        self.create_cluster(&mut cluster)?;
        for node in 3..=u32::try_from(cluster.agents.len())? {
            cluster.agent_mut(node)?.start()?;
            cluster.join(node, 1, "worker")?;
        }
        for node in &cluster.lab.nodes {
            hosts.start(node.index, &[])?;
        }
        wait_for_data_planes(&cluster)?;
        Ok((cluster, hosts))
    }

    /// Runs the commands of a section. It repeats a command that fails, because a test does not
    /// leave the cluster as much time between two commands as a reader does.
    pub fn follow(
        &self,
        heading: &str,
        cluster: &Cluster,
        hosts: Option<&DockerHosts>,
    ) -> Result<()> {
        let section = self.0.split("\n## ").find(|it| it.starts_with(heading));
        let section = section.with_context(|| format!("the page has no section {heading}"))?;
        ensure!(section.contains("\nnode-"), "{heading} has no commands");
        let mut lines = section.lines().peekable();
        while let Some(line) = lines.next() {
            let Some((node, typed)) = split_prompt(line) else {
                continue;
            };
            let shown = Vec::from_iter(iter::from_fn(|| {
                lines.next_if(|it| !it.starts_with("```") && split_prompt(it).is_none())
            }));
            eventually(SETTLE_TIMEOUT, || {
                let output = execute(cluster, hosts, node, typed)?;
                ensure!(shown.iter().all(|it| output.contains(*it)), "{output}");
                Ok(())
            })
            .with_context(|| format!("{line}\n{}", cluster.diagnostics()))?;
        }
        Ok(())
    }
}

/// Splits a line into the node number of its prompt, and the command.
fn split_prompt(line: &str) -> Option<(u32, &str)> {
    let (node, rest) = line.strip_prefix("node-")?.split_once("# ")?;
    Some((node.parse().ok()?, rest))
}

/// Runs a command line on a node, and returns its standard output.
fn execute(
    cluster: &Cluster,
    hosts: Option<&DockerHosts>,
    node: u32,
    line: &str,
) -> Result<String> {
    // `init` and `join` get `--name`, because the nodes of a lab can share a host name.
    if let Some((local, remote)) = line.split_once(" | ssh node-2 overlay ") {
        let input = execute(cluster, hosts, node, local)?;
        let mut join = cluster.command(2, &Vec::from_iter(remote.split_whitespace()))?;
        return command::capture_with_input(join.args(["--name", "node-2"]), &input);
    }
    let docker_hosts = || hosts.context("the test has no Docker hosts");
    let words = Vec::from_iter(line.split_whitespace());
    let (program, arguments) = words.split_first().context("an empty command")?;
    match (*program, arguments) {
        ("overlay", ["init", ..]) => {
            let mut init = cluster.command(node, arguments)?;
            command::capture(init.arg("--name").arg(node_name(node)), COMMAND_TIMEOUT)
        }
        ("overlay", _) => cluster.overlay(node, arguments),
        ("docker", _) => docker_hosts()?.docker(node, arguments),
        _ => {
            let mut other = cluster.lab.node(node)?.netns.command(*program);
            command::capture(other.args(arguments), COMMAND_TIMEOUT)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::QuickStart;

    #[test]
    fn every_quick_start_has_at_most_400_words() {
        for name in ["compose", "hosts", "kubernetes", "swarm"] {
            let words = QuickStart::read(name).0.split_whitespace().count();
            assert!(words <= 400, "{name}.md has {words} words");
        }
    }
}
