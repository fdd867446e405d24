//! Obtains the Docker driver's Unix socket, by socket activation or by binding it. Only root may
//! connect to it.

use std::{
    io,
    os::{
        fd::{FromRawFd as _, OwnedFd},
        unix::net::UnixListener as StdListener,
    },
    path::Path,
    sync::Once,
};

use overlay_server_sockets::{
    caller::AccessPolicy,
    socket::{Socket, SocketError},
};
use tokio::net::UnixListener;

/// Name of the socket in the systemd unit (`FileDescriptorName=`).
const FD_NAME: &str = "docker";

/// Takes the socket passed by the service manager, which opens it before Docker starts. Only the
/// first call can return it.
pub fn inherited() -> Option<UnixListener> {
    static TAKEN: Once = Once::new();
    let mut found = None;
    TAKEN.call_once(|| found = take_listen_fd());
    found
}

fn take_listen_fd() -> Option<UnixListener> {
    let mut passed = sd_notify::listen_fds_with_names().ok()?;
    let (fd, _) = passed.find(|(_, name)| name == FD_NAME)?;
    // SAFETY: the service manager passed this open descriptor to the process, and `inherited` calls
    // this function only once, so the descriptor has no other owner.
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

/// Binds a socket at `path` with mode 0600, so that only the agent's user (root) can connect.
pub async fn bind(path: &Path) -> Result<Socket, SocketError> {
    let access = AccessPolicy {
        owner: rustix::process::geteuid().as_raw(),
        group: None,
    };
    Socket::bind(path, &access).await
}
