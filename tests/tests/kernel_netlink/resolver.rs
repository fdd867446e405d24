//! Tests the DNS resolver that the agent runs inside containers, by sending it real DNS queries.

use std::{
    net::{Ipv4Addr, SocketAddr},
    os::fd::OwnedFd,
    str::FromStr as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use hickory_proto::{
    op::{Message, MessageType, OpCode, Query, ResponseCode},
    rr::{Name, RData, Record, RecordType, rdata},
};
use overlay_dataplane::desired::NetnsRef;
use overlay_dns::{ADDRESS, Dns, DnsError, ResolverMode, names::DnsNamesBuilder};
use overlay_ebpf::abi::Vni;
use overlay_kernel::namespaces::netns::Netns;
use overlay_syscalls::udp_sockets;
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream, UdpSocket},
    time::{sleep, timeout},
};

use super::namespace::{Namespace, command, in_new_netns, try_command};

const STANDALONE: ResolverMode = ResolverMode::Standalone;
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

pub fn vni(number: u32) -> Vni {
    Vni::new(number).unwrap()
}

/// Returns the DNS names for the tests: `web` exists in the networks blue and green, and `db` only
/// in green.
pub fn names() -> DnsNamesBuilder {
    let mut names = DnsNamesBuilder::default();
    for (number, name, subnet) in [
        (4096, "blue", "10.0.9.0/24"),
        (4097, "green", "10.0.10.0/24"),
    ] {
        names.add_network(vni(number), name, [subnet.parse().unwrap()]);
    }
    names.add_addresses(vni(4096), "web", false, [[10, 0, 9, 2].into()]);
    names.add_addresses(vni(4097), "web", false, [[10, 0, 10, 2].into()]);
    names.add_addresses(vni(4097), "db", false, [[10, 0, 10, 3].into()]);
    names
}

pub fn container() -> Namespace {
    let container = Namespace::new();
    container.command("ip link set lo up");
    container
}

/// Returns a DNS configuration that forwards to `upstream`, or to a closed loopback port if
/// `upstream` is `None`.
pub fn config(upstream: Option<SocketAddr>) -> overlay_config::Dns {
    let upstream = upstream.unwrap_or(([127, 0, 0, 1], 1).into());
    overlay_config::Dns {
        enabled: true,
        upstream: vec![upstream.to_string().try_into().unwrap()],
        ..overlay_config::Dns::default()
    }
}

/// Starts a resolver that serves [`names`] and forwards other queries to `upstream`.
fn start(upstream: Option<SocketAddr>) -> Dns {
    let dns = Dns::start(&config(upstream));
    dns.update(names().build());
    dns
}

pub fn query(name: &str, record_type: RecordType) -> Vec<u8> {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_str(name).unwrap(), record_type));
    message.to_vec().unwrap()
}

#[derive(Debug, Clone, Copy)]
pub enum DnsTransport {
    Udp,
    Tcp,
}

/// Sends a raw DNS message to the resolver in `netns`, and returns the response.
async fn send(
    netns: &NetnsRef,
    transport: DnsTransport,
    bytes: Vec<u8>,
) -> std::io::Result<Vec<u8>> {
    let exchange = async move || {
        let mut response = vec![0; 4096];
        match transport {
            DnsTransport::Udp => {
                let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
                socket.connect(ADDRESS).await?;
                socket.send(&bytes).await?;
                let len = socket.recv(&mut response).await?;
                response.truncate(len);
            }
            DnsTransport::Tcp => {
                let mut stream = TcpStream::connect(ADDRESS).await?;
                stream
                    .write_all(&(bytes.len() as u16).to_be_bytes())
                    .await?;
                stream.write_all(&bytes).await?;
                let len = stream.read_u16().await?;
                response.truncate(len.into());
                stream.read_exact(&mut response).await?;
            }
        }
        Ok(response)
    };
    Netns::open(netns)
        .unwrap()
        .run(async move || {
            timeout(QUERY_TIMEOUT, exchange())
                .await
                .unwrap_or(Err(std::io::ErrorKind::TimedOut.into()))
        })
        .await
        .unwrap()
}

pub async fn resolve(
    netns: &NetnsRef,
    transport: DnsTransport,
    name: &str,
) -> (ResponseCode, Vec<String>) {
    let record_type = match name.ends_with("arpa.") {
        true => RecordType::PTR,
        false => RecordType::A,
    };
    let response = send(netns, transport, query(name, record_type))
        .await
        .unwrap();
    let response = Message::from_vec(&response).unwrap();
    assert_eq!(response.id, 4711);
    let data = response
        .answers
        .iter()
        .map(|record| record.data.to_string());
    (response.response_code, data.collect())
}

