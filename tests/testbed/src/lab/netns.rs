//! Creates named network namespaces, and runs commands and closures inside them.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    os::fd::AsFd as _,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread::{self, JoinHandle},
};

use anyhow::{Context as _, Result, anyhow};
use rtnetlink::{LinkUnspec, packet_route::link::LinkMessage};
use rustix::{
    mount::{UnmountFlags, mount_bind, unmount},
    thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe},
};

use super::{WIRE, command};

/// The directory in which `ip netns` mounts named namespaces.
pub(super) const DIRECTORY: &str = "/run/netns";

/// A named network namespace with `lo` up. It is removed when dropped.
#[derive(Debug)]
pub struct Netns {
    name: String,
}

impl Netns {
    pub fn new(name: &str) -> Result<Self> {
        create(name).with_context(|| format!("create the network namespace {name}"))?;
        let netns = Self {
            name: name.to_owned(),
        };
        netns.set_up("lo")?;
        Ok(netns)
    }

    /// Gives the name `name` to the network namespace of a process. Only the name is removed when the
    /// result is dropped.
    pub fn of_process(name: &str, pid: u64) -> Result<Self> {
        command::run_args("ip", &format!("netns attach {name} {pid}"))?;
        Ok(Self {
            name: name.to_owned(),
        })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the path of the namespace's file under `/run/netns`.
    pub fn path(&self) -> PathBuf {
        Path::new(DIRECTORY).join(&self.name)
    }

    /// Returns a command that runs `program` in the namespace. Uses `nsenter`, because
    /// `ip netns exec` would hide the BPF file system.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={}", self.path().display()))
            .arg(program);
        command
    }

    /// Runs `program` in the namespace with whitespace-separated arguments, and returns its
    /// standard output.
    pub fn run(&self, program: &str, arguments: &str) -> Result<String> {
        self.enter(|| command::run_args(program, arguments))?
            .map_err(|error| anyhow!("in {}: {error:#}", self.name))
    }

    /// Runs several commands of `ip` or `tc`, one per line, in one process.
    pub fn batch(&self, program: &str, lines: &str) -> Result<()> {
        let mut batch = Command::new(program);
        batch.args(["-batch", "-"]);
        self.enter(|| command::capture_with_input(&mut batch, &format!("{lines}\n")))?
            .map(drop)
            .with_context(|| format!("in {}:\n{lines}", self.name))
    }

    pub(super) fn set_up(&self, device: &str) -> Result<()> {
        self.set_link(LinkUnspec::new_with_name(device).up().build())
    }

    /// Changes a device through netlink.
    pub(super) fn set_link(&self, message: LinkMessage) -> Result<()> {
        self.block_on(async move || {
            let (connection, handle, _) = rtnetlink::new_connection()?;
            tokio::spawn(connection);
            Ok(handle.link().set(message).execute().await?)
        })
        .with_context(|| format!("change a device in {}", self.name))
    }

    /// Runs `ip` in the namespace with whitespace-separated arguments, and returns its standard
    /// output.
    pub fn ip(&self, arguments: &str) -> Result<String> {
        self.run("ip", arguments)
    }

    /// Writes a sysctl in the namespace. `path` is relative to `/proc/sys`.
    pub fn set_sysctl(&self, path: &str, value: &str) -> Result<()> {
        let path = Path::new("/proc/sys").join(path);
        self.enter(|| {
            fs::write(&path, value).with_context(|| format!("write {value} to {}", path.display()))
        })?
    }

    /// Reads a sysctl in the namespace. `path` is relative to `/proc/sys`.
    pub fn sysctl(&self, path: &str) -> Result<String> {
        let path = Path::new("/proc/sys").join(path);
        self.enter(|| {
            fs::read_to_string(&path)
                .map(|text| text.trim().to_owned())
                .with_context(|| format!("read {}", path.display()))
        })?
    }

