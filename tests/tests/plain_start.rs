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

/// The external commands that can configure a data plane.
const PROGRAMS: [&str; 6] = [
    "nft",
    "modprobe",
    "iptables-legacy",
    "iptables-legacy-save",
    "ip6tables-legacy",
    "ip6tables-legacy-save",
];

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
fn agent_start_runs_at_most_modprobe_and_endpoint_attach_runs_no_command() -> Result<()> {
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
    let is_modprobe = |run: &String| run.starts_with("modprobe");
    ensure!(runs.len() <= 1 && runs.iter().all(is_modprobe), "{runs:#?}");

    for container in others {
        cluster.attach(container, "green", &[])?;
    }
    let runs = recorder.take_runs()?;
    ensure!(runs.is_empty(), "{runs:#?}");

    let agent = cluster.agent_mut(1)?;
    agent.stop()?;
    agent.start()?;
    cluster.overlay(1, &["endpoint", "detach", "green", first])?;
    let runs = recorder.take_runs()?;
    ensure!(runs.iter().all(is_modprobe), "after a restart: {runs:#?}");
    Ok(())
}
