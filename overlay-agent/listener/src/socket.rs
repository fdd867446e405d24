//! Creates the API's Unix socket.
//!
//! A lock file ensures that only one agent owns the socket. The socket has its final permissions
//! before it appears at its path.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, Permissions},
    io,
    os::unix::fs::{
        DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _,
        PermissionsExt as _,
    },
    path::{Path, PathBuf},
};

use rustix::fs::{FlockOperation, flock};
use tokio::net::{UnixListener, UnixStream};

use crate::caller::AccessPolicy;

const LOCK_SUFFIX: &str = ".lock";

/// An error that prevents the API socket from being created.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Another agent owns the socket. Two agents on one host would modify the same kernel state.
    #[error("another agent is already listening on {}: stop it first", .0.display())]
    InUse(PathBuf),
    /// The path exists but is not a socket, so the agent does not replace it.
    #[error("{} exists and is not a socket: remove it, or choose another path", .0.display())]
    NotASocket(PathBuf),
    /// The path has no parent directory or no file name.
    #[error("{} is not a valid socket path: specify the path of a file", .0.display())]
    Path(PathBuf),
    #[error("cannot {attempt} {}: {source}", path.display())]
    Io {
        attempt: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

/// A listening Unix socket whose file is removed on drop.
#[derive(Debug)]
pub struct Socket {
    pub listener: UnixListener,
    path: PathBuf,
    /// An exclusive `flock` that is held for the socket's lifetime. Only its holder may replace a
    /// stale socket.
    _lock: File,
}

impl Socket {
    /// Binds a socket at `path`, replacing a stale socket that has no listener. The mode is 0660
    /// with the group of `access`, or 0600 if `access` has no group.
    pub async fn bind(path: &Path, access: &AccessPolicy) -> Result<Self, SocketError> {
        let io = |attempt, path: &Path| {
            let path = path.to_owned();
            move |source: io::Error| SocketError::Io {
                attempt,
                path,
                source,
            }
        };
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(SocketError::Path(path.to_owned()));
        };
        DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(directory)
            .map_err(io("create the directory", directory))?;
        if let Some(group) = access.group {
            allow_group_traversal(directory, group)
                .map_err(io("give the API group access to", directory))?;
        }
        let sibling = |suffix: &str| {
            let mut name = name.to_owned();
            name.push(suffix);
            directory.join(name)
        };
        let lock = acquire_lock(&sibling(LOCK_SUFFIX), path)?;
        // Another agent can be listening without holding this lock, if it runs in another mount
        // namespace or its lock file was deleted.
        if UnixStream::connect(path).await.is_ok() {
            return Err(SocketError::InUse(path.to_owned()));
        }
        match fs::symlink_metadata(path) {
            Ok(found) if !found.file_type().is_socket() => {
                return Err(SocketError::NotASocket(path.to_owned()));
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(io("inspect", path)(error)),
        }
        // Bind under a temporary name, and rename the socket once its group and mode are set.
        let new = sibling(".new");
        match fs::remove_file(&new) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(io("remove", &new)(error));
            }
            _ => {}
        }
        let listener = UnixListener::bind(&new).map_err(io("bind", &new))?;
        let mode = match access.group {
            Some(group) => {
                std::os::unix::fs::chown(&new, None, Some(group))
                    .map_err(io("change the group of", &new))?;
                0o660
            }
            None => 0o600,
        };
        fs::set_permissions(&new, Permissions::from_mode(mode))
            .map_err(io("change the mode of", &new))?;
        fs::rename(&new, path).map_err(io("replace", path))?;
        Ok(Self {
            listener,
            path: path.to_owned(),
            _lock: lock,
        })
    }

    /// Removes the socket together with its lock file.
    pub fn remove(self) -> Result<(), SocketError> {
        let mut path = self.path.clone().into_os_string();
        path.push(LOCK_SUFFIX);
        fs::remove_file(&path).map_err(|source| SocketError::Io {
            attempt: "remove",
            path: path.into(),
            source,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub const fn listener(&self) -> &UnixListener {
        &self.listener
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // A failure is harmless, because the next agent replaces a stale socket.
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::debug!(path = %self.path.display(), %error, "failed to remove the API socket");
        }
    }
}

/// Lets `group` traverse `directory`. The directory may be restricted to root, because it also
/// holds other files.
fn allow_group_traversal(directory: &Path, group: u32) -> io::Result<()> {
    let found = fs::metadata(directory)?;
    let mode = found.mode() & 0o7777;
    let can_traverse = mode & 0o001 != 0 || (found.gid() == group && mode & 0o010 != 0);
    if can_traverse {
        return Ok(());
    }
    // Clear the group bits before changing the group, so that no group temporarily gains extra
    // access.
    fs::set_permissions(directory, Permissions::from_mode(mode & !0o070))?;
    std::os::unix::fs::chown(directory, None, Some(group))?;
    fs::set_permissions(directory, Permissions::from_mode((mode & !0o070) | 0o010))
}

fn acquire_lock(path: &Path, socket: &Path) -> Result<File, SocketError> {
    let io = |attempt| {
        move |source| SocketError::Io {
            attempt,
            path: path.to_owned(),
            source,
        }
    };
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .custom_flags(libc::O_NOFOLLOW | libc::O_CLOEXEC)
        .open(path)
        .map_err(io("open"))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(SocketError::InUse(socket.to_owned())),
        Err(error) => Err(io("lock")(error.into())),
    }
}
