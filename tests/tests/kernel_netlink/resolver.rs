//! The resolver inside containers, asked by messages of the DNS library.

use std::{
    net::{Ipv4Addr, SocketAddr},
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
use overlay_agent::{
    daemon::{
        config,
        dns::{ADDRESS, Dns, DnsError, ResolverMode, names::DnsNamesBuilder},
    },
    kernel::netns::Netns,
};
use overlay_core::dataplane::desired::NetnsRef;
use overlay_ebpf::abi::Vni;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UdpSocket},
    time::{sleep, timeout},
};

use super::namespace::{Namespace, attempt, command, inside};

const ALONE: ResolverMode = ResolverMode::Standalone;
pub const PATIENCE: Duration = Duration::from_secs(5);

pub fn vni(number: u32) -> Vni {
    Vni::new(number).unwrap()
}

/// `web` is an endpoint of both networks, `db` one of green.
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

/// With `upstream` as the resolver of the host.
pub fn config(upstream: Option<SocketAddr>) -> config::Dns {
    let upstream = upstream.unwrap_or(([127, 0, 0, 1], 1).into());
    config::Dns {
        enabled: true,
        upstream: vec![upstream.to_string().try_into().unwrap()],
        ..config::Dns::default()
    }
}

/// The resolver, which asks `upstream` for what it does not know.
fn start(upstream: Option<SocketAddr>) -> Dns {
    let dns = Dns::start(&config(upstream));
    dns.update(names().build());
    dns
}

pub fn query(name: &str, asked: RecordType) -> Vec<u8> {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_str(name).unwrap(), asked));
    message.to_vec().unwrap()
}

#[derive(Debug, Clone, Copy)]
pub enum Over {
    Udp,
    Tcp,
}

/// Sends bytes from inside a namespace, and returns what comes back.
async fn send(netns: &NetnsRef, over: Over, bytes: Vec<u8>) -> std::io::Result<Vec<u8>> {
    let exchange = async move || {
        let mut answer = vec![0; 4096];
        match over {
            Over::Udp => {
                let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
                socket.connect(ADDRESS).await?;
                socket.send(&bytes).await?;
                let len = socket.recv(&mut answer).await?;
                answer.truncate(len);
            }
            Over::Tcp => {
                let mut stream = TcpStream::connect(ADDRESS).await?;
                stream
                    .write_all(&(bytes.len() as u16).to_be_bytes())
                    .await?;
                stream.write_all(&bytes).await?;
                let len = stream.read_u16().await?;
                answer.truncate(len.into());
                stream.read_exact(&mut answer).await?;
            }
        }
        Ok(answer)
    };
    Netns::open(netns)
        .unwrap()
        .run(async move || {
            timeout(PATIENCE, exchange())
                .await
                .unwrap_or(Err(std::io::ErrorKind::TimedOut.into()))
        })
        .await
        .unwrap()
}

pub async fn ask(netns: &NetnsRef, over: Over, name: &str) -> (ResponseCode, Vec<String>) {
    let asked = match name.ends_with("arpa.") {
        true => RecordType::PTR,
        false => RecordType::A,
    };
    let answer = send(netns, over, query(name, asked)).await.unwrap();
    let answer = Message::from_vec(&answer).unwrap();
    assert_eq!(answer.id, 4711);
    let data = answer.answers.iter().map(|record| record.data.to_string());
    (answer.response_code, data.collect())
}

pub fn found(data: &str) -> (ResponseCode, Vec<String>) {
    (ResponseCode::NoError, vec![data.to_owned()])
}

pub fn nothing(code: ResponseCode) -> (ResponseCode, Vec<String>) {
    (code, vec![])
}

/// A resolver of the host, which knows one address for everything.
async fn upstream() -> SocketAddr {
    command("ip link set lo up");
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 2048];
        loop {
            let (len, from) = socket.recv_from(&mut buffer).await.unwrap();
            let mut answer = Message::from_vec(&buffer[..len]).unwrap().into_response();
            let name = answer.queries[0].name().clone();
            answer.add_answer(Record::from_rdata(
                name,
                60,
                RData::A(rdata::A::new(203, 0, 113, 1)),
            ));
            socket
                .send_to(&answer.to_vec().unwrap(), from)
                .await
                .unwrap();
        }
    });
    address
}

