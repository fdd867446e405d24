//! Runs a real `overlay-agent` process in the network namespace of a lab node.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::Read as _,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::{
    http,
    lab::{Lab, Node, SparePrograms, overlay_binary, small_map_sizes},
    log_tail::last_lines,
    process_memory,
};

/// Time limit for an agent to start, to respond to a request, or to exit.
const AGENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The agent of a lab node, which may be running or stopped.
#[derive(Debug)]
pub struct Agent {
    pub node: u32,
    /// Path of the `overlay` binary of the release to run. `overlay-agent` is in the same
    /// directory.
    release: PathBuf,
    /// Path of this build's `overlay` binary, or of a stripped copy.
    own_build: PathBuf,
    netns: PathBuf,
    /// PID of a process whose mount and UTS namespaces the agent runs in.
    host_pid: Option<u32>,
    /// Whether the agent was installed from a package in the root directory of `host_pid`.
    installed: bool,
    directory: PathBuf,
    pins: PathBuf,
    spare_programs: Arc<SparePrograms>,
    environment: Vec<(String, OsString)>,
    process: Option<Process>,
    /// When the last scrape of the agent's metrics ended.
    pub(super) last_scrape: Mutex<Option<Instant>>,
}

/// Configuration for agents without their own container host, which must not use the test machine's
/// Docker daemon.
const DOCKER_DISABLED_CONFIG: &str = "[docker]\nenabled = false\n";

/// The log level for tests, which shows every change to the kernel.
const DEBUG_LOG_CONFIG: &str = "level = \"overlay_agent=debug,warn\"\n";

/// A running agent process, which is killed when dropped.
#[derive(Debug)]
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _gone = crate::lab::kill::kill(&mut self.0);
        // libfaketime shares these files with child processes, and leaves them behind when the
        // process is killed.
        for name in ["faketime_shm_", "sem.faketime_sem_"] {
            let _none = fs::remove_file(format!("/dev/shm/{name}{}", self.0.id()));
        }
    }
}

/// A JSON object of numbers differs from a TOML inline table only in the separator.
fn inline_table(numbers: &serde_json::Value) -> String {
    numbers.to_string().replace(':', "=")
}