pub fn answer_with(data: &str) -> (ResponseCode, Vec<String>) {
    (ResponseCode::NoError, vec![data.to_owned()])
}

pub fn empty_answer(code: ResponseCode) -> (ResponseCode, Vec<String>) {
    (code, vec![])
}

/// Starts a fake upstream DNS server that resolves every name to 203.0.113.1.
pub async fn start_upstream() -> SocketAddr {
    command("ip link set lo up");
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 2048];
        loop {
            let (len, from) = socket.recv_from(&mut buffer).await.unwrap();
            let mut response = Message::from_vec(&buffer[..len]).unwrap().into_response();
            let name = response.queries[0].name().clone();
            response.add_answer(Record::from_rdata(
                name,
                60,
                RData::A(rdata::A::new(203, 0, 113, 1)),
            ));
            socket
                .send_to(&response.to_vec().unwrap(), from)
                .await
                .unwrap();
        }
    });
    address
}

#[test]
fn resolver_answers_overlay_names_and_forwards_the_rest() {
    in_new_netns(|| async {
        let dns = start(Some(start_upstream().await));
        let (blue, green, both) = (container(), container(), container());
        let [blue, green, both] = [&blue, &green, &both].map(Namespace::netns_ref);
        dns.attach(&blue, vni(4096), "a", STANDALONE).await.unwrap();
        dns.attach(&green, vni(4097), "b", STANDALONE)
            .await
            .unwrap();
        dns.attach(&both, vni(4097), "c", STANDALONE).await.unwrap();
        dns.attach(&both, vni(4096), "c", STANDALONE).await.unwrap();
        for transport in [DnsTransport::Udp, DnsTransport::Tcp] {
            assert_eq!(
                resolve(&blue, transport, "web.").await,
                answer_with("10.0.9.2")
            );
            assert_eq!(
                resolve(&green, transport, "WEB.").await,
                answer_with("10.0.10.2")
            );
            assert_eq!(
                resolve(&both, transport, "web.").await,
                answer_with("10.0.10.2")
            );
            assert_eq!(
                resolve(&both, transport, "web.blue.").await,
                answer_with("10.0.9.2")
            );
            assert_eq!(
                resolve(&both, transport, "2.9.0.10.in-addr.arpa.").await,
                answer_with("web.blue.")
            );
            let missing = empty_answer(ResponseCode::NXDomain);
            assert_eq!(resolve(&blue, transport, "db.").await, missing);
        }
        assert_eq!(
            resolve(&blue, DnsTransport::Udp, "example.com.").await,
            answer_with("203.0.113.1")
        );
        // Detaching an endpoint hides its network's names. The resolver keeps running until the
        // container's last endpoint is detached.
        dns.detach(vni(4097), "c").await;
        assert_eq!(
            resolve(&both, DnsTransport::Udp, "web.").await,
            answer_with("10.0.9.2")
        );
        let mut names = names();
        names.add_addresses(vni(4096), "late", false, [[10, 0, 9, 9].into()]);
        dns.update(names.build());
        assert_eq!(
            resolve(&both, DnsTransport::Udp, "late.").await,
            answer_with("10.0.9.9")
        );
        assert_eq!(dns.resolver_count().await, 3);
        dns.stop().await;
        for netns in [blue, green, both] {
            wait_for_free_port(&netns).await;
            let error = send(&netns, DnsTransport::Udp, query("web.", RecordType::A)).await;
            assert_eq!(
                error.unwrap_err().kind(),
                std::io::ErrorKind::ConnectionRefused
            );
        }
    });
}

