//! `overlay uninstall`: removes the overlay's kernel objects, CNI files, Docker objects and state
//! from this host.
//!
//! Each step can be repeated. The state is deleted last, because it describes the kernel objects.

mod host_root;

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use overlay_api::SOCKET_NAME;
use overlay_cni_host::{
    Attachment,
    plugin::{
        self, installed,
        runtime_file::{self, RuntimeFile},
    },
};
use overlay_config::Config;
use overlay_kernel::removal;
use overlay_primitives::ownership::Owned;
use overlay_server_sockets::{
    caller::AccessPolicy,
    socket::{Socket, SocketError},
    socket_file::{self, SocketFile},
};
use overlay_storage::{
    DEFAULT_PIN_ROOT, DEFAULT_RUN_DIR, DEFAULT_STATE_DIR, Directories, endpoints, purge,
};

use self::host_root::HostRoot;
use super::{CliError, Outcome, docker::DockerCommands, stop::StopSignal, terminal::Terminal};
use crate::dataplane::report;

/// The plugin directories of most runtimes, of Debian's runtimes, and of current and older k3s.
const BIN_DIRS: [&str; 5] = [
    plugin::DEFAULT_BIN_DIR,
    "/usr/lib/cni",
    "/usr/lib/netavark",
    "/var/lib/rancher/k3s/data/cni",
    "/var/lib/rancher/k3s/data/current/bin",
];
const CONF_DIRS: [&str; 2] = [
    plugin::DEFAULT_CONF_DIR,
    "/var/lib/rancher/k3s/agent/etc/cni/net.d",
];
const DOCKER_DATA_DIR: &str = "/var/lib/docker";
const PODMAN_NETWORKS_DIR: &str = "/etc/containers/networks";
/// The lists of the files of the Debian package and of the RPM. Each exists while its package is
/// installed.
const PACKAGE_FILE_LISTS: [&str; 2] = [
    "/var/lib/dpkg/info/overlay.list",
    "/usr/lib/overlay/rpm.list",
];
/// Exists only in the overlay's container image.
const IMAGE_MARKER: &str = "/etc/overlay-image";

const WARNING: &str = "This removes the overlay from this host: its containers lose their overlay \
     interfaces, and the node's keys and cluster state are deleted.";

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Directory at which the host's root directory is mounted, if this command runs in a container.
    /// All other paths are the host's paths
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,
    /// Directory of CNI plugins to clean, in addition to the standard directories and those of k3s
    #[arg(long, value_name = "DIR")]
    cni_bin_dir: Option<PathBuf>,
    /// Directory of CNI configuration to clean, in addition to the standard directory and that of
    /// k3s
    #[arg(long, value_name = "DIR")]
    cni_conf_dir: Option<PathBuf>,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

/// `socket` is the value of `--socket`.
pub async fn run(
    terminal: &mut Terminal,
    directories: Directories,
    socket: Option<PathBuf>,
    arguments: &Arguments,
    docker: &dyn DockerCommands,
) -> Result<Outcome, CliError> {
    if !rustix::process::geteuid().is_root() {
        let message = "only root can remove the overlay from a host: run the command as root";
        return Err(anyhow!(message).into());
    }
    let root = HostRoot::open(&arguments.root).map_err(CliError::Input)?;
    check_paths(&root, arguments).map_err(CliError::Input)?;
    let config = match root.find(overlay_config::DEFAULT_PATH)? {
        Some(path) => overlay_config::load(Some(&path)).map_err(CliError::input)?,
        None => Config::default(),
    };
    let (on_host, socket) = choose_paths(directories, socket, &config);
    let socket = root.locate(&socket)?;
    let lock = exclude_agent(&socket).await?;
    terminal.confirm(arguments.yes, WARNING)?;

    let stop = StopSignal::watch()?;
    let directories = Directories {
        pins: root.directory(&on_host.pins)?,
        state: root.directory(&on_host.state)?,
        run: root.directory(&on_host.run)?,
    };
    let mut files = FileRemover::new(terminal, &root)?;
    // Without a configuration, the container runtime stops starting containers on the overlay.
    let foreign = files.remove_configurations(arguments)?;
    // Docker comes before the kernel, because it needs a container's interface to disconnect it.
    let cleaned = clean_docker(files.terminal, &root, &config.docker, docker).await;
    let report = removal::remove(&directories, || stop.is_requested()).await?;
    if !report.is_complete() {
        report::print(&report, false);
        return Err(anyhow!(
            "the overlay was only partly removed from the kernel: run the command again"
        )
        .into());
    }
    if !report.done.is_empty() {
        files.print_removed("the data plane")?;
    }
    // A damaged file must not prevent the uninstallation. An unused ifb device has no effect.
    let stored = endpoints::read(&directories.run).unwrap_or_default();
    let attachments = stored.iter().filter_map(Attachment::from_endpoint);
    removal::remove_bandwidth_queues(attachments.map(|it| (it.configuration, it.container)))
        .await?;
    files.remove_binaries(arguments, foreign.as_deref())?;
    // The plugin of release 0.6 mounts a part of the run directory, which must therefore stay.
    cleaned.context("the overlay was not removed from Docker: run the command again")?;
    let [driver, relay] = docker.sockets(&config.docker.plugins);
    for socket in [&driver, &relay] {
        for extension in ["sock", "sock.lock"] {
            files.remove_socket(&root.locate(&socket.with_extension(extension))?)?;
        }
    }
    relay
        .parent()
        .map(|it| files.remove_directory(it))
        .transpose()?;
    purge::purge_state(&directories.state)?;
    purge::purge_run(&directories.run)?;
    if let Some(lock) = lock {
        lock.remove()?;
    }
    files.remove_directory(&on_host.state)?;
    files.remove_directory(&on_host.run)?;
    terminal.print_line("The overlay is removed from this host.")?;
    Ok(Outcome::Success)
}

