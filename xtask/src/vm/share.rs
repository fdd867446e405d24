//! Exports host directories to a QEMU guest, with one virtiofsd process per directory.

use std::io::Read as _;
use std::os::fd::AsRawFd as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result};
use command_fds::CommandFdExt as _;
use rustix::thread::CapabilitySet;

use super::process::unshare_with;
use crate::{command, tools};

/// A host directory that a virtiofsd process exports. Dropping this value kills the process.
#[derive(Debug)]
pub struct VirtiofsShare {
    /// The virtiofs tag by which the guest mounts the directory.
    pub tag: String,
    /// The directory's path, which is the same on the host and in the guest.
    pub path: PathBuf,
    /// The name of the Unix socket to which QEMU connects. The socket is abstract, so it leaves no
    /// file behind.
    pub socket: String,
    server: Child,
}

impl VirtiofsShare {
    /// Starts a virtiofsd for `path`. If `immutable` is set, the guest caches files without
    /// revalidating them, so they must not change while it runs.
    pub fn start(tag: &str, path: &Path, immutable: bool) -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let socket = format!(
            "overlay-xtask-{}-{}",
            std::process::id(),
            COUNT.fetch_add(1, Ordering::Relaxed)
        );
        let address = SocketAddr::from_abstract_name(&socket)
            .context("failed to create a socket address for virtiofsd")?;
        let listener = UnixListener::bind_addr(&address)
            .with_context(|| format!("failed to listen on the abstract socket {socket}"))?;
        let program = tools::VIRTIOFSD_PATHS
            .into_iter()
            .find(|program| Path::new(program).exists())
            .context("failed to find virtiofsd")?;
        let cache = if immutable { "always" } else { "auto" };
        let server = unshare_with(CapabilitySet::SYS_CHROOT)
            .arg(program)
            .arg(format!("--fd={}", listener.as_raw_fd()))
            .preserved_fds(vec![listener.into()])
            // Both the C and the Rust implementation of virtiofsd accept this option syntax.
            .args(["-o", &format!("source={}", path.display())])
            .args(["-o", &format!("cache={cache}")])
            // The default namespace sandbox does not work if the shared directory is `/`.
            .args(["-o", "sandbox=chroot"])
            .args(submount_option(program))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("failed to start {program} for {}", path.display()))?;
        Ok(Self {
            tag: tag.to_owned(),
            path: path.to_owned(),
            socket,
            server,
        })
    }

    /// Returns an error message with virtiofsd's stderr if the process has failed. virtiofsd exits
    /// successfully when QEMU disconnects.
    pub fn failure(&mut self) -> Option<String> {
        let status = self.server.try_wait().ok().flatten()?;
        if status.success() {
            return None;
        }
        let mut stderr = String::new();
        let _ignored = self.server.stderr.as_mut()?.read_to_string(&mut stderr);
        Some(format!(
            "virtiofsd for {} exited ({status}): {}",
            self.path.display(),
            stderr.trim()
        ))
    }

    pub fn pid(&self) -> u32 {
        self.server.id()
    }
}

/// Returns the option that hides the host's mount points from the guest, if `program` needs one.
/// The guest would treat them as automount points, which overlayfs cannot cross. Only recent
/// releases announce mount points by default, and only those have the option.
fn submount_option(program: &str) -> Option<&'static str> {
    const OPTION: &str = "--no-announce-submounts";
    // All shares use the same program.
    static HAS_OPTION: OnceLock<bool> = OnceLock::new();
    let has_option = HAS_OPTION.get_or_init(|| {
        command::capture(Command::new(program).arg("--help"))
            .is_ok_and(|help| help.contains(OPTION))
    });
    has_option.then_some(OPTION)
}

impl Drop for VirtiofsShare {
    fn drop(&mut self) {
        // Ignore errors, because virtiofsd may already have exited when QEMU disconnected.
        let _ignored = self.server.kill();
        let _ignored = self.server.wait();
    }
}
