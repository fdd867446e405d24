//! Responds in place of the managed plugin on a swarm manager that does not have it yet.
//!
//! A swarm's backup contains the networks, but not the plugin. On a new host, the swarm's leader
//! would wait 15 seconds for the driver of each network, and `docker swarm init --force-new-cluster`
//! would time out. Docker looks for a socket with the plugin's full name while the plugin is missing
//! (`Store.Get` in moby's `plugin/store.go`), and the plugin later replaces that driver.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use hyper::StatusCode;
use overlay_daemon::agent::roster::MembershipState;
use overlay_listener::{http_server, socket::Socket};
use overlay_program::ticks::until_tick;
use tokio::{
    net::UnixStream,
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    Driver,
    commands::relay::respond_without_agent,
    protocol::{DRIVER, MEDIA_TYPE, PLUGIN},
    socket,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Offers the socket in Docker's directory `plugins` whenever it may be needed, until `stop`
/// becomes true.
pub async fn run(driver: Arc<Driver>, plugins: PathBuf, mut stop: watch::Receiver<bool>) {
    let path = plugins.join(format!("{PLUGIN}.sock"));
    let mut open: Option<Socket> = None;
    // The socket of a killed agent would delay `docker volume ls`.
    if path.exists() {
        let _in_use = socket::bind(&path).await.map(Socket::remove);
    }
    while !*stop.borrow() {
        let is_outside = driver.agent.current.membership_state() == MembershipState::NotMember;
        let is_needed = (is_outside || (open.is_some() && driver.agent.follows_swarm()))
            && driver.may_manage_swarm()
            && plugins.is_dir()
            && !is_plugin_running(&plugins);
        if !is_needed {
            let _already_removed = open.take().map(Socket::remove);
        } else if open.is_none() {
            open = socket::bind(&path).await.ok();
        }
        let serve = async {
            let Some(socket) = &open else {
                return sleep(until_tick(POLL_INTERVAL)).await;
            };
            match timeout(POLL_INTERVAL, socket.listener().accept()).await {
                Ok(Ok((docker, _))) => {
                    drop(tokio::spawn(respond(docker, is_plugin_running(&plugins))))
                }
                Ok(Err(_)) => sleep(POLL_INTERVAL).await,
                Err(_) => {}
            }
        };
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => break,
            () = serve => {}
        }
    }
    let _already_removed = open.map(Socket::remove);
}

/// `docker volume ls` activates every socket, which must not replace the driver of a running plugin.
async fn respond(docker: UnixStream, is_plugin_running: bool) {
    if !is_plugin_running {
        return respond_without_agent(docker, "global").await;
    }
    let nothing = |_| async {
        http_server::response(
            StatusCode::OK,
            MEDIA_TYPE,
            r#"{"Implements":[]}"#.to_owned(),
        )
    };
    http_server::serve_connection(docker, nothing).await;
}

/// Docker gives each managed plugin a directory for its socket.
fn is_plugin_running(plugins: &Path) -> bool {
    let mut entries = fs::read_dir(plugins).into_iter().flatten().flatten();
    entries.any(|it| it.path().join(format!("{DRIVER}.sock")).exists())
}
