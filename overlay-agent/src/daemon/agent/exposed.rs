//! Checks an endpoint's published ports against the host, and registers with the managers the
//! subnets that are routed to the endpoint (its owned subnets).

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

use overlay_core::{
    address::port::{Protocol, PublishedPort},
    diagnostic::{Message, ProblemCode},
    endpoint::owned,
    replicated::command::Command,
};
use socket2::{Domain, Socket, Type};
use tokio::sync::{Mutex, MutexGuard};

use super::{
    gateways::{POLL_INTERVAL, RETRY_INTERVAL},
    lookup::check_rows_supported,
};
use crate::{
    api::{ApiError, Code},
    daemon::node::NodeRuntime,
};

/// Checks that `ports` can be published on this host.
///
/// Rejects the overlay's own tunnel ports and IP addresses that the host does not have. Also
/// rejects ports that another process has bound, unless `caller_holds_ports` is set.
pub(super) fn check_ports(
    runtime: &NodeRuntime,
    ports: &[PublishedPort],
    caller_holds_ports: bool,
) -> Result<(), ApiError> {
    let settings = &runtime.view().settings;
    let underlay = [Some(settings.port), settings.esp_in_udp_port];
    for port in ports {
        let reject = |reason: &str, remedy| {
            Err(ApiError::new(
                Code::Conflict,
                format!("port {port} {reason}"),
                remedy,
            ))
        };
        if port.protocol == Protocol::Udp && underlay.contains(&Some(port.host.get())) {
            return reject(
                "is used by the overlay's own tunnels",
                "choose another port",
            );
        }
        let wildcards = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        for any in wildcards.into_iter().filter(|any| port.serves(*any)) {
            match try_bind(port, port.address.unwrap_or(any)).map_err(|error| error.kind()) {
                Err(ErrorKind::AddrInUse) if !caller_holds_ports => {
                    return reject(
                        "is in use by another process on this host",
                        "choose another port, or find the process with `ss -tulnp`",
                    );
                }
                Err(ErrorKind::AddrNotAvailable) => {
                    return reject(
                        "specifies an IP address that this host does not have",
                        "run `ip address` to list this host's addresses",
                    );
                }
                _ => {}
            }
        }
    }
    Ok(())
}

fn try_bind(port: &PublishedPort, address: IpAddr) -> std::io::Result<()> {
    let at = SocketAddr::new(address, port.host.get());
    let is_tcp = port.protocol == Protocol::Tcp;
    let socket = Socket::new(
        Domain::for_address(at),
        if is_tcp { Type::STREAM } else { Type::DGRAM },
        None,
    )?;
    // With `SO_REUSEADDR`, closed TCP connections in `TIME_WAIT` do not count as using the port.
    socket.set_reuse_address(is_tcp)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&at.into())
}

/// Requests the managers' permission (a grant) for each subnet that is routed to an endpoint of
/// this node, and releases this node's other grants. The caller must hold [`SubnetGrants::lock`].
pub(super) async fn sync_subnet_grants(runtime: &NodeRuntime) -> Result<(), ApiError> {
    let Some(write) =
        runtime.read(|machine| owned::pending_write(machine.view(), machine.endpoints().iter()))
    else {
        return Ok(());
    };
    check_rows_supported(runtime)?;
    let before = write.expected_versions.clone();
    runtime.upstream.propose(Command::WriteRows(write)).await?;
    runtime
        .wait_for_view(|view| {
            before
                .iter()
                .all(|(key, version)| view.rows.get(key).map_or(0, |row| row.version) != *version)
        })
        .await;
    runtime.wait_until_applied().await;
    Ok(())
}

/// Serializes the requests for subnets that are routed to this node's endpoints.
#[derive(Default)]
pub struct SubnetGrants {
    /// Held during a request to the managers to grant or release owned subnets.
    grant_lock: Mutex<()>,
}

impl SubnetGrants {
    /// Keeps other tasks from requesting or releasing grants until the guard is dropped.
    pub(super) async fn lock(&self) -> MutexGuard<'_, ()> {
        self.grant_lock.lock().await
    }

    /// Spawns a task that periodically calls [`sync_subnet_grants`]. This releases the grants that
    /// were left behind by a reboot or while the managers were unreachable.
    pub(super) fn spawn_grant_sync(self: &Arc<Self>, runtime: &Arc<NodeRuntime>) {
        let (grants, node) = (self.clone(), runtime.clone());
        runtime.spawn(async move {
            loop {
                let guard = grants.lock().await;
                let failed = sync_subnet_grants(&node).await.err();
                drop(guard);
                let pause = if failed.is_none() {
                    POLL_INTERVAL
                } else {
                    RETRY_INTERVAL
                };
                let problem = failed.map(|error| {
                    Message::from_display(&format_args!(
                        "failed to register the subnets routed to this node's endpoints with the \
                         managers: {error}"
                    ))
                });
                node.set_problem(ProblemCode::OWNED_SUBNETS_STALE, problem);
                tokio::time::sleep(pause).await;
            }
        });
    }
}
