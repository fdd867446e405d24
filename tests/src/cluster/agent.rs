//! A real agent in the namespace of a node.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::Read as _,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::{
    http,
    lab::{Lab, Node, overlay_binary},
    log_tail::last_lines,
    process_memory,
};

/// For an agent to answer, and to end.
const AGENT_TIMEOUT: Duration = Duration::from_secs(60);

/// An agent of a node, whether it runs or not.
#[derive(Debug)]
pub struct Agent {
    pub node: u32,
    /// The `overlay` of the release that it runs; `overlay-agent` is beside it.
    release: PathBuf,
    netns: PathBuf,
    /// A process whose mounts and host name it has.
    host_pid: Option<u32>,
    /// Whether it is the one that a package has installed there.
    installed: bool,
    directory: PathBuf,
    pins: PathBuf,
    environment: Vec<(String, OsString)>,
    process: Option<Process>,
}

/// For agents that are not on a host of their own: an engine of this machine is none of theirs.
const DOCKER_DISABLED_CONFIG: &str = "[docker]\nenabled = false\n";

/// A running agent; killed when dropped.
#[derive(Debug)]
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _gone = crate::lab::kill::kill(&mut self.0);
        // Programs under a clock of their own share these with those that they start, and leave them when killed.
        for name in ["faketime_shm_", "sem.faketime_sem_"] {
            let _none = fs::remove_file(format!("/dev/shm/{name}{}", self.0.id()));
        }
    }
}