/// libc appends the search domain before it queries the bare name `web`, and the upstream server
/// can resolve the longer name. The endpoint must still take precedence.
#[test]
fn short_name_resolves_to_endpoint_despite_host_search_domain() {
    in_new_netns(|| async {
        // Use a private mount namespace, so that only this thread sees the replaced
        // `/etc/resolv.conf`.
        // SAFETY: `unshare` changes only the calling thread's namespace and accesses no memory.
        let done = unsafe { libc::unshare(libc::CLONE_NEWNS) };
        assert_eq!(done, 0, "{}", std::io::Error::last_os_error());
        command("mount --make-rprivate /");
        let file = std::env::temp_dir().join(format!("ovl-resolv-{}", std::process::id()));
        std::fs::write(&file, "nameserver 127.0.0.11\nsearch corp.example\n").unwrap();
        command(&format!("mount --bind {} /etc/resolv.conf", file.display()));
        std::fs::remove_file(file).unwrap();
        let dns = start(Some(start_upstream().await));
        let container = container();
        // libc queries IPv4 addresses only if the namespace has a non-loopback IPv4 address.
        container.command("ip address add 10.0.9.1/32 dev lo");
        dns.attach(&container.netns_ref(), vni(4096), "a", STANDALONE)
            .await
            .unwrap();
        let look_up = |name: &str| {
            let line = format!("nsenter --net={} getent ahostsv4 {name}", container.path());
            tokio::task::spawn_blocking(move || command(&line))
        };
        assert!(look_up("web").await.unwrap().starts_with("10.0.9.2 "));
        assert!(
            look_up("printer")
                .await
                .unwrap()
                .starts_with("203.0.113.1 ")
        );
    });
}

#[test]
fn resolver_responds_once_loopback_is_up() {
    in_new_netns(|| async {
        let dns = start(None);
        let container = Namespace::new();
        let netns = container.netns_ref();
        dns.attach(&netns, vni(4096), "a", STANDALONE)
            .await
            .unwrap();
        container.command("ip link set lo up");
        assert_eq!(
            resolve(&netns, DnsTransport::Udp, "web.").await,
            answer_with("10.0.9.2")
        );
        // The resolver must also survive loopback going down and up again.
        container.command("ip link set lo down");
        container.command("ip link set lo up");
        assert_eq!(
            resolve(&netns, DnsTransport::Tcp, "web.").await,
            answer_with("10.0.9.2")
        );
    });
}

/// Duplicates the descriptors of the resolver's two sockets, as the start of a child process does.
fn copy_sockets(container: &Namespace) -> [OwnedFd; 2] {
    let process = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
    ["ss -Hulnp", "ss -Htlnp"].map(|line| {
        let listing = container.command(line);
        let (_, rest) = listing.split_once("fd=").expect(&listing);
        let number = rest.split(')').next().unwrap().parse().unwrap();
        pidfd_getfd(&process, number, PidfdGetfdFlags::empty()).unwrap()
    })
}

/// Waits until no UDP socket has port 53. A child process of a concurrent test can keep a closed
/// socket bound for a moment.
async fn wait_for_free_port(netns: &NetnsRef) {
    let wait = async || {
        let started = Instant::now();
        while !udp_sockets::bound_to(53).unwrap().is_empty() {
            assert!(started.elapsed() < QUERY_TIMEOUT, "port 53 is in use");
            sleep(Duration::from_millis(5)).await;
        }
    };
    Netns::open(netns).unwrap().run(wait).await.unwrap();
}

#[test]
fn detach_releases_port_53_immediately() {
    in_new_netns(|| async {
        let dns = start(None);
        let container = container();
        let netns = container.netns_ref();
        // Attaching is idempotent.
        for transport in [DnsTransport::Udp, DnsTransport::Tcp] {
            dns.attach(&netns, vni(4096), "a", STANDALONE)
                .await
                .unwrap();
            assert_eq!(
                resolve(&netns, transport, "web.").await,
                answer_with("10.0.9.2")
            );
        }
        let [udp, _tcp] = copy_sockets(&container);
        tokio::spawn(async move {
            sleep(Duration::from_millis(200)).await;
            drop(udp);
        });
        dns.detach(vni(4096), "a").await;
        let bind = async || {
            UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53)).await.unwrap();
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, 53))
                .await
                .unwrap();
        };
        Netns::open(&netns).unwrap().run(bind).await.unwrap();
    });
}

#[test]
fn dns_resolver_attach_fails_while_container_listens_on_port_53() {
    in_new_netns(|| async {
        let dns = start(None);
        let container = container();
        let netns = container.netns_ref();
        let opened = Netns::open(&netns).unwrap();
        let bind = async || std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53));
        let own = opened.run(bind).await.unwrap().unwrap();
        let error = dns
            .attach(&netns, vni(4096), "a", STANDALONE)
            .await
            .unwrap_err();
        assert!(matches!(error, DnsError::Sockets { .. }), "{error}");
        assert!(
            error
                .to_string()
                .contains("is listening on UDP 127.0.0.11:53"),
            "{error}"
        );
        assert_eq!(dns.resolver_count().await, 0);
        drop(own);
        wait_for_free_port(&netns).await;
        dns.attach(&netns, vni(4096), "a", STANDALONE)
            .await
            .unwrap();
        assert_eq!(
            resolve(&netns, DnsTransport::Udp, "web.").await,
            answer_with("10.0.9.2")
        );
    });
}

