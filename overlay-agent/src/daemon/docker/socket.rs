//! The driver's socket: root's alone, from the service manager or made here.

use std::{
    io,
    os::{
        fd::{FromRawFd as _, OwnedFd},
        unix::net::UnixListener as StdListener,
    },
    path::Path,
    sync::Once,
};

use tokio::net::UnixListener;

use crate::daemon::api::{AccessPolicy, Socket, SocketError};

/// What the service manager calls the socket (`FileDescriptorName=`).
const FD_NAME: &str = "docker";

/// The socket that the service manager has opened before the engine's start, once.
pub fn inherited() -> Option<UnixListener> {
    static TAKEN: Once = Once::new();
    let mut found = None;
    TAKEN.call_once(|| found = take_listen_fd());
    found
}

fn take_listen_fd() -> Option<UnixListener> {
    let mut passed = sd_notify::listen_fds_with_names().ok()?;
    let (fd, _) = passed.find(|(_, name)| name == FD_NAME)?;
    // SAFETY: the service manager opened the descriptor for this process, and the caller takes it once.
    let fd = unsafe { OwnedFd::from_raw_fd(fd) };
    listener(fd)
        .inspect_err(
            |error| tracing::warn!(%error, "cannot use the socket passed by the service manager"),
        )
        .ok()
}

fn listener(fd: OwnedFd) -> io::Result<UnixListener> {
    let listener = StdListener::from(fd);
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Makes a socket that root alone may use (0600).
pub async fn bind(path: &Path) -> Result<Socket, SocketError> {
    let access = AccessPolicy {
        owner: rustix::process::geteuid().as_raw(),
        group: None,
    };
    Socket::bind(path, &access).await
}
