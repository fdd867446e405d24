//! Opens and compares network namespaces, and runs code inside them.

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, File, OpenOptions},
    future::Future,
    io,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd},
        unix::fs::OpenOptionsExt as _,
    },
    path::PathBuf,
    thread,
};

use overlay_dataplane::desired::NetnsRef;
use overlay_ebpf::abi::MacAddr;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::sync::oneshot;

use super::netns_sandbox;

/// An open network namespace. Holding this value keeps the namespace alive.
#[derive(Debug)]
pub struct Netns {
    file: File,
    id: NetnsId,
    name: String,
}

/// The identity of a network namespace: the device and inode numbers of its nsfs file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NetnsId {
    device: u64,
    inode: u64,
}

impl NetnsId {
    /// Returns a number that no other existing namespace has.
    pub const fn inode(self) -> u64 {
        self.inode
    }
}

#[derive(Debug, thiserror::Error)]
pub enum NetnsError {
    #[error(
        "{0:?} is not a valid network namespace name (to use a path, specify the namespace as a \
         path instead of a name)"
    )]
    Name(String),
    #[error("the container runtime has not yet started the container with interface {0}")]
    NotStarted(MacAddr),
    #[error("cannot open {netns} at {}: {error}{}", .path.display(), hint(.netns, .error))]
    Open {
        netns: NetnsDisplay,
        path: PathBuf,
        error: io::Error,
    },
    #[error("{netns} at {} is not a network namespace", .path.display())]
    NotANetns { netns: NetnsDisplay, path: PathBuf },
    #[error("cannot enter {netns}: {error} (this requires CAP_SYS_ADMIN)")]
    Enter { netns: String, error: io::Error },
    #[error("cannot run the worker thread for {netns}: {error}")]
    Thread { netns: String, error: io::Error },
    #[error("the worker thread for {netns} panicked")]
    Panicked { netns: String },
}

fn hint(netns: &NetnsDisplay, error: &io::Error) -> &'static str {
    match (error.kind(), &netns.0) {
        (io::ErrorKind::NotFound, NetnsRef::Pid(_)) => " (the process has exited)",
        (io::ErrorKind::NotFound, NetnsRef::Name(_)) => {
            " (`ip netns list` lists the named namespaces)"
        }
        _ => "",
    }
}

/// Formats a [`NetnsRef`] for error messages.
#[derive(Debug)]
pub struct NetnsDisplay(NetnsRef);

impl fmt::Display for NetnsDisplay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            NetnsRef::Name(name) => write!(f, "network namespace {name:?}"),
            NetnsRef::Pid(pid) => write!(f, "the network namespace of process {pid}"),
            NetnsRef::Path(path) => write!(f, "network namespace {}", path.display()),
            NetnsRef::Runtime(mac) => write!(f, "the container with MAC address {mac}"),
            NetnsRef::Host => f.write_str("the host"),
        }
    }
}

/// Returns whether `netns` currently resolves to the namespace with this ID.
pub fn refers_to(netns: &NetnsRef, id: NetnsId) -> bool {
    path(netns).is_ok_and(|path| {
        let is_same = |stat: rustix::fs::Stat| (stat.st_dev, stat.st_ino) == (id.device, id.inode);
        rustix::fs::stat(&path).is_ok_and(is_same)
            || (netns_sandbox::is_sandbox(&path) && Netns::open(netns).is_ok_and(|it| it.id == id))
    })
}

/// Iterates over the IDs of all visible processes.
pub(crate) fn process_ids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Maps each network namespace that contains a process to the PID of one such process.
pub fn process_namespaces() -> BTreeMap<NetnsId, u32> {
    process_ids()
        .filter_map(|pid| {
            // Skip processes that have exited since the directory was listed.
            let stat = rustix::fs::stat(format!("/proc/{pid}/ns/net")).ok()?;
            let id = NetnsId {
                device: stat.st_dev,
                inode: stat.st_ino,
            };
            Some((id, pid))
        })
        .collect()
}

fn path(netns: &NetnsRef) -> Result<PathBuf, NetnsError> {
    Ok(match netns {
        NetnsRef::Name(name) => {
            if name.is_empty() || name == "." || name == ".." || name.contains('/') {
                return Err(NetnsError::Name(name.clone()));
            }
            PathBuf::from("/run/netns").join(name)
        }
        NetnsRef::Pid(pid) => PathBuf::from(format!("/proc/{pid}/ns/net")),
        NetnsRef::Path(path) => path.clone(),
        NetnsRef::Host => "/proc/thread-self/ns/net".into(),
        NetnsRef::Runtime(mac) => return Err(NetnsError::NotStarted(*mac)),
    })
}

impl Netns {
    /// Opens the namespace. Fails if the referenced file is not a network namespace.
    pub fn open(netns: &NetnsRef) -> Result<Self, NetnsError> {
        Self::open_path(netns, path(netns)?)
    }

    /// Opens the calling thread's network namespace.
    pub fn current() -> Result<Self, NetnsError> {
        let path = PathBuf::from("/proc/thread-self/ns/net");
        Self::open_path(&NetnsRef::Path(path.clone()), path)
    }

    fn open_path(netns: &NetnsRef, path: PathBuf) -> Result<Self, NetnsError> {
        let display = || NetnsDisplay(netns.clone());
        // Without `O_NONBLOCK`, opening a FIFO at this path would block until a writer appears.
        let opened = OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(&path);
        let opened = match opened {
            Ok(file) if namespace_type(file.as_fd()).is_some() => Ok(file),
            visible => netns_sandbox::open_hidden(&path).map_or(visible, Ok),
        };
        let opened = opened.and_then(|file| {
            let stat = rustix::fs::fstat(&file)?;
            Ok((file, stat))
        });
        let (file, stat) = opened.map_err(|error| NetnsError::Open {
            netns: display(),
            path: path.clone(),
            error,
        })?;
        if namespace_type(file.as_fd()) != Some(libc::CLONE_NEWNET) {
            return Err(NetnsError::NotANetns {
                netns: display(),
                path,
            });
        }
        Ok(Self {
            file,
            id: NetnsId {
                device: stat.st_dev,
                inode: stat.st_ino,
            },
            name: display().to_string(),
        })
    }

