//! Limits the number of external commands that the agent runs when it starts and when it attaches
//! endpoints. Each command takes longer than most of the agent's own work.

use std::{
    env, fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::Cluster,
    lab::{NodeSpec, Spec},
};

/// All external commands that the agent may run to configure the data plane.
const PROGRAMS: [&str; 4] = ["nft", "modprobe", "iptables-legacy", "ip6tables-legacy"];
const NFT_LIST_ALL: &str = "nft -j list tables; list chains";
const NFT_LIST_OVERLAY: &str = "nft -j list table inet overlay";
const NFT_APPLY: &str = "nft -j -f -";

/// A directory of wrapper scripts that record each invocation of [`PROGRAMS`].
struct Recorder {
    directory: PathBuf,
}

impl Recorder {
    fn new(parent: &Path) -> Result<Self> {
        let directory = parent.join("recorded");
        fs::create_dir(&directory)?;
        for program in PROGRAMS {
            let Some(real) = find_program(program) else {
                continue;
            };
            let (runs, real) = (directory.join("runs"), real.display());
            let script = format!(
                "#!/bin/sh\necho \"{program} $*\" >>{}\nexec {real} \"$@\"\n",
                runs.display()
            );
            let path = directory.join(program);
            fs::write(&path, script)?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        }
        Ok(Self { directory })
    }

    /// Returns a `PATH` value in which the wrapper scripts come first.
    fn path(&self) -> String {
        format!("{}:{}", self.directory.display(), search_path())
    }

    /// Returns and clears the recorded command lines.
    fn take_runs(&self) -> Result<Vec<String>> {
        let runs = self.directory.join("runs");
        let text = fs::read_to_string(&runs).unwrap_or_default();
        fs::write(&runs, "")?;
        Ok(text.lines().map(str::to_owned).collect())
    }
}

/// Returns whether `runs` equals `expected`. One extra listing of the overlay's table is tolerated,
/// because the agent samples its firewall counters one second after it starts.
fn runs_match(runs: &[&String], expected: &[&str]) -> bool {
    let without = |sample| {
        let (before, after) = (&runs[..sample], &runs[sample + 1..]);
        runs[sample] == NFT_LIST_OVERLAY && [before, after].concat() == expected
    };
    runs == expected || (0..runs.len()).any(without)
}

fn search_path() -> String {
    let path = env::var("PATH").unwrap_or_default();
    format!("{path}:/usr/sbin:/sbin")
}

fn find_program(program: &str) -> Option<PathBuf> {
    let search_path = search_path();
    let mut paths = search_path
        .split(':')
        .map(|folder| Path::new(folder).join(program));
    paths.find(|path| path.is_file())
}

#[test]
fn agent_start_runs_nft_four_times_and_endpoint_attach_runs_no_command() -> Result<()> {
    let containers = ["a", "b", "c"];
    let node = containers
        .iter()
        .fold(NodeSpec::new(), |node, name| node.container(name, &[]));
    let mut cluster = Cluster::new(Spec::new().node(node))?;
    let recorder = Recorder::new(cluster.lab.directory())?;
    let agent = cluster.agent_mut(1)?;
    agent.set_environment("PATH", recorder.path());
    agent.start()?;
    cluster.init(1, &[])?;
    cluster.create_network("green", &["--subnet", "10.7.0.0/24"])?;
    let [first, others @ ..] = containers;
    cluster.attach(first, "green", &[])?;
    let runs = recorder.take_runs()?;
    let (modprobe, nft): (Vec<_>, Vec<_>) =
        runs.iter().partition(|run| run.starts_with("modprobe"));
    ensure!(
        runs_match(
            &nft,
            &[NFT_LIST_ALL, NFT_APPLY, NFT_LIST_ALL, NFT_LIST_OVERLAY]
        ),
        "{runs:#?}"
    );
    ensure!(modprobe.len() <= 1, "{runs:#?}");

    for container in others {
        cluster.attach(container, "green", &[])?;
    }
    let runs = recorder.take_runs()?;
    ensure!(runs_match(&Vec::from_iter(&runs), &[]), "{runs:#?}");

    let agent = cluster.agent_mut(1)?;
    agent.stop()?;
    agent.start()?;
    cluster.overlay(1, &["endpoint", "detach", "green", first])?;
    let runs = recorder.take_runs()?;
    let nft = runs.iter().filter(|run| !run.starts_with("modprobe"));
    let nft: Vec<_> = nft.collect();
    ensure!(
        runs_match(&nft, &[NFT_LIST_ALL, NFT_LIST_OVERLAY]),
        "after a restart: {runs:#?}"
    );
    Ok(())
}
