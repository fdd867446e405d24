//! One command of the manual, and its execution in a lab.

use anyhow::{Context as _, Result, bail, ensure};

use crate::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, node_name},
    container_hosts::DockerHosts,
    lab::{command, eventually},
};

const OMISSION: &str = "...";
/// Programs that a node may run in its network namespace. Others could change the files of the test
/// machine, which the nodes share.
const NETWORK_TOOLS: [&str; 3] = ["curl", "ip", "ping"];

/// A command, and the output that the page shows for it.
#[derive(Debug, Clone)]
pub struct Step {
    /// The node of the prompt, or `None` for the prompt `$`.
    pub node: Option<u32>,
    /// The command, without line breaks and without its comment.
    pub line: String,
    shown: Vec<String>,
}

impl Step {
    pub(super) fn new<'a>(
        node: Option<u32>,
        line: &str,
        shown: impl Iterator<Item = &'a str>,
        ignores_numbers: bool,
    ) -> Self {
        let pattern = |line: &str| {
            let words = line.split_whitespace().map(|word| {
                let is_ignored = ignores_numbers && word.contains(|it: char| it.is_ascii_digit());
                if is_ignored { OMISSION } else { word }
            });
            Vec::from_iter(words).join(" ")
        };
        let line = line.split_once("  # ").map_or(line, |(typed, _)| typed);
        Self {
            node,
            line: line.trim_end().to_owned(),
            shown: shown.map(pattern).collect(),
        }
    }

    /// Returns the node of the prompt. Fails for the prompt `$`.
    pub fn host(&self) -> Result<u32> {
        self.node
            .with_context(|| format!("`{}` does not run on a node", self.line))
    }

    /// Fails unless `output` contains every line that the page shows, whatever its spacing.
    pub fn check(&self, output: &str) -> Result<()> {
        let normalize = |line: &str| Vec::from_iter(line.split_whitespace()).join(" ");
        let lines = Vec::from_iter(output.split('\n').map(normalize));
        for pattern in &self.shown {
            let is_found = lines.iter().any(|line| contains_pattern(line, pattern));
            ensure!(is_found, "`{}` lacks `{pattern}`:\n{output}", self.line);
        }
        Ok(())
    }

    /// Runs the command once, and returns its output, which includes the standard error of `overlay`.
    /// Supports `overlay`, `docker`, the network tools, and a pipe through `ssh` to `overlay`.
    pub fn execute(&self, cluster: &Cluster, hosts: Option<&DockerHosts>) -> Result<String> {
        let node = self.host()?;
        if self.line == "overlay status" && self.shown.iter().any(|it| it == "Problems:") {
            return cluster.overlay_allowing_problems(node, &["status"]);
        }
        let Some((local, remote)) = self.line.split_once(" | ssh node-") else {
            return execute_line(cluster, hosts, node, &self.line, None);
        };
        let input = execute_line(cluster, hosts, node, local, None)?;
        let (node, remote) = remote.split_once(' ').context("ssh without a command")?;
        execute_line(cluster, hosts, node.parse()?, remote, Some(&input))
    }

    /// Runs the command as a step of a procedure, and returns its checked output. Only a status or a
    /// listing is repeated until it matches. `systemctl` starts and stops the node's agent.
    pub fn perform(&self, cluster: &mut Cluster) -> Result<String> {
        let words = Vec::from_iter(self.line.split_whitespace());
        let run = |cluster: &Cluster| -> Result<String> {
            let output = self.execute(cluster, None)?;
            self.check(&output).map(|()| output)
        };
        match words[..] {
            ["systemctl", ..] => self.control_agent(cluster).map(|()| String::new()),
            ["overlay", .., "status" | "ls"] => eventually(SETTLE_TIMEOUT, || run(cluster)),
            _ => run(cluster),
        }
        .with_context(|| format!("{}\n{}", self.line, cluster.diagnostics()))
    }

    /// Imitates systemd, which the nodes of a lab do not run.
    fn control_agent(&self, cluster: &mut Cluster) -> Result<()> {
        let words = Vec::from_iter(self.line.split_whitespace().skip(1));
        let (stops, starts) = match words[..] {
            ["daemon-reload"] => return Ok(()),
            ["start", ..] | ["enable", "--now", ..] => (false, true),
            ["stop", ..] | ["disable", "--now", ..] => (true, false),
            ["restart", ..] => (true, true),
            _ => bail!("the lab does not support this command"),
        };
        ensure!(words.contains(&"overlay-agent"), "the agent is not named");
        let agent = cluster.agent_mut(self.host()?)?;
        if stops && agent.is_running() {
            agent.stop()?;
        }
        if starts && !agent.is_running() {
            agent.start()?;
        }
        Ok(())
    }
}

fn contains_pattern(line: &str, pattern: &str) -> bool {
    let mut parts = pattern.split(OMISSION);
    let rest = parts.try_fold(line, |rest, part| rest.split_once(part).map(|it| it.1));
    rest.is_some()
}

/// Splits a command line at the spaces outside quotes, and removes the quotes.
fn split_words(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    for character in line.chars() {
        match (quote, character) {
            (None, ' ') => words.extend(word.take()),
            (None, '\'' | '"') => quote = Some(character),
            (Some(open), _) if open == character => quote = None,
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    words
}

fn execute_line(
    cluster: &Cluster,
    hosts: Option<&DockerHosts>,
    node: u32,
    line: &str,
    input: Option<&str>,
) -> Result<String> {
    let words = split_words(line);
    let words = Vec::from_iter(words.iter().map(String::as_str));
    let (program, arguments) = words.split_first().context("an empty command")?;
    match *program {
        "overlay" => run_overlay(cluster, node, arguments, input),
        "docker" => hosts.context("no Docker hosts")?.docker(node, arguments),
        tool if NETWORK_TOOLS.contains(&tool) => {
            let mut command = cluster.lab.node(node)?.netns.command(tool);
            command::capture(command.args(arguments), COMMAND_TIMEOUT)
        }
        other => bail!("`{other}` needs a host with its own files: use `Page::follow_with`"),
    }
}

/// Runs `overlay` in the lab's directory, and confirms if the command asks.
fn run_overlay(
    cluster: &Cluster,
    node: u32,
    arguments: &[&str],
    input: Option<&str>,
) -> Result<String> {
    let mut overlay = cluster.command(node, arguments)?;
    overlay.current_dir(cluster.lab.directory());
    // The nodes of a lab can share a host name.
    if matches!(arguments, ["init" | "join", ..]) && !arguments.contains(&"--name") {
        overlay.arg("--name").arg(node_name(node));
    }
    let mut output = command::run_with_input(&mut overlay, input, COMMAND_TIMEOUT)?;
    if output.stderr.contains("Pass --yes to confirm") {
        output = command::run_with_input(overlay.arg("--yes"), input, COMMAND_TIMEOUT)?;
    }
    let text = output.stdout + output.stderr.as_str();
    ensure!(output.status.success(), "{}: {text}", output.status);
    Ok(text)
}
