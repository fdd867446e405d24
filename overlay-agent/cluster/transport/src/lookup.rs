//! Looks up the DNS names of nodes and of the cluster's stores.
//!
//! The host's resolver does the work. The sockets of the C library cannot [bypass](route_bypass) an exit
//! route, so the agent itself queries a name server that the host reaches through such a route.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr, ToSocketAddrs as _},
    thread,
    time::Duration,
};

use hickory_proto::{
    op::{Message, MessageType, OpCode, Query},
    rr::{Name, RecordType},
};
use tokio::sync::oneshot;

use crate::route_bypass;

const HOSTS: &str = "/etc/hosts";
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The servers to which systemd-resolved forwards queries.
const FORWARDER_CONF: &str = "/run/systemd/resolve/resolv.conf";
const DNS_PORT: u16 = 53;
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of servers and of search domains that a lookup tries, as in the C library.
const MAX_SERVERS: usize = 3;
const MAX_SEARCH_DOMAINS: usize = 6;

/// Returns the addresses of `host`, which is a name or an address.
///
/// Uses its own thread, because an unreachable DNS server blocks a lookup for many seconds, and the
/// agent's exit would wait for Tokio's blocking pool.
pub async fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
    if let Ok(address) = host.trim_matches(['[', ']']).parse() {
        return Ok(vec![address]);
    }
    let (sender, receiver) = oneshot::channel();
    let name = host.to_owned();
    let thread = thread::Builder::new().name("lookup".into());
    thread.spawn(move || drop(sender.send(resolve_blocking(&name))))?;
    receiver.await.map_err(io::Error::other)?
}

/// Like [`resolve`], for `HOST:PORT`.
pub async fn resolve_with_port(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let parts = address.rsplit_once(':');
    let parts = parts.and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.ok_or_else(|| io::Error::other("the address has no valid port"))?;
    let found = resolve(host).await?.into_iter();
    Ok(found.map(|it| SocketAddr::new(it, port)).collect())
}

fn resolve_blocking(name: &str) -> io::Result<Vec<IpAddr>> {
    if let Some(found) = resolve_if_steered(RESOLV_CONF, name) {
        return Ok(found);
    }
    match (name, 0).to_socket_addrs() {
        Ok(found) => Ok(found.map(|it| it.ip().to_canonical()).collect()),
        // systemd-resolved comes first, because it may choose its servers by domain.
        Err(error) => resolve_if_steered(FORWARDER_CONF, name).ok_or(error),
    }
}

/// Queries the servers of the resolv.conf(5) file `path`, if a route applies to one of them.
fn resolve_if_steered(path: &str, name: &str) -> Option<Vec<IpAddr>> {
    let (config, _errors) = resolv_conf::Config::parse_with_errors(&fs::read(path).ok()?);
    let servers = config.nameservers.iter().take(MAX_SERVERS);
    let servers = Vec::from_iter(servers.map(|it| SocketAddr::new(it.into(), DNS_PORT)));
    if !servers.iter().any(|it| route_bypass::is_steered(*it))
        || is_in_hosts_file(&fs::read_to_string(HOSTS).unwrap_or_default(), name)
    {
        return None;
    }
    let names = candidates(name, &config);
    (names.iter()).find_map(|name| servers.iter().find_map(|it| query_addresses(*it, name)))
}

fn is_in_hosts_file(text: &str, name: &str) -> bool {
    let entries = text.lines().filter_map(|it| it.split('#').next());
    let mut names = entries.flat_map(|it| it.split_whitespace().skip(1));
    names.any(|it| it.eq_ignore_ascii_case(name.trim_end_matches('.')))
}

/// Returns the full names for `name`, in the order of resolv.conf(5).
fn candidates(name: &str, config: &resolv_conf::Config) -> Vec<Name> {
    let domains = config.get_last_search_or_domain().take(MAX_SEARCH_DOMAINS);
    let domains = domains.filter(|_| !name.ends_with('.'));
    let mut names = Vec::from_iter(domains.map(|it| format!("{name}.{it}")));
    let is_tried_first = name.matches('.').count() >= config.ndots as usize;
    let position = if is_tried_first { 0 } else { names.len() };
    names.insert(position, name.to_owned());
    let absolute = |name: &String| Name::from_ascii(format!("{}.", name.trim_end_matches('.')));
    names.iter().flat_map(absolute).collect()
}

/// Returns `None` if the server does not respond, or has no address for `name`.
fn query_addresses(server: SocketAddr, name: &Name) -> Option<Vec<IpAddr>> {
    let mut found = query(server, name, RecordType::A).ok()?;
    found.extend(query(server, name, RecordType::AAAA).unwrap_or_default());
    (!found.is_empty()).then_some(found)
}

fn query(server: SocketAddr, name: &Name, kind: RecordType) -> io::Result<Vec<IpAddr>> {
    let socket = route_bypass::connect_udp(server, true)?;
    socket.set_read_timeout(Some(QUERY_TIMEOUT))?;
    let mut request = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    request.metadata.recursion_desired = true;
    request.add_query(Query::query(name.clone(), kind));
    socket.send(&request.to_vec().map_err(io::Error::other)?)?;
    let mut buffer = [0; 512];
    let len = socket.recv(&mut buffer)?;
    let response = Message::from_vec(&buffer[..len]).map_err(io::Error::other)?;
    if response.metadata.id != request.metadata.id || response.queries != request.queries {
        return Err(io::Error::other("the response belongs to another query"));
    }
    let answers = response.answers.iter();
    Ok(answers.filter_map(|it| it.data.ip_addr()).collect())
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket};

    use hickory_proto::rr::{RData, Record};

    use super::*;

    #[test]
    fn search_domains_apply_in_the_order_of_the_c_library() {
        let config = resolv_conf::Config::parse("search a.test b.test\n").unwrap();
        let names = |name| Vec::from_iter(candidates(name, &config).iter().map(Name::to_string));
        assert_eq!(names("m"), ["m.a.test.", "m.b.test.", "m."]);
        assert_eq!(names("m.x"), ["m.x.", "m.x.a.test.", "m.x.b.test."]);
        assert_eq!(names("m.x."), ["m.x."]);
    }

    #[test]
    fn names_of_the_hosts_file_are_recognized() {
        let text = "192.0.2.1 one.test One # two.test\n#192.0.2.3 three.test\n";
        let listed = ["one.test.", "one", "two.test", "three.test", "192.0.2.1"];
        let listed = listed.map(|name| is_in_hosts_file(text, name));
        assert_eq!(listed, [true, true, false, false, false]);
    }

    #[test]
    fn only_the_response_to_the_own_query_counts() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let expected = Ipv4Addr::new(192, 0, 2, 7);
        let serving = thread::spawn(move || {
            for flipped_bits in [0, 1] {
                let mut buffer = [0; 512];
                let (len, client) = server.recv_from(&mut buffer).unwrap();
                let mut message = Message::from_vec(&buffer[..len]).unwrap();
                message.metadata.id ^= flipped_bits;
                message.metadata.message_type = MessageType::Response;
                let record = Record::from_rdata(Name::root(), 5, RData::A(expected.into()));
                message.answers.push(record);
                server.send_to(&message.to_vec().unwrap(), client).unwrap();
            }
        });
        let name = Name::from_ascii("m.test.").unwrap();
        assert_eq!(query_addresses(address, &name), Some(vec![expected.into()]));
        serving.join().unwrap();
    }
}