async fn clean_docker(
    terminal: &mut Terminal,
    root: &HostRoot,
    paths: &overlay_config::Docker,
    docker: &dyn DockerCommands,
) -> Result<()> {
    let (engine, plugins) = (
        root.directory(&paths.engine)?,
        root.directory(&paths.plugins)?,
    );
    let is_running = docker.uninstall(terminal, &engine, &plugins).await?;
    if !is_running && root.find(DOCKER_DATA_DIR)?.is_some() {
        terminal.print_line(
            "kept the overlay's Docker networks and plugin, if there are any, because Docker is not \
             running: start Docker, and run this command again",
        )?;
    }
    Ok(())
}

/// Rejects paths with which the command would miss a running agent or leave files behind.
fn check_paths(root: &HostRoot, arguments: &Arguments) -> Result<()> {
    ensure!(
        root.find("/proc/sys")?.is_some() && root.find(IMAGE_MARKER)?.is_none(),
        "{} is not the host's root directory: in a container, mount the host's root directory with \
         its submounts, and pass it as --root (`kubectl debug node/NODE` mounts it at /host)",
        arguments.root.display()
    );
    for directory in arguments.cni_bin_dir.iter().chain(&arguments.cni_conf_dir) {
        ensure!(
            root.find(directory)?.is_some_and(|it| it.is_dir()),
            "the host has no directory {}: specify the path on the host, without the prefix of --root",
            directory.display()
        );
    }
    Ok(())
}

/// Returns the directories and the agent's socket. The agent's configuration applies unless an
/// option selects another path than the default.
fn choose_paths(
    options: Directories,
    socket: Option<PathBuf>,
    config: &Config,
) -> (Directories, PathBuf) {
    let choose = |option: PathBuf, default: &Path, configured| match option == default {
        true => configured,
        false => option,
    };
    let configured = Directories::from(config);
    let socket = socket.unwrap_or_else(|| {
        let default = Path::new(DEFAULT_RUN_DIR).join(SOCKET_NAME);
        choose(
            options.run.join(SOCKET_NAME),
            &default,
            config.api.socket.to_path_buf(),
        )
    });
    let directories = Directories {
        pins: choose(options.pins, Path::new(DEFAULT_PIN_ROOT), configured.pins),
        state: choose(
            options.state,
            Path::new(DEFAULT_STATE_DIR),
            configured.state,
        ),
        run: choose(options.run, Path::new(DEFAULT_RUN_DIR), configured.run),
    };
    (directories, socket)
}

/// Takes the agent's socket, which fails while an agent runs and keeps an agent from starting.
/// Returns `None` if the socket's directory does not exist.
async fn exclude_agent(socket: &Path) -> Result<Option<Socket>> {
    if !socket.parent().is_some_and(Path::exists) {
        return Ok(None);
    }
    let access = AccessPolicy {
        owner: 0,
        group: None,
    };
    match Socket::bind(socket, &access).await {
        Err(SocketError::InUse(_)) => bail!(
            "the agent is running and would set the overlay up again: stop it first, with \
             `systemctl stop overlay-docker.socket overlay-agent`, or on Kubernetes with `helm \
             uninstall`, and wait until it has exited"
        ),
        bound => Ok(Some(bound?)),
    }
}