#[test]
fn dns_resolver_attach_rejects_the_agents_own_namespace() {
    in_new_netns(|| async {
        let dns = start(None);
        let own = NetnsRef::Path("/proc/thread-self/ns/net".into());
        let error = dns
            .attach(&own, vni(4096), "a", STANDALONE)
            .await
            .unwrap_err();
        assert!(matches!(error, DnsError::HostNetns(_)), "{error}");
    });
}

#[test]
fn disabled_resolver_opens_no_sockets() {
    in_new_netns(|| async {
        let dns = Dns::start(&overlay_config::Dns {
            enabled: false,
            ..overlay_config::Dns::default()
        });
        let container = container();
        dns.attach(&container.netns_ref(), vni(4096), "a", STANDALONE)
            .await
            .unwrap();
        assert_eq!(container.command("ss -Htuln").trim(), "");
    });
}

/// Waits until the kernel has destroyed the namespace that contains the veth peer of `ovl-dns`, and
/// checks that its resolver has stopped.
pub async fn wait_for_namespace_removal(dns: &Dns) {
    let started = Instant::now();
    while try_command("ip link show ovl-dns").status.success() {
        // This can take long, because the kernel destroys the namespaces of all concurrent tests
        // sequentially.
        assert!(
            started.elapsed() < 6 * QUERY_TIMEOUT,
            "the namespace still exists"
        );
        sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(dns.resolver_count().await, 0);
}

#[test]
fn resolver_does_not_keep_a_deleted_namespace_alive() {
    in_new_netns(|| async {
        let dns = start(None);
        let name = format!("ovl-dns-{}", std::process::id());
        command(&format!("ip netns add {name}"));
        command(&format!(
            "ip link add ovl-dns type veth peer name eth0 netns {name}"
        ));
        let netns = NetnsRef::Name(name.clone());
        dns.attach(&netns, vni(4096), "a", STANDALONE)
            .await
            .unwrap();
        command(&format!("ip netns del {name}"));
        wait_for_namespace_removal(&dns).await;
        // A new namespace with the same name gets a new resolver.
        command(&format!("ip netns add {name}"));
        dns.attach(&netns, vni(4096), "a", STANDALONE)
            .await
            .unwrap();
        assert_eq!(dns.resolver_count().await, 1);
        dns.stop().await;
        command(&format!("ip netns del {name}"));
    });
}

#[test]
fn query_flood_from_one_container_does_not_starve_others() {
    in_new_netns(|| async {
        let dns = start(None);
        let (hostile, other) = (container(), container());
        let (hostile, other) = (hostile.netns_ref(), other.netns_ref());
        dns.attach(&hostile, vni(4096), "a", STANDALONE)
            .await
            .unwrap();
        dns.attach(&other, vni(4096), "b", STANDALONE)
            .await
            .unwrap();
        let answered = Arc::new(AtomicBool::new(false));
        let flood = std::thread::spawn({
            let answered = answered.clone();
            let opened = Netns::open(&hostile).unwrap();
            let query = query("web.", RecordType::A);
            move || {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .build()
                    .unwrap();
                runtime.block_on(opened.run(async move || {
                    let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
                    let mut sent = 0_u64;
                    while !answered.load(Ordering::Relaxed) {
                        let bytes: &[u8] = match sent % 2 {
                            0 => &query,
                            _ => &[0xff; 700],
                        };
                        sent += u64::from(socket.send_to(bytes, ADDRESS).is_ok());
                    }
                    sent
                }))
            }
        });
        let mut times = Vec::new();
        for _ in 0..20 {
            let started = Instant::now();
            assert_eq!(
                resolve(&other, DnsTransport::Udp, "web.").await,
                answer_with("10.0.9.2")
            );
            times.push(started.elapsed());
            sleep(Duration::from_millis(100)).await;
        }
        answered.store(true, Ordering::Relaxed);
        let sent = flood.join().unwrap().unwrap();
        assert!(sent > 2_000, "the flood sent only {sent} datagrams");
        // Check the median, because starvation would delay every query.
        times.sort_unstable();
        assert!(times[10] < Duration::from_secs(1), "{times:?}");
        assert_eq!(
            resolve(&hostile, DnsTransport::Tcp, "web.").await,
            answer_with("10.0.9.2")
        );
    });
}