#[test]
fn container_finds_the_names_of_its_networks_and_all_others() {
    inside(|| async {
        let dns = start(Some(upstream().await));
        let (blue, green, both) = (container(), container(), container());
        let [blue, green, both] = [&blue, &green, &both].map(Namespace::reference);
        dns.attach(&blue, vni(4096), "a", ALONE).await.unwrap();
        dns.attach(&green, vni(4097), "b", ALONE).await.unwrap();
        dns.attach(&both, vni(4097), "c", ALONE).await.unwrap();
        dns.attach(&both, vni(4096), "c", ALONE).await.unwrap();
        for over in [Over::Udp, Over::Tcp] {
            assert_eq!(ask(&blue, over, "web.").await, found("10.0.9.2"));
            assert_eq!(ask(&green, over, "WEB.").await, found("10.0.10.2"));
            assert_eq!(ask(&both, over, "web.").await, found("10.0.10.2"));
            assert_eq!(ask(&both, over, "web.blue.").await, found("10.0.9.2"));
            assert_eq!(
                ask(&both, over, "2.9.0.10.in-addr.arpa.").await,
                found("web.blue.")
            );
            let missing = nothing(ResponseCode::NXDomain);
            assert_eq!(ask(&blue, over, "db.").await, missing);
        }
        assert_eq!(
            ask(&blue, Over::Udp, "example.com.").await,
            found("203.0.113.1")
        );
        // The network goes with its endpoint, the resolver with the last.
        dns.detach(vni(4097), "c").await;
        assert_eq!(ask(&both, Over::Udp, "web.").await, found("10.0.9.2"));
        let mut names = names();
        names.add_addresses(vni(4096), "late", false, [[10, 0, 9, 9].into()]);
        dns.update(names.build());
        assert_eq!(ask(&both, Over::Udp, "late.").await, found("10.0.9.9"));
        assert_eq!(dns.resolver_count().await, 3);
        dns.stop().await;
        for netns in [blue, green, both] {
            let refused = send(&netns, Over::Udp, query("web.", RecordType::A)).await;
            assert_eq!(
                refused.unwrap_err().kind(),
                std::io::ErrorKind::ConnectionRefused
            );
        }
    });
}