    /// Returns, as lines of text, all kernel state in a node's namespace that an agent could have
    /// changed.
    pub fn snapshot_state(&self) -> Result<BTreeSet<String>> {
        let mut lines = BTreeSet::new();
        let mut add = |kind: &str, text: String| {
            lines.extend(text.lines().map(|line| format!("{kind}: {}", line.trim())));
        };
        add("link", self.ip("-o link")?);
        add("address", self.ip("-o addr")?);
        add("XFRM state", self.ip("xfrm state")?);
        add("XFRM policy", self.ip("xfrm policy")?);
        add("rule", self.ip("rule")?);
        // Listing all tables succeeds even if the namespace has no main table yet.
        add("route", self.ip("route show table all type unreachable")?);
        add("firewall", self.run("nft", "list ruleset")?);
        let neighbours = self.ip("neigh show")?;
        let managed = neighbours.lines().filter(|line| line.contains("managed"));
        add("neighbour", managed.collect::<Vec<_>>().join("\n"));
        for hook in ["ingress", "egress"] {
            add(
                "filter",
                self.run("tc", &format!("filter show dev {WIRE} {hook}"))?,
            );
        }
        add("qdisc", self.run("tc", &format!("qdisc show dev {WIRE}"))?);
        let attached = self.run("bpftool", &format!("net show dev {WIRE}"))?;
        add("program", attached);
        let sysctls = self.run("sysctl", "-a -r ^net\\.ipv[46]\\.(conf|ip_forward)")?;
        add("sysctl", sysctls);
        Ok(lines)
    }

    /// Runs `work` on a new thread inside the namespace. Threads that `work` spawns inherit the
    /// namespace.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        let file = self.open()?;
        thread::scope(|scope| {
            scope
                .spawn(|| move_into(&file).map(|()| work()))
                .join()
                .map_err(|_| anyhow!("the thread in {} panicked", self.name))?
        })
    }

    /// Like [`Netns::enter`], but runs async work on a new Tokio runtime.
    pub fn block_on<T: Send>(&self, work: impl AsyncFnOnce() -> Result<T> + Send) -> Result<T> {
        self.enter(|| {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?
                .block_on(work())
        })?
    }

    /// Like [`Netns::enter`], but returns a join handle instead of waiting.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<JoinHandle<Result<T>>> {
        let file = self.open()?;
        Ok(thread::spawn(move || move_into(&file).map(|()| work())))
    }

    fn open(&self) -> Result<File> {
        let path = self.path();
        File::open(&path).with_context(|| format!("open {}", path.display()))
    }
}

/// Creates a named namespace. The first call runs `ip`, which makes [`DIRECTORY`] a shared mount.
fn create(name: &str) -> Result<()> {
    static HAS_DIRECTORY: AtomicBool = AtomicBool::new(false);
    if !HAS_DIRECTORY.load(Ordering::Relaxed) {
        command::run_args("ip", &format!("netns add {name}"))?;
        HAS_DIRECTORY.store(true, Ordering::Relaxed);
        return Ok(());
    }
    let path = Path::new(DIRECTORY).join(name);
    File::create_new(&path)?;
    let creator = thread::spawn(move || -> Result<()> {
        // SAFETY: `NEWNET` does not unshare the file descriptor table.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
        Ok(mount_bind("/proc/thread-self/ns/net", path)?)
    });
    creator.join().map_err(|_| anyhow!("the thread panicked"))?
}

fn move_into(file: &File) -> Result<()> {
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
        .context("enter a network namespace (root is needed)")
}

impl Drop for Netns {
    fn drop(&mut self) {
        remove(&self.name);
    }
}

/// Deletes the namespace called `name`, if it exists.
pub(super) fn remove(name: &str) {
    let path = Path::new(DIRECTORY).join(name);
    let _unmounted = unmount(&path, UnmountFlags::DETACH);
    let _gone = fs::remove_file(path);
}
