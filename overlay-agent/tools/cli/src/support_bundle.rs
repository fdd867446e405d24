//! `overlay support-bundle`: writes the diagnostics of all nodes into one archive.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal as _, Write},
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use anyhow::{Context as _, anyhow};
use flate2::{Compression, write::GzEncoder};
use futures_util::{StreamExt as _, stream};
use overlay_api::{
    Time,
    client::{ApiClient, ClientError},
    diagnostics::Diagnostics,
    endpoint::EndpointQuery,
    history::HistoryQuery,
    node::{Node, NodeStatus},
    overview::OverviewQuery,
    policy::PolicyQuery,
};
use overlay_cluster::identity::Role;
use overlay_diagnostics::redaction::Redactor;
use overlay_primitives::text::visible::escape_line;
use overlay_subprocess::Limits;
use serde::Serialize;
use tokio::sync::oneshot;

use super::{CliError, Context, Outcome, human, secret_file::PendingFile, stop::ExitSignals};

const CONCURRENT_NODES: usize = 16;
/// Longer than the agent waits for another node.
const AGENT_TIMEOUT: Duration = Duration::from_secs(25);
const JOURNAL_LIMITS: Limits = Limits {
    timeout: Duration::from_secs(10),
    stdout_bytes: 8 << 20,
};
/// Maximum number of missing files that are listed on the terminal.
const MAX_PRINTED_ERRORS: usize = 10;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// File to create, or `-` for standard output [default: overlay-support-TIME.tar.gz]
    #[arg(short, long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Include only these nodes [default: all nodes]
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    node: Vec<String>,
}

pub async fn run(context: &mut Context, arguments: &Arguments) -> Result<Outcome, CliError> {
    let mut signals = ExitSignals::watch()?;
    let name = format!("overlay-support-{}", overlay_environment::clock::now()).replace(':', "");
    let path = arguments
        .out
        .clone()
        .unwrap_or_else(|| format!("{name}.tar.gz").into());
    let mut file = match path == Path::new("-") {
        true if io::stdout().is_terminal() => {
            return Err(CliError::Input(anyhow!(
                "the archive cannot be written to a terminal: redirect standard output, or name a file"
            )));
        }
        true => None,
        false => Some(PendingFile::create(&path)?),
    };
    let output: &mut dyn Write = match &mut file {
        Some(file) => file,
        None => &mut context.terminal.out,
    };
    let client = context.client.within(AGENT_TIMEOUT);
    let (nodes, errors) = tokio::select! {
        written = write_bundle(Archive::new(output, name), &client, &arguments.node) => written?,
        () = signals.next() => return Err(anyhow!("interrupted; no archive was written").into()),
    };
    file.map(|it| it.finish(&[])).transpose()?;
    for error in errors.iter().take(MAX_PRINTED_ERRORS) {
        context
            .terminal
            .eprint_line(format!("overlay: {}", escape_line(error)))?;
    }
    let gaps = match errors.len() {
        0 => String::new(),
        count => format!(
            " It is incomplete: errors.txt lists {}.",
            human::pluralize(count, "gap", "gaps")
        ),
    };
    let nodes = human::pluralize(nodes, "node", "nodes");
    context
        .terminal
        .eprint_line(format!("Wrote {} with {nodes}.{gaps}", path.display()))?;
    Ok(Outcome::success_if(errors.is_empty()))
}

/// Returns the number of nodes in the archive, and a description of everything that is missing.
async fn write_bundle(
    mut archive: Archive<'_>,
    client: &ApiClient,
    only: &[String],
) -> Result<(usize, Vec<String>), CliError> {
    // A detached thread lets Ctrl-C end the command at once. The runtime would wait for
    // `spawn_blocking`.
    let (sender, journal) = oneshot::channel();
    thread::spawn(move || sender.send(read_journal()));
    // `None` stands for this host if its agent has no running node.
    let selected = match client.nodes().await {
        Ok(all) => {
            let names = select_nodes(client, &all, only, &mut archive.errors).await?;
            archive.add_json("cluster/nodes.json", Ok(all))?;
            add_cluster_files(&mut archive, client).await?;
            names.into_iter().map(Some).collect()
        }
        Err(error) => {
            archive
                .errors
                .push(format!("the cluster's files are missing: {error}"));
            vec![None]
        }
    };
    let fetch = async |name: Option<String>| match name {
        Some(name) => (name.clone(), client.node_diagnostics(&name).await),
        None => ("local".to_owned(), client.diagnostics().await),
    };
    let mut responses = stream::iter(selected)
        .map(fetch)
        .buffer_unordered(CONCURRENT_NODES);
    let mut nodes = 0;
    while let Some((node, response)) = responses.next().await {
        match response {
            Ok(diagnostics) => {
                archive.add_node(&node, diagnostics)?;
                nodes += 1;
            }
            Err(error) => archive.errors.push(format!("{node} is missing: {error}")),
        }
    }
    if let Ok(Some(journal)) = journal.await {
        archive.add("local-journal.log", &journal)?;
    }
    Ok((nodes, archive.finish()?))
}

async fn select_nodes(
    client: &ApiClient,
    all: &[Node],
    only: &[String],
    errors: &mut Vec<String>,
) -> Result<BTreeSet<String>, ClientError> {
    let mut names = BTreeSet::new();
    for name in only {
        names.insert(client.node(name).await?.name.to_string());
    }
    if only.is_empty() {
        let is_manager = all.iter().any(|it| it.is_self && it.role == Role::Manager);
        let members = all
            .iter()
            .filter(|it| it.status != NodeStatus::Left && (is_manager || it.is_self));
        names.extend(members.map(|it| it.name.to_string()));
        if !is_manager {
            errors.push("the other nodes are missing, because this node is a worker: run the command on a manager".into());
        }
    }
    Ok(names)
}