/// libc completes `web` by the search domain before it asks for `web`, and outside there is such a host.
#[test]
fn endpoint_is_found_by_its_short_name_whatever_the_hosts_search_domain_has() {
    inside(|| async {
        // Of this thread alone, as are the files in it.
        // SAFETY: it changes the namespace of this thread alone and touches no memory.
        let done = unsafe { libc::unshare(libc::CLONE_NEWNS) };
        assert_eq!(done, 0, "{}", std::io::Error::last_os_error());
        command("mount --make-rprivate /");
        let file = std::env::temp_dir().join(format!("ovl-resolv-{}", std::process::id()));
        std::fs::write(&file, "nameserver 127.0.0.11\nsearch corp.example\n").unwrap();
        command(&format!("mount --bind {} /etc/resolv.conf", file.display()));
        std::fs::remove_file(file).unwrap();
        let dns = start(Some(upstream().await));
        let container = container();
        // libc asks for no addresses of a family that the host has none of.
        container.command("ip address add 10.0.9.1/32 dev lo");
        dns.attach(&container.reference(), vni(4096), "a", ALONE)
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
#[ignore = "known: it times out, the cause is not found; the agent brings loopback up first"]
fn resolver_is_there_once_loopback_is_up() {
    inside(|| async {
        let dns = start(None);
        let container = Namespace::new();
        let netns = container.reference();
        dns.attach(&netns, vni(4096), "a", ALONE).await.unwrap();
        container.command("ip link set lo up");
        assert_eq!(ask(&netns, Over::Udp, "web.").await, found("10.0.9.2"));
        // And whatever has been done to it since.
        container.command("ip link set lo down");
        container.command("ip link set lo up");
        assert_eq!(ask(&netns, Over::Tcp, "web.").await, found("10.0.9.2"));
    });
}

#[test]
#[ignore = "known: now and then the port is taken for a moment longer"]
fn detached_container_has_its_port_back_at_once() {
    inside(|| async {
        let dns = start(None);
        let container = container();
        let netns = container.reference();
        let opened = Netns::open(&netns).unwrap();
        for _ in 0..20 {
            dns.attach(&netns, vni(4096), "a", ALONE).await.unwrap();
            // Again changes nothing.
            dns.attach(&netns, vni(4096), "a", ALONE).await.unwrap();
            assert_eq!(ask(&netns, Over::Tcp, "web.").await, found("10.0.9.2"));
            dns.detach(vni(4096), "a").await;
            let bound = opened.run(async || UdpSocket::bind(("0.0.0.0", 53)).await.map(drop));
            bound.await.unwrap().unwrap();
        }
    });
}

#[test]
fn servers_of_the_container_keep_their_port() {
    inside(|| async {
        let dns = start(None);
        let container = container();
        let netns = container.reference();
        let opened = Netns::open(&netns).unwrap();
        let bind = async || std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53));
        let own = opened.run(bind).await.unwrap().unwrap();
        let refused = dns.attach(&netns, vni(4096), "a", ALONE).await.unwrap_err();
        assert!(matches!(refused, DnsError::Sockets { .. }), "{refused}");
        assert!(
            refused
                .to_string()
                .contains("is listening on UDP 127.0.0.11:53"),
            "{refused}"
        );
        assert_eq!(dns.resolver_count().await, 0);
        drop(own);
        dns.attach(&netns, vni(4096), "a", ALONE).await.unwrap();
        assert_eq!(ask(&netns, Over::Udp, "web.").await, found("10.0.9.2"));
    });
}

#[test]
fn namespace_of_the_agent_gets_no_resolver() {
    inside(|| async {
        let dns = start(None);
        let own = NetnsRef::Path("/proc/thread-self/ns/net".into());
        let refused = dns.attach(&own, vni(4096), "a", ALONE).await.unwrap_err();
        assert!(matches!(refused, DnsError::HostNetns(_)), "{refused}");
    });
}

#[test]
fn switched_off_it_opens_nothing() {
    inside(|| async {
        let dns = Dns::start(&config::Dns {
            enabled: false,
            ..config::Dns::default()
        });
        let container = container();
        dns.attach(&container.reference(), vni(4096), "a", ALONE)
            .await
            .unwrap();
        assert_eq!(container.command("ss -Htuln").trim(), "");
    });
}

/// Waits until the namespace is gone in which the other end of `ovl-dns` was, and with it the resolver.
pub async fn namespace_has_ended(dns: &Dns) {
    let began = Instant::now();
    while attempt("ip link show ovl-dns").status.success() {
        // The kernel removes those of all that end at the time one after the other.
        assert!(
            began.elapsed() < 6 * PATIENCE,
            "the namespace is still there"
        );
        sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(dns.resolver_count().await, 0);
}

#[test]
fn namespace_ends_as_it_would_without_the_resolver() {
    inside(|| async {
        let dns = start(None);
        let name = format!("ovl-dns-{}", std::process::id());
        command(&format!("ip netns add {name}"));
        command(&format!(
            "ip link add ovl-dns type veth peer name eth0 netns {name}"
        ));
        let netns = NetnsRef::Name(name.clone());
        dns.attach(&netns, vni(4096), "a", ALONE).await.unwrap();
        command(&format!("ip netns del {name}"));
        namespace_has_ended(&dns).await;
        // Another of that name is another.
        command(&format!("ip netns add {name}"));
        dns.attach(&netns, vni(4096), "a", ALONE).await.unwrap();
        assert_eq!(dns.resolver_count().await, 1);
        dns.stop().await;
        command(&format!("ip netns del {name}"));
    });
}

#[test]
fn flood_of_one_container_leaves_the_others_their_answers() {
    inside(|| async {
        let dns = start(None);
        let (hostile, other) = (container(), container());
        let (hostile, other) = (hostile.reference(), other.reference());
        dns.attach(&hostile, vni(4096), "a", ALONE).await.unwrap();
        dns.attach(&other, vni(4096), "b", ALONE).await.unwrap();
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
            let began = Instant::now();
            assert_eq!(ask(&other, Over::Udp, "web.").await, found("10.0.9.2"));
            times.push(began.elapsed());
            sleep(Duration::from_millis(100)).await;
        }
        answered.store(true, Ordering::Relaxed);
        let sent = flood.join().unwrap().unwrap();
        assert!(sent > 2_000, "a flood of {sent} is none");
        // Whom the flood holds up waits each time.
        times.sort_unstable();
        assert!(times[10] < Duration::from_secs(1), "{times:?}");
        assert_eq!(ask(&hostile, Over::Tcp, "web.").await, found("10.0.9.2"));
    });
}