    pub fn id(&self) -> NetnsId {
        self.id
    }

    /// Returns a reference that stays valid while this value exists.
    pub fn to_ref(&self) -> NetnsRef {
        let path = format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd());
        NetnsRef::Path(path.into())
    }

    /// Moves the calling thread into the namespace.
    pub(crate) fn enter(&self) -> Result<(), NetnsError> {
        enter(self.file.as_fd(), &self.name)
    }

    /// Runs `work` inside the namespace on a dedicated thread with its own tokio runtime. The
    /// thread exits afterwards, so no other task can run in the wrong namespace.
    ///
    /// Sockets that `work` opens remain bound to the namespace.
    pub async fn run<T, F, Fut>(&self, work: F) -> Result<T, NetnsError>
    where
        T: Send + 'static,
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = T>,
    {
        let netns = self.name.clone();
        let thread_error = |netns: &str, error| NetnsError::Thread {
            netns: netns.to_owned(),
            error,
        };
        let file = self
            .file
            .try_clone()
            .map_err(|error| thread_error(&netns, error))?;
        let (sender, receiver) = oneshot::channel();
        let name = netns.clone();
        thread::Builder::new()
            .name("netns".to_owned())
            .spawn(move || {
                let result = (|| {
                    enter(file.as_fd(), &name)?;
                    let runtime = tokio::runtime::Builder::new_current_thread()
                        .enable_all()
                        .build()
                        .map_err(|error| thread_error(&name, error))?;
                    Ok(runtime.block_on(work()))
                })();
                // Sending fails only if the caller has stopped waiting for the result.
                let _ = sender.send(result);
            })
            .map_err(|error| thread_error(&netns, error))?;
        match receiver.await {
            Ok(result) => result,
            Err(_) => Err(NetnsError::Panicked { netns }),
        }
    }
}

impl fmt::Display for Netns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl AsFd for Netns {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

fn enter(netns: BorrowedFd<'_>, name: &str) -> Result<(), NetnsError> {
    move_into_link_name_space(netns, Some(LinkNameSpaceType::Network)).map_err(|error| {
        NetnsError::Enter {
            netns: name.to_owned(),
            error: error.into(),
        }
    })
}

/// Returns the `CLONE_NEW*` type of a namespace file (`NS_GET_NSTYPE`, linux/nsfs.h), or `None` for
/// any other file.
fn namespace_type(file: BorrowedFd<'_>) -> Option<i32> {
    const NS_GET_NSTYPE: libc::Ioctl = 0xb703;
    // SAFETY: the ioctl takes no argument, so the kernel accesses no memory of this process, and
    // the borrowed descriptor is open. The ioctl number is specific to nsfs, so other files return
    // `ENOTTY`.
    let kind = unsafe { libc::ioctl(file.as_raw_fd(), NS_GET_NSTYPE) };
    (kind >= 0).then_some(kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_has_same_id_by_pid_and_by_path() {
        let by_pid = Netns::open(&NetnsRef::Pid(std::process::id())).unwrap();
        let by_path = Netns::open(&NetnsRef::Path("/proc/self/ns/net".into())).unwrap();
        assert_eq!(by_pid.id(), by_path.id());
        assert_eq!(by_pid.id(), Netns::current().unwrap().id());
        assert!(refers_to(&NetnsRef::Pid(std::process::id()), by_path.id()));
        assert!(!refers_to(&NetnsRef::Pid(u32::MAX), by_path.id()));
        assert!(process_namespaces().contains_key(&by_path.id()));
        assert!(!refers_to(
            &NetnsRef::Path("/proc/self/ns/uts".into()),
            by_path.id()
        ));
    }

    #[test]
    fn non_netns_file_is_rejected() {
        let open_error = |path: &str| Netns::open(&NetnsRef::Path(path.into())).unwrap_err();
        assert!(matches!(
            open_error("/proc/self/ns/uts"),
            NetnsError::NotANetns { .. }
        ));
        assert!(matches!(
            open_error("/proc/version"),
            NetnsError::NotANetns { .. }
        ));
        assert!(matches!(
            open_error("/no/such/file"),
            NetnsError::Open { .. }
        ));
    }

    #[test]
    fn netns_name_with_path_traversal_is_rejected() {
        for name in ["", "..", "a/b", "/proc/self/ns/net"] {
            let error = Netns::open(&NetnsRef::Name(name.to_owned())).unwrap_err();
            assert!(matches!(error, NetnsError::Name(_)), "{name:?}");
        }
    }

    #[test]
    fn opening_netns_of_missing_pid_reports_that_the_process_exited() {
        let error = Netns::open(&NetnsRef::Pid(u32::MAX)).unwrap_err();
        let message = error.to_string();
        assert!(message.contains("process 4294967295"), "{message}");
        assert!(message.contains("has exited"), "{message}");
    }

    #[test]
    fn opening_a_fifo_as_netns_fails_without_blocking() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pipe");
        let mode = rustix::fs::Mode::RUSR;
        rustix::fs::mknodat(rustix::fs::CWD, &path, rustix::fs::FileType::Fifo, mode, 0).unwrap();
        let result = Netns::open(&NetnsRef::Path(path));
        assert!(matches!(result, Err(NetnsError::NotANetns { .. })));
    }
}
