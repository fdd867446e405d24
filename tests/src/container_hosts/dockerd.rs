//! Runs the Docker daemon and containerd of one simulated host, and gives access to the Docker CLI
//! and API.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::{
    host::{Host, Process, tune_go_runtime},
    rootfs,
};
use crate::{
    http::{self, RawHttpResponse},
    lab::command::{self, Output},
    log_tail::last_lines,
};

/// Time limit for the Docker daemon to start, stop or respond. It is long because the daemon waits
/// for unresponsive drivers.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(180);

const DOCKER_SOCKET: &str = "/run/docker.sock";
const CONTAINERD_SOCKET: &str = "/run/containerd/containerd.sock";

/// The name of the test image, and the path of its archive in the daemon's root directory.
const IMAGE: [&str; 2] = ["box", "/box.tar"];

/// A Docker daemon and its containerd on a running host.
#[derive(Debug)]
pub struct Dockerd {
    mount_ns: File,
    log: PathBuf,
    containerd: Option<Process>,
    dockerd: Option<Process>,
}

impl Dockerd {
    /// Prepares a daemon without starting it. `packages` becomes its root directory, and `disk`
    /// holds the data that survives a reboot.
    pub fn new(host: &Host, packages: &Path, disk: &Path) -> Result<Self> {
        Ok(Self {
            mount_ns: rootfs::mount(host, packages, disk)?,
            log: disk.join("log"),
            containerd: None,
            dockerd: None,
        })
    }

    /// Starts `dockerd` with `options`, and waits until its API responds.
    pub fn start(&mut self, host: &Host, options: &[&str]) -> Result<()> {
        ensure!(self.dockerd.is_none(), "dockerd is already running");
        // Run containerd separately. If `dockerd` managed it, a crash of `dockerd` would also stop
        // containerd.
        if self.containerd.is_none() {
            let arguments = [
                "--root=/var/lib/docker/containerd",
                "--state=/run/containerd",
                "--address",
                CONTAINERD_SOCKET,
            ];
            let mut containerd = self.spawn(host, "containerd", &arguments)?;
            self.wait_until_ready(&mut containerd, || host.path(CONTAINERD_SOCKET).exists())?;
            self.containerd = Some(containerd);
        }
        let arguments = ["--userland-proxy=false", "--containerd", CONTAINERD_SOCKET];
        let arguments = [&arguments, options].concat();
        let mut dockerd = self.spawn(host, "dockerd", &arguments)?;
        self.wait_until_ready(&mut dockerd, || {
            let response = self.request(host, "GET", "/_ping", None);
            response.is_ok_and(|response| response.status == 200)
        })?;
        self.dockerd = Some(dockerd);
        self.load_image(host)
    }

    /// Loads the test image, unless the daemon already has it.
    fn load_image(&self, host: &Host) -> Result<()> {
        let [name, archive] = IMAGE;
        let known = self.request(host, "GET", &format!("/images/{name}/json"), None)?;
        if known.status == 200 {
            return Ok(());
        }
        let loaded = self.docker(host, &["load", "--input", archive])?;
        ensure!(
            loaded.status.success(),
            "no image {name}: {}",
            loaded.stderr
        );
        Ok(())
    }

    /// Stops the daemon with SIGTERM, as systemd would. This also stops its containers.
    pub fn stop(&mut self) -> Result<()> {
        let mut dockerd = self.dockerd.take().context("dockerd is not running")?;
        kill_process(Pid::from_child(&dockerd.0), Signal::TERM)?;
        let deadline = Instant::now() + DAEMON_TIMEOUT;
        while dockerd.0.try_wait()?.is_none() {
            ensure!(
                Instant::now() < deadline,
                "dockerd did not exit: {}",
                self.log_tail()
            );
            thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Kills only `dockerd`. Its containers keep running.
    pub fn crash(&mut self) -> Result<()> {
        self.dockerd
            .take()
            .map(drop)
            .context("dockerd is not running")
    }

    /// Returns a command that runs `program` from the daemon's root directory, in the host's
    /// namespaces.
    pub fn command(&self, host: &Host, program: &str) -> Command {
        let mut command = host.command(Some(&self.mount_ns), program);
        command
            .env_clear()
            .env("PATH", "/usr/sbin:/usr/bin")
            .env("HOME", "/root")
            // Otherwise Docker tries to pull the image of every Swarm task.
            .env("DOCKER_SERVICE_PREFER_OFFLINE_IMAGE", "1");
        tune_go_runtime(&mut command);
        command
    }

    /// Runs the `docker` CLI and returns its output, whatever its exit status.
    pub fn docker(&self, host: &Host, arguments: &[&str]) -> Result<Output> {
        command::run(self.command(host, "docker").args(arguments), DAEMON_TIMEOUT)
    }

    /// Sends a request to the Docker API.
    pub fn request(
        &self,
        host: &Host,
        method: &str,
        path: &str,
        body: Option<&str>,
    ) -> Result<RawHttpResponse> {
        http::request(
            &host.path(DOCKER_SOCKET),
            method,
            path,
            body,
            DAEMON_TIMEOUT,
        )
    }

    /// Returns the combined log of `dockerd` and containerd.
    pub fn log_text(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub fn log_tail(&self) -> String {
        last_lines(&self.log_text())
    }

    pub(super) fn spawn(&self, host: &Host, program: &str, arguments: &[&str]) -> Result<Process> {
        let log = File::options().create(true).append(true).open(&self.log);
        let log = log.with_context(|| format!("open {}", self.log.display()))?;
        let mut command = self.command(host, program);
        command
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        host.add_to_cgroups(&mut command)?;
        let child = command
            .spawn()
            .with_context(|| format!("start {program}"))?;
        Ok(Process(child))
    }

    /// Waits until `ready` returns true. Fails if `process` exits first or the wait times out.
    pub(super) fn wait_until_ready(
        &self,
        process: &mut Process,
        ready: impl Fn() -> bool,
    ) -> Result<()> {
        let deadline = Instant::now() + DAEMON_TIMEOUT;
        while !ready() {
            if let Some(status) = process.0.try_wait()? {
                bail!("the daemon exited with {status}: {}", self.log_tail());
            }
            ensure!(
                Instant::now() < deadline,
                "the daemon does not respond: {}",
                self.log_tail()
            );
            thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }
}