impl Agent {
    pub(super) fn new(lab: &Lab, node: &Node) -> Result<Self> {
        let directory = lab.directory().join(format!("agent{}", node.index));
        fs::create_dir(&directory).with_context(|| format!("create {}", directory.display()))?;
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o700))?;
        let agent = Self {
            node: node.index,
            release: overlay_binary()?,
            netns: node.netns.path(),
            host_pid: None,
            installed: false,
            directory,
            pins: node.pins().to_owned(),
            environment: Vec::new(),
            process: None,
        };
        fs::write(agent.config_path(), agent.default_config()).context("write a configuration")?;
        Ok(agent)
    }

    fn default_config(&self) -> String {
        format!(
            "name = \"{}\"\n\
             [directories]\nstate = \"{}\"\nrun = \"{}\"\npins = \"{}\"\n\
             [api]\nsocket = \"{}\"\n\
             [log]\nformat = \"text\"\nlevel = \"overlay_agent=debug,warn\"\n\
             [data_plane]\nxdp = \"off\"\nevent_sample = 1\n",
            super::node_name(self.node),
            self.state_dir().display(),
            self.directory.join("run").display(),
            self.pins.display(),
            self.socket().display(),
        )
    }

    /// Keeps it from an engine of this machine, unless it has got a host of its own.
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

    /// Its configuration file.
    pub fn config_path(&self) -> PathBuf {
        self.directory.join("overlay-agent.toml")
    }

    /// What survives a reboot.
    pub fn state_dir(&self) -> PathBuf {
        self.directory.join("state")
    }

    /// What does not.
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

    /// Lets its next starts, and the commands for it, run in the mounts of this process and under its host name.
    pub fn set_host(&mut self, process: u32) {
        self.host_pid = Some(process);
    }

    /// Lets it be the one that a package has installed in the root directory of this process: with the files that it
    /// has there, and started as its unit says.
    pub fn set_installed(&mut self, process: u32) {
        self.set_host(process);
        self.set_release("/usr/bin/overlay".into());
        self.installed = true;
    }

    /// A program on its host.
    fn host_command(&self, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        if let Some(host) = self.host_pid {
            command.args([&format!("--target={host}"), "--mount", "--uts"]);
        }
        command.arg(format!("--net={}", self.netns.display()));
        command.arg(program);
        command
    }

    /// The `overlay` command of its host.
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

    /// What starts the agent.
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
        let program = words.next().context("the unit starts nothing")?;
        let mut command = self.host_command(Path::new(program));
        command.args(words);
        Ok(command)
    }

    /// The agent of its release.
    fn agent_binary(&self) -> Result<PathBuf> {
        let path = self.release.with_file_name("overlay-agent");
        ensure!(
            path.is_file(),
            "there is no {}: run `cargo xtask build`",
            path.display()
        );
        Ok(path)
    }

    /// Lets it run another release, whose `overlay` this is, from its next start on.
    pub fn set_release(&mut self, overlay: PathBuf) {
        self.release = overlay;
    }

    /// The `overlay` of its release.
    pub fn release(&self) -> &Path {
        &self.release
    }

    /// Ends it and starts it as another release.
    pub fn restart_with_release(&mut self, overlay: PathBuf) -> Result<()> {
        self.stop()?;
        self.set_release(overlay);
        self.start()
    }

    /// Sets a variable in the environment of its next starts.
    pub fn set_environment(&mut self, name: &str, value: impl Into<OsString>) {
        self.environment.push((name.to_owned(), value.into()));
    }

    /// Lets its next starts run under a clock that is so many seconds ahead of the host's.
    pub fn set_clock_offset(&mut self, offset_seconds: i64) {
        // Timers go by the monotonic clock, which stays as it is. The loader knows what `$LIB` is.
        for (name, value) in [
            ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ("FAKETIME", &format!("{offset_seconds:+}")),
        ] {
            self.set_environment(name, value);
        }
    }

    /// Starts it; returns when it answers.
    pub fn start(&mut self) -> Result<()> {
        ensure!(self.process.is_none(), "agent {} runs already", self.node);
        self.isolate_from_host_docker()?;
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
                "agent {} does not answer: {}",
                self.node,
                self.log_tail()
            );
            thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Whether it answers: its socket is there some time before.
    fn is_responding(&self) -> bool {
        self.get("/v1/version").is_ok_and(|body| !body.is_empty())
    }

    /// The body of what it answers to a request, whatever its status.
    pub fn get(&self, path: &str) -> Result<String> {
        Ok(self.request(path)?.body)
    }

    fn request(&self, path: &str) -> Result<http::RawHttpResponse> {
        http::request(&self.socket(), "GET", path, None, AGENT_TIMEOUT)
    }

    /// The same; an error unless it succeeds.
    pub fn get_ok(&self, path: &str) -> Result<String> {
        let response = self.request(path)?;
        ensure!(
            response.status == 200,
            "agent {} answers {} to {path}: {}",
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
        let process = self.process.as_ref().context("the agent does not run")?;
        Ok(process.0.id())
    }

    /// Bytes of memory that it holds, without the pages of its program: how many those are is up to the build.
    pub fn anon_rss_bytes(&self) -> Result<u64> {
        Ok(process_memory::kib(self.pid()?, "RssAnon")? * 1024)
    }

    /// Ends it with SIGKILL.
    pub fn kill(&mut self) -> Result<()> {
        ensure!(
            self.process.take().is_some(),
            "agent {} does not run",
            self.node
        );
        Ok(())
    }

    /// Ends it with SIGTERM, which must end it well.
    pub fn stop(&mut self) -> Result<()> {
        let Some(mut process) = self.process.take() else {
            bail!("agent {} does not run", self.node);
        };
        kill_process(Pid::from_child(&process.0), Signal::TERM)?;
        let started = Instant::now();
        loop {
            if let Some(status) = process.0.try_wait()? {
                ensure!(
                    status.success(),
                    "agent {} ended with {status}: {}",
                    self.node,
                    self.log_tail()
                );
                return Ok(());
            }
            ensure!(
                started.elapsed() < AGENT_TIMEOUT,
                "agent {} does not end: {}",
                self.node,
                self.log_tail()
            );
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Freezes it, as a host that does not schedule it would.
    pub fn set_paused(&self, paused: bool) -> Result<()> {
        self.signal(if paused { Signal::STOP } else { Signal::CONT })
    }

    /// Tells it to read its configuration again.
    pub fn reload(&self) -> Result<()> {
        self.signal(Signal::HUP)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let process = self.process.as_ref().context("the agent does not run")?;
        kill_process(Pid::from_child(&process.0), signal).context("signal an agent")
    }

    /// The whole log of all its starts.
    pub fn log_text(&self) -> String {
        let mut text = String::new();
        if let Ok(mut log) = File::open(self.log_path()) {
            let _partly = log.read_to_string(&mut text);
        }
        text
    }

    /// The last lines of its log, for messages.
    pub fn log_tail(&self) -> String {
        let tail = last_lines(&self.log_text());
        format!("log of agent {}:\n{tail}\n", self.node)
    }
}
