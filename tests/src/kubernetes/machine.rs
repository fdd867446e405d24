//! A simulated host for Kubernetes. Its root directory is an overlay of Debian's packages with a
//! writable layer in memory.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result};
use rustix::mount::{MountPropagationFlags, mount_bind, mount_bind_recursive, mount_change};

use super::{KubernetesRelease, dir_from_env};
use crate::{
    container_hosts::host::{self, Host, Process},
    lab::{Netns, command},
    log_tail::last_lines,
    new_root::NewRoot,
};

const SHELL_TIMEOUT: Duration = Duration::from_secs(300);

/// The sysctls that kubelet would set for the whole test machine unless they already have these
/// values. Each host gets fake files with these values.
const SYSCTLS: [(&str, &str); 6] = [
    ("vm/overcommit_memory", "1"),
    ("vm/panic_on_oom", "0"),
    ("kernel/panic", "10"),
    ("kernel/panic_on_oops", "1"),
    ("kernel/keys/root_maxkeys", "1000000"),
    ("kernel/keys/root_maxbytes", "25000000"),
];

/// A simulated host that runs Kubernetes components. Dropping it kills all of its processes.
#[derive(Debug)]
pub struct KubernetesHost {
    /// The running daemons with their command lines. They are reaped before `host` kills the
    /// remaining processes.
    daemons: Vec<(String, Process)>,
    host: Host,
}

impl KubernetesHost {
    /// Creates the host. `directory` is an empty directory on the test machine that serves as a
    /// mount point.
    pub fn boot(
        netns: &Netns,
        name: &str,
        release: KubernetesRelease,
        directory: &Path,
    ) -> Result<Self> {
        let packages = dir_from_env("ROOT")?;
        let mut shared = vec![
            (release.binaries_dir()?, "opt/kubernetes"),
            (dir_from_env("DIST")?, "opt/dist"),
            (dir_from_env("HELM")?, "opt/helm"),
        ];
        shared.extend(dir_from_env("SUITE").map(|suite| (suite, "opt/suite")));
        shared.extend(dir_from_env("PREVIOUS").map(|previous| (previous, "opt/previous")));
        shared.extend(dir_from_env("KUBEADM").map(|kubeadm| (kubeadm, "opt/kubeadm")));
        fs::create_dir_all(directory)?;
        let host = Host::new(netns.name(), name, netns)?;
        host.enter(|| mount(&packages, &shared, directory))?;
        let daemons = Vec::new();
        let machine = Self { daemons, host };
        machine.write(
            "/etc/machine-id",
            &format!("{:032x}\n", rand::random::<u128>()),
        )?;
        machine.write("/etc/resolv.conf", "")?;
        fs::create_dir_all(machine.path("/var/log"))?;
        Ok(machine)
    }

    /// Translates a path on the simulated host into a path that the test process can open.
    pub fn path(&self, path: &str) -> PathBuf {
        self.host.path(path)
    }

    pub fn write(&self, path: &str, text: &str) -> Result<()> {
        let path = self.path(path);
        fs::create_dir_all(path.parent().context("a file without a directory")?)?;
        fs::write(&path, text).with_context(|| format!("write {}", path.display()))
    }

    /// Returns a command that runs a shell command line on the host.
    pub fn command(&self, line: &str) -> Result<Command> {
        let mut shell = self.host.command(None, "/bin/sh");
        shell
            .args(["-ec", line])
            .env_clear()
            .env("PATH", "/usr/sbin:/usr/bin:/opt/kubernetes:/opt/suite")
            .env("HOME", "/root")
            .env("KUBECONFIG", "/etc/kubernetes/admin");
        host::tune_go_runtime(&mut shell);
        self.host.add_to_cgroups(&mut shell)?;
        Ok(shell)
    }

    /// Runs a shell command line on the host and returns its trimmed output. Fails unless the
    /// command succeeds.
    pub fn shell(&self, line: &str) -> Result<String> {
        let stdout = command::capture(&mut self.command(line)?, SHELL_TIMEOUT)?;
        Ok(stdout.trim().to_owned())
    }