async fn add_cluster_files(archive: &mut Archive<'_>, client: &ApiClient) -> anyhow::Result<()> {
    // The files with labels come first, so that the redactor finds their values in later messages.
    archive.add_json("cluster/networks.json", client.networks().await)?;
    let all = EndpointQuery {
        network: None,
        all: true,
    };
    archive.add_json("cluster/endpoints.json", client.endpoints(&all).await)?;
    archive.add_json(
        "cluster/policies.json",
        client.policies(&PolicyQuery::default()).await,
    )?;
    archive.add_json("cluster/services.json", client.services().await)?;
    archive.add_json(
        "cluster/overview.json",
        client.overview(&OverviewQuery::default()).await,
    )?;
    archive.add_json(
        "cluster/history.json",
        client.history(&HistoryQuery::default()).await,
    )?;
    archive.add_json("cluster/policy-modes.json", client.policy_modes().await)?;
    archive.add_json("cluster/store.json", client.store().await)
}

/// Returns the log of this host's agent from the systemd journal, which includes earlier runs.
fn read_journal() -> Option<String> {
    let mut command = Command::new("journalctl");
    command.args([
        "--unit=overlay-agent",
        "--lines=5000",
        "--output=short-iso",
        "--quiet",
        "--no-pager",
    ]);
    let output = overlay_subprocess::run(&mut command, &[], JOURNAL_LIMITS).ok()?;
    (!output.stdout.is_empty()).then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// A compressed archive whose files are all in one directory.
struct Archive<'a> {
    tar: tar::Builder<GzEncoder<&'a mut dyn Write>>,
    directory: String,
    errors: Vec<String>,
    redactor: Redactor,
}

impl<'a> Archive<'a> {
    fn new(output: &'a mut dyn Write, directory: String) -> Self {
        Self {
            tar: tar::Builder::new(GzEncoder::new(output, Compression::default())),
            directory,
            errors: Vec::new(),
            redactor: Redactor::numbered(),
        }
    }

    /// Redacts and adds a file. A node's own redaction is not enough, because it may run an older
    /// release.
    fn add(&mut self, path: &str, text: &str) -> anyhow::Result<()> {
        let Some(text) = self.redactor.file(path, text) else {
            self.errors.push(format!(
                "{path} is missing, because it has an unknown format and cannot be redacted"
            ));
            return Ok(());
        };
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(
            Time::from_secs(0)
                .age(overlay_environment::clock::now())
                .as_secs(),
        );
        let path = format!("{}/{path}", self.directory);
        (self.tar.append_data(&mut header, path, text.as_bytes()))
            .context("cannot write the archive")
    }

    fn add_json(
        &mut self,
        path: &str,
        response: Result<impl Serialize, ClientError>,
    ) -> anyhow::Result<()> {
        match response {
            Ok(content) => self.add(path, &serde_json::to_string(&content)?),
            Err(error) => {
                self.errors.push(format!("{path} is missing: {error}"));
                Ok(())
            }
        }
    }

    /// Adds a node's files. Their names come from that node, and must not lead out of its directory.
    fn add_node(
        &mut self,
        node: &str,
        Diagnostics { files, errors }: Diagnostics,
    ) -> anyhow::Result<()> {
        self.errors
            .extend(errors.iter().map(|it| format!("on {node}, {it}")));
        // The log comes last, because it may repeat the private values of the other files.
        let mut files = Vec::from_iter(files);
        files.sort_by_key(|(name, _)| name.ends_with(".log"));
        for (name, text) in files {
            let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
            match name.starts_with(|it: char| it.is_ascii_alphanumeric())
                && name.chars().all(is_plain)
            {
                true => self.add(&format!("nodes/{node}/{name}"), &text)?,
                false => self
                    .errors
                    .push(format!("{node} sent a file with an invalid name")),
            }
        }
        Ok(())
    }

    fn finish(mut self) -> anyhow::Result<Vec<String>> {
        if !self.errors.is_empty() {
            let lines = self.errors.iter().map(|it| escape_line(it) + "\n");
            self.add("errors.txt", &String::from_iter(lines))?;
        }
        let flushed = self.tar.into_inner().and_then(|it| it.finish()?.flush());
        flushed.context("cannot write the archive")?;
        Ok(self.errors)
    }
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn file_names_from_a_node_cannot_leave_its_directory() {
        let mut bytes = Vec::new();
        let mut archive = Archive::new(&mut bytes, "b".into());
        let files = ["status.json", "../n1/status.json", "/etc/passwd", "..", ""];
        let files = files.map(|it| (it.to_owned(), "{}".to_owned())).into();
        archive
            .add_node(
                "n2",
                Diagnostics {
                    files,
                    errors: Vec::new(),
                },
            )
            .unwrap();
        assert_eq!(archive.finish().unwrap().len(), 4);
        let mut read = tar::Archive::new(GzDecoder::new(&bytes[..]));
        let paths = read
            .entries()
            .unwrap()
            .map(|it| it.unwrap().path().unwrap().display().to_string());
        assert_eq!(
            Vec::from_iter(paths),
            ["b/nodes/n2/status.json", "b/errors.txt"]
        );
    }
}
