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

use overlay_environment::ticks::until_tick;
use overlay_handlers::agent::cluster::roster::MembershipState;
use overlay_server_sockets::socket::Socket;
use serde_json::json;
use tokio::{
    net::UnixStream,
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    Driver,
    commands::relay::{respond_once, response_without_agent},
    protocol::{DRIVER, DriverRequest, PLUGIN},
    socket,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the socket stays after a call. Docker activates a driver with several calls, and blocks
/// every listing of volumes for 30 seconds if the socket disappears between them.
const LINGER_TIME: Duration = Duration::from_secs(5);

/// Offers the socket in Docker's directory `plugins` whenever it may be needed, until `stop`
/// becomes true.
pub async fn run(driver: Arc<Driver>, plugins: PathBuf, mut stop: watch::Receiver<bool>) {
    let path = plugins.join(format!("{PLUGIN}.sock"));
    let mut open: Option<Socket> = None;
    let mut last_call: Option<Instant> = None;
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
            let is_idle = last_call.is_none_or(|at| at.elapsed() > LINGER_TIME);
            let _already_removed = open.take_if(|_| is_idle).map(Socket::remove);
        } else if open.is_none() {
            open = socket::bind(&path).await.ok();
        }
        let serve = async {
            let Some(socket) = &open else {
                return sleep(until_tick(POLL_INTERVAL)).await;
            };
            match timeout(POLL_INTERVAL, socket.listener().accept()).await {
                Ok(Ok((docker, _))) => {
                    last_call = Some(Instant::now());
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
/// Other calls still arrive here until Docker has registered that plugin.
async fn respond(docker: UnixStream, is_plugin_running: bool) {
    respond_once(docker, |path, body| {
        match DriverRequest::parse(path, body) {
            Ok(DriverRequest::Activate) if is_plugin_running => json!({"Implements": []}),
            _ => response_without_agent(path, body, "global"),
        }
    })
    .await;
}

/// Docker gives each managed plugin a directory for its socket.
fn is_plugin_running(plugins: &Path) -> bool {
    let mut entries = fs::read_dir(plugins).into_iter().flatten().flatten();
    entries.any(|it| it.path().join(format!("{DRIVER}.sock")).exists())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    async fn call(name: &str, is_plugin_running: bool) -> serde_json::Value {
        let body = r#"{"NetworkID":"a","EndpointID":"b","Options":{"encrypted":"true"}}"#;
        let length = body.len();
        let request =
            format!("POST /{name} HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n{body}");
        let (mut docker, driver) = UnixStream::pair().unwrap();
        docker.write_all(request.as_bytes()).await.unwrap();
        respond(driver, is_plugin_running).await;
        let mut response = String::new();
        docker.read_to_string(&mut response).await.unwrap();
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
    }

    #[tokio::test]
    async fn network_keeps_its_options_while_the_plugin_starts() {
        for is_running in [false, true] {
            let allocated = call("NetworkDriver.AllocateNetwork", is_running).await;
            assert_eq!(allocated["Options"]["encrypted"], "true", "{allocated}");
            for name in ["CreateNetwork", "CreateEndpoint", "Join"] {
                let refused = call(&format!("NetworkDriver.{name}"), is_running).await;
                assert!(refused["Err"].is_string(), "{name}: {refused}");
            }
            let activated = call("Plugin.Activate", is_running).await;
            assert_eq!(activated["Implements"][0].is_null(), is_running);
        }
    }
}
