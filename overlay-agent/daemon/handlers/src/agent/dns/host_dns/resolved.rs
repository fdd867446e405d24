//! Reads and changes the settings of systemd-resolved.
//!
//! The calls use `busctl`, because `resolvectl` makes D-Bus start a service that the administrator
//! has stopped.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{BufRead as _, BufReader},
    net::IpAddr,
    os::unix::fs::MetadataExt as _,
    process::Command,
    time::Duration,
};

use overlay_primitives::ownership::Owned;
use overlay_subprocess::Limits;
use tokio::task::spawn_blocking;

use super::{
    plan::{Change, ResolvedLink},
    properties::{Domain, GlobalSettings, LinkSettings, Server, parse_reply},
};

const SERVICE: &str = "org.freedesktop.resolve1";
const MANAGER_PATH: &str = "/org/freedesktop/resolve1";
const MANAGER: &str = "org.freedesktop.resolve1.Manager";
/// The service's socket. The file remains after the service has stopped.
const SOCKET: &str = "/run/systemd/resolve/io.systemd.Resolve";
/// The service replaces a file in one of these directories when it starts and when a link changes.
const STATE_DIRECTORIES: [&str; 2] = ["/run/systemd/resolve", "/run/systemd/resolve/netif"];
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(10),
    stdout_bytes: 4 << 20,
};

/// A value that changes with the service's settings, and that is cheap to read.
pub(super) type ChangeStamp = [Option<(i64, i64)>; 2];

pub(super) fn change_stamp() -> ChangeStamp {
    STATE_DIRECTORIES.map(|path| {
        fs::metadata(path)
            .ok()
            .map(|it| (it.ctime(), it.ctime_nsec()))
    })
}

/// Whether the service's socket is open in the agent's network namespace. In another namespace, the
/// ifindex of the agent's device would select a different device.
fn is_listening() -> bool {
    let has_socket = |table| {
        let mut lines = BufReader::new(table).split(b'\n').map_while(Result::ok);
        lines.any(|line| line.ends_with(SOCKET.as_bytes()))
    };
    fs::exists(SOCKET).unwrap_or(false)
        && File::open("/proc/thread-self/net/unix").is_ok_and(has_socket)
}

/// Returns `None` if the service is not running.
pub(super) async fn read_global() -> Result<Option<GlobalSettings>, String> {
    if !spawn_blocking(is_listening).await.unwrap_or(false) {
        return Ok(None);
    }
    match read_properties(MANAGER_PATH, MANAGER).await {
        Ok(json) => GlobalSettings::parse(&json).map(Some),
        // With socket activation, systemd keeps the socket open while the service is stopped.
        Err(error) => {
            let bus = "org.freedesktop.DBus";
            let reply = call([bus, "/", bus], "NameHasOwner", words(["s", SERVICE])).await;
            match reply.and_then(|json| parse_reply::<bool>(&json)) {
                Ok(false) => Ok(None),
                _ => Err(error),
            }
        }
    }
}

pub(super) async fn read_link(ifindex: u32) -> Result<LinkSettings, String> {
    // An object path escapes a leading digit as `_` and its hexadecimal code.
    let path = format!("{MANAGER_PATH}/link/_3{ifindex}");
    LinkSettings::parse(&read_properties(&path, "org.freedesktop.resolve1.Link").await?)
}

async fn read_properties(path: &str, interface: &str) -> Result<Vec<u8>, String> {
    let object = [SERVICE, path, "org.freedesktop.DBus.Properties"];
    call(object, "GetAll", words(["s", interface])).await
}

/// Overwrites or reverts a setting of one of the overlay's links.
pub(super) async fn apply(link: &Owned<ResolvedLink>, change: &Change) -> Result<(), String> {
    let (method, signature, values) = match change {
        Change::DisableDefaultRoute => ("SetLinkDefaultRoute", "ib", words(["false"])),
        Change::DisableDnssec => ("SetLinkDNSSEC", "is", words(["no"])),
        Change::DisableTls => ("SetLinkDNSOverTLS", "is", words(["no"])),
        Change::SetDomains(domains) => ("SetLinkDomains", "ia(sb)", encode_domains(domains)),
        Change::SetServers(servers) => ("SetLinkDNSEx", "ia(iayqs)", encode_servers(servers)),
        Change::Revert => ("RevertLink", "i", Vec::new()),
    };
    let arguments = [words([signature, &link.ifindex.to_string()]), values].concat();
    let object = [SERVICE, MANAGER_PATH, MANAGER];
    call(object, method, arguments).await.map(drop)
}

fn encode_domains(domains: &BTreeSet<Domain>) -> Vec<String> {
    let mut encoded = vec![domains.len().to_string()];
    for domain in domains {
        encoded.extend([domain.name.clone(), domain.is_routing_only.to_string()]);
    }
    encoded
}

fn encode_servers(servers: &[Server]) -> Vec<String> {
    let mut encoded = vec![servers.len().to_string()];
    for Server { address, name } in servers {
        let (family, octets) = match address.ip() {
            IpAddr::V4(ip) => (libc::AF_INET, ip.octets().to_vec()),
            IpAddr::V6(ip) => (libc::AF_INET6, ip.octets().to_vec()),
        };
        encoded.extend([family.to_string(), octets.len().to_string()]);
        encoded.extend(octets.iter().map(u8::to_string));
        encoded.extend([address.port().to_string(), name.clone()]);
    }
    encoded
}

fn words<const N: usize>(words: [&str; N]) -> Vec<String> {
    words.map(str::to_owned).into()
}

/// Calls a method of `object`, which is a service, a path and an interface. Returns the reply as JSON.
async fn call(object: [&str; 3], method: &str, arguments: Vec<String>) -> Result<Vec<u8>, String> {
    let mut command = Command::new("busctl");
    command.args(["--auto-start=no", "--json=short", "--", "call"]);
    command.args(object).arg(method).args(arguments);
    let result = spawn_blocking(move || overlay_subprocess::run(&mut command, &[], LIMITS)).await;
    match result.map_err(|error| error.to_string())? {
        Ok(output) if output.status.success() => Ok(output.stdout),
        Ok(output) => Err(format!("{method} failed: {}", output.failure_reason())),
        Err(error) => Err(format!("`busctl` {error}")),
    }
}
