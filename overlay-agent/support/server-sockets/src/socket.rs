//! Creates the API's Unix socket.
//!
//! A lock file ensures that only one agent owns the socket. The socket has its final permissions
//! before it appears at its path.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, Permissions},
    io,
    os::unix::fs::{
        DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
    },
    path::{Path, PathBuf},
};

use overlay_primitives::ownership::Owned;
use rustix::{
    fs::{FlockOperation, flock},
    process::{getegid, geteuid},
};
use tokio::net::{UnixListener, UnixStream};

use crate::{
    caller::AccessPolicy,
    socket_file::{self, SocketFile},
};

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
    /// The file that this process has created. Another process may replace it at `path`.
    created: Option<SocketFile>,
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
        // Bind under a temporary name, and rename the socket once its group and mode are set.
        let new = sibling(".new");
        for stale in [path, &new] {
            let found = SocketFile::find(stale).map_err(io("inspect", stale))?;
            match found.map(|it| Owned::check(it, None)) {
                Some(Ok(file)) => socket_file::remove(&file).map_err(io("remove", stale))?,
                Some(Err(file)) if file.is_socket() => {
                    return Err(SocketError::InUse(stale.to_owned()));
                }
                Some(Err(_)) => return Err(SocketError::NotASocket(stale.to_owned())),
                None => {}
            }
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
            created: SocketFile::find(path).map_err(io("inspect", path))?,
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
        let found = SocketFile::find(&self.path).ok().flatten();
        if let Some(Ok(file)) = found.map(|it| Owned::check(it, self.created.as_ref()))
            && let Err(error) = socket_file::remove(&file)
        {
            tracing::debug!(path = %self.path.display(), %error, "failed to remove the API socket");
        }
    }
}

/// Lets `group` traverse `directory`. The directory may be restricted to root, because it also
/// holds other files. The directory of another user or group stays unchanged.
fn allow_group_traversal(directory: &Path, group: u32) -> io::Result<()> {
    let found = fs::metadata(directory)?;
    let mode = found.mode() & 0o7777;
    let can_traverse = mode & 0o001 != 0 || (found.gid() == group && mode & 0o010 != 0);
    if can_traverse {
        return Ok(());
    }
    let (user, own_group) = (geteuid().as_raw(), getegid().as_raw());
    if found.uid() != user || ![own_group, group].contains(&found.gid()) {
        tracing::warn!(
            directory = %directory.display(),
            "the API group cannot reach the socket, because its directory belongs to another user \
             or group: give the API group access, or set `api.socket` to another path"
        );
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn socket_that_another_program_has_replaced_survives_the_drop() {
        let directory = tempfile::tempdir().unwrap();
        let [path, other] = ["ovl.sock", "other.sock"].map(|it| directory.path().join(it));
        let access = AccessPolicy {
            owner: 0,
            group: None,
        };
        drop(Socket::bind(&path, &access).await.unwrap());
        assert!(!path.exists());
        let socket = Socket::bind(&path, &access).await.unwrap();
        let _listener = UnixListener::bind(&other).unwrap();
        fs::rename(&other, &path).unwrap();
        drop(socket);
        assert!(path.exists());
    }

    #[test]
    fn directory_of_another_group_keeps_its_group_and_mode() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        fs::set_permissions(path, Permissions::from_mode(0o770)).unwrap();
        // Only root can give a directory away.
        if std::os::unix::fs::chown(path, None, Some(4001)).is_ok() {
            allow_group_traversal(path, 4002).unwrap();
            let found = path.metadata().unwrap();
            assert_eq!((found.gid(), found.mode() & 0o777), (4001, 0o770));
        }
    }
}