/// Removes files, and prints their paths.
struct FileRemover<'a> {
    terminal: &'a mut Terminal,
    root: &'a HostRoot,
    /// The files that belong to the package. dpkg would not restore a deleted configuration
    /// file when the package is installed again.
    packaged: Vec<PathBuf>,
}

impl<'a> FileRemover<'a> {
    fn new(terminal: &'a mut Terminal, root: &'a HostRoot) -> Result<Self> {
        let mut lists = Vec::new();
        for name in PACKAGE_FILE_LISTS {
            let list = root.find(name)?.map(fs::read_to_string);
            lists.extend(list.transpose().context(name)?);
        }
        let paths = lists.iter().flat_map(|it| it.lines());
        let packaged = paths
            .map(|it| root.locate(Path::new(it)))
            .collect::<Result<_>>()?;
        Ok(Self {
            terminal,
            root,
            packaged,
        })
    }

    /// Returns a configuration of another network plugin, if there is one.
    fn remove_configurations(&mut self, arguments: &Arguments) -> Result<Option<PathBuf>> {
        let directories = CONF_DIRS.map(PathBuf::from).into_iter();
        let directories = self
            .root
            .find_all(directories.chain(arguments.cni_conf_dir.clone()))?;
        let podman = self.root.find(PODMAN_NETWORKS_DIR)?;
        let found = installed::configurations(&directories, podman.as_deref())
            .context("cannot list the CNI configuration")?;
        found.own.iter().try_for_each(|file| self.remove(file))?;
        Ok(found.foreign)
    }

    fn remove_binaries(&mut self, arguments: &Arguments, foreign: Option<&Path>) -> Result<()> {
        let directories = BIN_DIRS.map(PathBuf::from).into_iter();
        for directory in self
            .root
            .find_all(directories.chain(arguments.cni_bin_dir.clone()))?
        {
            for file in installed::binaries(&directory) {
                self.remove(&file)?;
            }
            match (installed::own_loopback(&directory), foreign) {
                (Some(loopback), Some(foreign)) => self.terminal.print_line(format_args!(
                    "kept {}, because the pods of {} cannot start without it",
                    loopback.path().display(),
                    foreign.display()
                ))?,
                (Some(loopback), None) => self.remove(&loopback)?,
                (None, _) => {}
            }
        }
        Ok(())
    }

    fn remove(&mut self, file: &Owned<RuntimeFile>) -> Result<()> {
        let path = file.path();
        if self.packaged.iter().any(|it| it == path) {
            return Ok(());
        }
        runtime_file::remove(file).with_context(|| format!("cannot remove {}", path.display()))?;
        self.print_removed(path.display())
    }

    /// Removes a socket or its lock file, unless a program uses it.
    fn remove_socket(&mut self, path: &Path) -> Result<()> {
        let failure = || format!("cannot remove {}", path.display());
        let found = SocketFile::find(path).with_context(failure)?;
        match found.map(|it| Owned::check(it, None)) {
            Some(Ok(file)) => {
                socket_file::remove(&file).with_context(failure)?;
                self.print_removed(path.display())
            }
            Some(Err(_)) => Ok(self.terminal.print_line(format_args!(
                "kept {}, because another program uses it",
                path.display()
            ))?),
            None => Ok(()),
        }
    }

    /// Removes a directory of the host if it is empty. A link or a mount point stays.
    fn remove_directory(&mut self, on_host: &Path) -> Result<()> {
        let path = self.root.locate(on_host)?;
        if fs::remove_dir(&path).is_ok() {
            return self.print_removed(path.display());
        }
        let entries = fs::read_dir(self.root.directory(on_host)?);
        if let Some(entry) = entries.into_iter().flatten().flatten().next() {
            self.terminal.print_line(format_args!(
                "kept {}, because it contains other files, such as {}",
                path.display(),
                entry.file_name().display()
            ))?;
        }
        Ok(())
    }

    fn print_removed(&mut self, what: impl std::fmt::Display) -> Result<()> {
        Ok(self.terminal.print_line(format_args!("removed {what}"))?)
    }
}