impl Agent {
    pub(super) fn new(lab: &Lab, node: &Node) -> Result<Self> {
        let directory = lab.directory().join(format!("agent{}", node.index));
        fs::create_dir(&directory).with_context(|| format!("create {}", directory.display()))?;
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o700))?;
        let agent = Self {
            node: node.index,
            release: overlay_binary()?,
            own_build: overlay_binary()?,
            netns: node.netns.path(),
            host_pid: None,
            installed: false,
            directory,
            pins: node.pins().to_owned(),
            spare_programs: node.spare_programs.clone(),
            environment: Vec::new(),
            process: None,
            last_scrape: Mutex::default(),
        };
        fs::write(agent.config_path(), agent.default_config()).context("write a configuration")?;
        if let Some(sizes) = lab.spec.settings.get("map_sizes") {
            agent.configure_data_plane("map_sizes", &inline_table(sizes))?;
        }
        Ok(agent)
    }

    fn default_config(&self) -> String {
        format!(
            "name = \"{}\"\n\
             [directories]\nstate = \"{}\"\nrun = \"{}\"\npins = \"{}\"\n\
             [api]\nsocket = \"{}\"\n\
             [log]\nformat = \"text\"\n{DEBUG_LOG_CONFIG}\
             [data_plane]\nxdp = \"off\"\nevent_sample = 1\n",
            super::node_name(self.node),
            self.state_dir().display(),
            self.directory.join("run").display(),
            self.pins.display(),
            self.socket().display(),
        )
    }

    /// Disables the Docker integration unless the agent has its own container host, so that it
    /// cannot use the test machine's Docker daemon.
    fn isolate_from_host_docker(&self) -> Result<()> {
        if self.installed {
            return Ok(());
        }
        let before = fs::read_to_string(self.config_path()).context("read a configuration")?;
        let mut text = before.replace(DOCKER_DISABLED_CONFIG, "");
        if self.host_pid.is_none() && !text.contains("[docker]") {
            text += DOCKER_DISABLED_CONFIG;
        }
        if text != before {
            fs::write(self.config_path(), text).context("write a configuration")?;
        }
        Ok(())
    }

    /// Makes the agent log as it does in production, from its next start.
    pub fn use_default_log_level(&self) -> Result<()> {
        let text = fs::read_to_string(self.config_path()).context("read a configuration")?;
        let text = text.replace(DEBUG_LOG_CONFIG, "");
        fs::write(self.config_path(), text).context("write a configuration")
    }

    /// Sets `name` in the `[data_plane]` table to `value`, which is in TOML syntax. A running agent
    /// reloads its configuration.
    pub fn configure_data_plane(&self, name: &str, value: &str) -> Result<()> {
        let before = fs::read_to_string(self.config_path()).context("read a configuration")?;
        let assignment = format!("{name} = ");
        let mut text = String::new();
        for line in before.lines().filter(|line| !line.starts_with(&assignment)) {
            text += &format!("{line}\n");
            if line == "[data_plane]" {
                text += &format!("{assignment}{value}\n");
            }
        }
        fs::write(self.config_path(), text).context("write a configuration")?;
        if self.is_running() {
            self.reload()?;
        }
        Ok(())
    }

    pub fn config_path(&self) -> PathBuf {
        self.directory.join("overlay-agent.toml")
    }

    /// Returns the directory for state that survives a reboot.
    pub fn state_dir(&self) -> PathBuf {
        self.directory.join("state")
    }

    /// Returns the directory for runtime files, which a reboot would clear.
    pub fn run_dir(&self) -> PathBuf {
        self.directory.join("run")
    }

    pub fn socket(&self) -> PathBuf {
        match self.host_pid.filter(|_| self.installed) {
            Some(process) => format!("/proc/{process}/root/run/overlay/agent.sock").into(),
            None => self.directory.join("run/agent.sock"),
        }
    }

    fn log_path(&self) -> PathBuf {
        self.directory.join("log")
    }

    /// Makes future starts of the agent, and its CLI commands, run in the mount and UTS namespaces
    /// of `process`.
    pub fn set_host(&mut self, process: u32) {
        self.host_pid = Some(process);
    }

    /// Uses the agent that a package has installed in the root directory of `process`. That agent
    /// uses the package's files and is started with the command from its systemd unit.
    pub fn set_installed(&mut self, process: u32) {
        self.set_host(process);
        self.set_release("/usr/bin/overlay".into());
        self.installed = true;
    }

    /// Returns a command that runs `program` in the namespaces of the agent's host.
    fn host_command(&self, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        if let Some(host) = self.host_pid {
            command.args([&format!("--target={host}"), "--mount", "--uts"]);
        }
        command.arg(format!("--net={}", self.netns.display()));
        command.arg(program);
        command
    }

    /// Returns an `overlay` command that runs on the agent's host and connects to this agent.
    pub fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = self.host_command(&self.release);
        if !self.installed {
            command
                .env("OVERLAY_SOCKET", self.socket())
                .env("OVERLAY_PIN_DIR", &self.pins)
                .env("OVERLAY_STATE_DIR", self.state_dir())
                .env("OVERLAY_RUN_DIR", self.run_dir());
        }
        command.args(arguments);
        Ok(command)
    }

    fn start_command(&self) -> Result<Command> {
        let Some(process) = self.host_pid.filter(|_| self.installed) else {
            let mut command = self.host_command(&self.agent_binary()?);
            command.args(["run", "--config"]).arg(self.config_path());
            return Ok(command);
        };
        let unit = format!("/proc/{process}/root/usr/lib/systemd/system/overlay-agent.service");
        let text = fs::read_to_string(&unit).with_context(|| format!("read {unit}"))?;
        let start = text
            .lines()
            .find_map(|line| line.strip_prefix("ExecStart="));
        let mut words = start.into_iter().flat_map(str::split_whitespace);
        let program = words.next().context("the unit has no ExecStart")?;
        let mut command = self.host_command(Path::new(program));
        command.args(words);
        Ok(command)
    }

    /// Returns the path of `overlay-agent` in the selected release.
    fn agent_binary(&self) -> Result<PathBuf> {
        let path = self.release.with_file_name("overlay-agent");
        ensure!(
            path.is_file(),
            "there is no {}: run `cargo xtask build`",
            path.display()
        );
        Ok(path)
    }

    /// Selects the release for future starts, given the path of its `overlay` binary.
    pub fn set_release(&mut self, overlay: PathBuf) {
        self.release = overlay;
    }

    /// Like [`Self::set_release`], for a copy of this build.
    pub fn set_copy_of_own_build(&mut self, overlay: PathBuf) {
        self.own_build.clone_from(&overlay);
        self.set_release(overlay);
    }

    /// Returns the path of the `overlay` binary of the selected release.
    pub fn release(&self) -> &Path {
        &self.release
    }

    /// Stops the agent and starts it from the release whose `overlay` binary is given.
    pub fn restart_with_release(&mut self, overlay: PathBuf) -> Result<()> {
        self.stop()?;
        self.set_release(overlay);
        self.start()
    }

    /// Sets an environment variable for future starts of the agent.
    pub fn set_environment(&mut self, name: &str, value: impl Into<OsString>) {
        self.environment.push((name.to_owned(), value.into()));
    }

    /// Makes future starts of the agent run with a wall clock that is `offset_seconds` ahead of the
    /// host's.
    pub fn set_clock_offset(&mut self, offset_seconds: i64) {
        // Timers use the monotonic clock, which is not faked. The dynamic loader expands `$LIB`.
        for (name, value) in [
            ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ("FAKETIME", &format!("{offset_seconds:+}")),
        ] {
            self.set_environment(name, value);
        }
    }

    /// Starts the agent and waits until its API responds.
    pub fn start(&mut self) -> Result<()> {
        ensure!(
            self.process.is_none(),
            "agent {} is already running",
            self.node
        );
        self.isolate_from_host_docker()?;
        let config = fs::read_to_string(self.config_path()).unwrap_or_default();
        let has_small_maps = config.contains(&inline_table(&small_map_sizes()));
        (self.spare_programs).offer(has_small_maps && self.release == self.own_build)?;
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path())
            .context("open a log")?;
        let child = self
            .start_command()?
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("start an agent")?;
        self.process = Some(Process(child));
        let started = Instant::now();
        while !self.is_responding() {
            ensure!(
                started.elapsed() < AGENT_TIMEOUT && self.is_alive()?,
                "agent {} does not respond: {}",
                self.node,
                self.log_tail()
            );
            thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Returns whether the API responds. The socket exists for some time before that.
    fn is_responding(&self) -> bool {
        self.get("/v1/version").is_ok_and(|body| !body.is_empty())
    }

    /// Sends a GET request to the agent's API and returns the body, whatever the HTTP status.
    pub fn get(&self, path: &str) -> Result<String> {
        Ok(self.request(path)?.body)
    }

    fn request(&self, path: &str) -> Result<http::RawHttpResponse> {
        http::request(&self.socket(), "GET", path, None, AGENT_TIMEOUT)
    }

    /// Like [`Self::get`], but fails unless the HTTP status is 200.
    pub fn get_ok(&self, path: &str) -> Result<String> {
        let response = self.request(path)?;
        ensure!(
            response.status == 200,
            "agent {} returned {} for {path}: {}",
            self.node,
            response.status,
            response.body
        );
        Ok(response.body)
    }

    pub const fn is_running(&self) -> bool {
        self.process.is_some()
    }

    fn is_alive(&mut self) -> Result<bool> {
        match &mut self.process {
            Some(process) => Ok(process.0.try_wait()?.is_none()),
            None => Ok(false),
        }
    }

    pub fn pid(&self) -> Result<u32> {
        let process = self.process.as_ref().context("the agent is not running")?;
        Ok(process.0.id())
    }

    /// Returns the agent's anonymous resident memory in bytes. File-backed pages are excluded,
    /// because their number depends on the build.
    pub fn anon_rss_bytes(&self) -> Result<u64> {
        Ok(process_memory::kib(self.pid()?, "RssAnon")? * 1024)
    }

    /// Kills the agent with SIGKILL.
    pub fn kill(&mut self) -> Result<()> {
        ensure!(
            self.process.take().is_some(),
            "agent {} is not running",
            self.node
        );
        Ok(())
    }

    /// Stops the agent with SIGTERM, and fails unless it exits successfully.
    pub fn stop(&mut self) -> Result<()> {
        let Some(mut process) = self.process.take() else {
            bail!("agent {} is not running", self.node);
        };
        kill_process(Pid::from_child(&process.0), Signal::TERM)?;
        let started = Instant::now();
        loop {
            if let Some(status) = process.0.try_wait()? {
                ensure!(
                    status.success(),
                    "agent {} exited with {status}: {}",
                    self.node,
                    self.log_tail()
                );
                return Ok(());
            }
            ensure!(
                started.elapsed() < AGENT_TIMEOUT,
                "agent {} did not exit: {}",
                self.node,
                self.log_tail()
            );
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Pauses or resumes the agent with SIGSTOP or SIGCONT, to simulate a host that does not
    /// schedule it.
    pub fn set_paused(&self, paused: bool) -> Result<()> {
        self.signal(if paused { Signal::STOP } else { Signal::CONT })
    }

    /// Sends SIGHUP, which makes the agent reload its configuration.
    pub fn reload(&self) -> Result<()> {
        self.signal(Signal::HUP)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let process = self.process.as_ref().context("the agent is not running")?;
        kill_process(Pid::from_child(&process.0), signal).context("signal an agent")
    }

    /// Returns the agent's complete log, across all restarts.
    pub fn log_text(&self) -> String {
        let mut text = String::new();
        if let Ok(mut log) = File::open(self.log_path()) {
            let _partly = log.read_to_string(&mut text);
        }
        text
    }

    /// Returns the last lines of the agent's log, for failure messages.
    pub fn log_tail(&self) -> String {
        let tail = last_lines(&self.log_text());
        format!("log of agent {}:\n{tail}\n", self.node)
    }
}