    /// Returns the PID of the first process in the container with this containerd ID.
    pub fn container_pid(&self, id: &str) -> Result<u64> {
        let file = format!("/run/containerd/io.containerd.runtime.v2.task/k8s.io/{id}/init.pid");
        let pid = fs::read_to_string(self.path(&file))
            .with_context(|| format!("container {id} is not running"))?;
        Ok(pid.trim().parse()?)
    }

    /// Like [`Self::shell`], but runs in the container with this containerd ID.
    pub fn shell_in_container(&self, id: &str, line: &str) -> Result<String> {
        let mut shell = host::busybox_in_container(self.container_pid(id)?);
        let stdout = command::capture(shell.args(["sh", "-ec", line]), SHELL_TIMEOUT)?;
        Ok(stdout.trim().to_owned())
    }

    /// Runs `work` on a new thread inside the host's namespaces.
    pub(super) fn enter<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        self.host.enter(work)
    }

    /// Starts a daemon in the background. The first word of `line` becomes its name.
    pub fn start(&mut self, line: &str) -> Result<()> {
        let name = line.split(' ').next().unwrap_or_default();
        let log = File::create(self.path(&format!("/var/log/{name}.log")))?;
        let mut command = self.command(&format!("exec {line}"))?;
        // The agent and the CNI plugin would inherit the setting, which distorts measurements.
        if name != "containerd" {
            host::relax_timers(&mut command);
        }
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let child = command.spawn().with_context(|| format!("start {name}"))?;
        self.daemons.push((line.to_owned(), Process(child)));
        Ok(())
    }

    pub fn is_running(&self, name: &str) -> bool {
        self.daemons.iter().any(|(line, _)| line.starts_with(name))
    }

    /// Kills the daemon called `name`, and returns the command line that started it.
    pub fn kill(&mut self, name: &str) -> Result<String> {
        let at = self
            .daemons
            .iter()
            .position(|(line, _)| line.starts_with(name));
        Ok(self.daemons.remove(at.context("no such program")?).0)
    }

    /// Returns the last log lines of the host's daemons and of the overlay's agents.
    pub fn logs(&self) -> String {
        let found = self.shell("find /var/log -name '*.log' -type f ! -path '*/default_*'");
        let tail = |path| {
            let text = fs::read_to_string(self.path(path)).unwrap_or_default();
            format!("--- {path}\n{}\n", last_lines(&text))
        };
        found.unwrap_or_default().lines().map(tail).collect()
    }
}

fn mount(packages: &Path, shared: &[(PathBuf, &str)], directory: &Path) -> Result<()> {
    let create_dir = |path: PathBuf| fs::create_dir_all(&path).map(|()| path);
    let root = NewRoot::writable(packages, directory)?;
    root.inherit(&["dev", "proc", "sys"])?;
    host::mount_fs("bpf", root.path("sys/fs/bpf"), "mode=700")?;
    // containerd cannot store its snapshots on overlayfs.
    for name in ["run", "tmp", "var/lib/containerd", "var/lib/kubelet"] {
        host::mount_fs("tmpfs", create_dir(root.path(name))?, "mode=755")?;
    }
    let modules = Some(PathBuf::from("/lib/modules")).filter(|it| it.exists());
    let modules = modules.map(|modules| (modules, "usr/lib/modules"));
    create_dir(root.path("usr/lib/modules"))?;
    for (from, at) in shared.iter().chain(&modules) {
        mount_bind_recursive(from, create_dir(root.path(at))?)?;
    }
    for (name, value) in SYSCTLS {
        let (file, at) = (
            directory.join(name.replace('/', ".")),
            root.path("proc/sys").join(name),
        );
        fs::write(&file, value)?;
        if at.exists() {
            mount_bind(&file, &at)?;
        }
    }
    root.switch()?;
    mount_change(
        "/",
        MountPropagationFlags::SHARED | MountPropagationFlags::REC,
    )?;
    Ok(())
}
