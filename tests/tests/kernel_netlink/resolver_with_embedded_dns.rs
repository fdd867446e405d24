//! Tests the DNS resolver inside Docker containers, using a fake of Docker's embedded DNS server
//! and its NAT rules.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    time::{Duration, Instant},
};

use hickory_proto::{
    op::{Message, ResponseCode},
    rr::{Name, RData, Record, RecordType, rdata},
};
use overlay_dataplane::desired::NetnsRef;
use overlay_dns::{ADDRESS, Dns, ResolverMode, forward::ForwardLimits, serve::DnsLimits};
use overlay_kernel::namespaces::netns::Netns;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::{
    namespace::{Namespace, command, in_new_netns, try_command},
    resolver::{
        DnsTransport, QUERY_TIMEOUT, answer_with, config, container, empty_answer, names, query,
        resolve, start_upstream, vni, wait_for_namespace_removal,
    },
};

const WITH_EMBEDDED_DNS: ResolverMode = ResolverMode::WithEmbeddedDns;

/// The firewall backend with which Docker redirects port 53 to its embedded DNS server. The
/// daemon's configuration selects the backend.
#[derive(Debug, Clone, Copy)]
enum NatBackend {
    Iptables,
    Nftables,
}

impl NatBackend {
    /// Installs Docker's DNS redirection rules. Docker does this when the container starts and
    /// whenever it joins another network.
    fn install_rules(self, container: &Namespace, [udp, tcp]: [SocketAddr; 2]) {
        let [udp_port, tcp_port] = [udp, tcp].map(|address| address.port());
        match self {
            Self::Iptables => {
                let flushed = try_command(&format!(
                    "nsenter --net={} iptables -t nat -F DOCKER_OUTPUT",
                    container.path()
                ));
                let chains = [
                    ("OUTPUT", "DOCKER_OUTPUT"),
                    ("POSTROUTING", "DOCKER_POSTROUTING"),
                ];
                for (hook, chain) in chains {
                    if flushed.status.success() {
                        container.command(&format!("iptables -t nat -F {chain}"));
                    } else {
                        container.command(&format!("iptables -t nat -N {chain}"));
                        container.command(&format!(
                            "iptables -t nat -I {hook} -d 127.0.0.11 -j {chain}"
                        ));
                    }
                }
                for rule in [
                    format!(
                        "DOCKER_OUTPUT -d 127.0.0.11 -p udp --dport 53 -j DNAT --to-destination {udp}"
                    ),
                    format!(
                        "DOCKER_POSTROUTING -s 127.0.0.11 -p udp --sport {udp_port} -j SNAT --to-source :53"
                    ),
                    format!(
                        "DOCKER_OUTPUT -d 127.0.0.11 -p tcp --dport 53 -j DNAT --to-destination {tcp}"
                    ),
                    format!(
                        "DOCKER_POSTROUTING -s 127.0.0.11 -p tcp --sport {tcp_port} -j SNAT --to-source :53"
                    ),
                ] {
                    container.command(&format!("iptables -t nat -I {rule}"));
                }
            }
            Self::Nftables => {
                container.command(&format!(
                    "nft add table ip docker-dns ; delete table ip docker-dns ; add table ip docker-dns ; \
                     add chain ip docker-dns dns-dnat {{ type nat hook output priority -100 ; }} ; \
                     add rule ip docker-dns dns-dnat ip daddr 127.0.0.11 udp dport 53 counter dnat to {udp} ; \
                     add rule ip docker-dns dns-dnat ip daddr 127.0.0.11 tcp dport 53 counter dnat to {tcp} ; \
                     add chain ip docker-dns dns-snat {{ type nat hook postrouting priority 100 ; }} ; \
                     add rule ip docker-dns dns-snat ip saddr 127.0.0.11 udp sport {udp_port} counter snat to :53 ; \
                     add rule ip docker-dns dns-snat ip saddr 127.0.0.11 tcp sport {tcp_port} counter snat to :53"
                ));
            }
        }
    }
}

/// A fake of Docker's embedded DNS server. Dropping it stops the server, but leaves its NAT rules
/// installed.
struct FakeDockerDns([JoinHandle<()>; 2]);

impl FakeDockerDns {
    async fn start(container: &Namespace, backend: NatBackend) -> Self {
        let opened = Netns::open(&container.netns_ref()).unwrap();
        let open = async || {
            let any = (Ipv4Addr::new(127, 0, 0, 11), 0);
            (
                UdpSocket::bind(any).unwrap(),
                TcpListener::bind(any).unwrap(),
            )
        };
        let (udp, tcp) = opened.run(open).await.unwrap();
        backend.install_rules(
            container,
            [udp.local_addr().unwrap(), tcp.local_addr().unwrap()],
        );
        udp.set_nonblocking(true).unwrap();
        tcp.set_nonblocking(true).unwrap();
        let udp = tokio::net::UdpSocket::from_std(udp).unwrap();
        let tcp = tokio::net::TcpListener::from_std(tcp).unwrap();
        let over_udp = async move {
            let mut buffer = [0; 2048];
            loop {
                let (len, from) = udp.recv_from(&mut buffer).await.unwrap();
                if let Some(response) = fake_response(&buffer[..len]) {
                    udp.send_to(&response, from).await.unwrap();
                }
            }
        };
        let over_tcp = async move {
            loop {
                let (mut stream, _) = tcp.accept().await.unwrap();
                let mut query = vec![0; stream.read_u16().await.unwrap().into()];
                stream.read_exact(&mut query).await.unwrap();
                if let Some(response) = fake_response(&query) {
                    stream.write_u16(response.len() as u16).await.unwrap();
                    stream.write_all(&response).await.unwrap();
                }
            }
        };
        Self([tokio::spawn(over_udp), tokio::spawn(over_tcp)])
    }
}

impl Drop for FakeDockerDns {
    fn drop(&mut self) {
        for task in &self.0 {
            task.abort();
        }
    }
}

/// Returns the fake server's response to `query`. The server knows a few containers and one
/// external name, and never responds to a query for `slow.`.
fn fake_response(query: &[u8]) -> Option<Vec<u8>> {
    let mut response = Message::from_vec(query).unwrap().into_response();
    let name = response.queries[0].name().clone();
    let data = match name.to_string().as_str() {
        "slow." => return None,
        "web." => RData::A(rdata::A::new(172, 18, 0, 9)),
        "redis." => RData::A(rdata::A::new(172, 18, 0, 2)),
        "example.com." => RData::A(rdata::A::new(203, 0, 113, 7)),
        "77.9.0.10.in-addr.arpa." => {
            RData::PTR(rdata::PTR(Name::from_ascii("redis.bridge.").unwrap()))
        }
        _ => {
            response.metadata.response_code = ResponseCode::NXDomain;
            return Some(response.to_vec().unwrap());
        }
    };
    response.add_answer(Record::from_rdata(name, 60, data));
    Some(response.to_vec().unwrap())
}

fn start(total_timeout: Duration) -> Dns {
    let limits = ForwardLimits {
        total_timeout,
        ..ForwardLimits::default()
    };
    let dns = Dns::with_limits(&config(None), limits, DnsLimits::default());
    dns.update(names().build());
    dns
}

/// Simulates an agent crash by dropping the resolver, and waits until the resolver's nftables table
/// has disappeared.
async fn crash(dns: Dns, container: &Namespace) {
    drop(dns);
    let started = Instant::now();
    while container.command("nft list tables").contains("overlay_dns") {
        assert!(
            started.elapsed() < QUERY_TIMEOUT,
            "the nftables table still exists"
        );
        sleep(Duration::from_millis(5)).await;
    }
}

/// Opens a UDP socket in `netns` that is connected to the resolver. A source `port` of 0 selects an
/// ephemeral port.
async fn client(netns: &Netns, port: u16) -> tokio::net::UdpSocket {
    let open = async move || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
        socket.connect(ADDRESS).unwrap();
        socket.set_nonblocking(true).unwrap();
        socket
    };
    tokio::net::UdpSocket::from_std(netns.run(open).await.unwrap()).unwrap()
}

async fn resolve_web(socket: &tokio::net::UdpSocket) -> String {
    socket.send(&query("web.", RecordType::A)).await.unwrap();
    let mut response = [0; 512];
    let len = socket.recv(&mut response).await.unwrap();
    let response = Message::from_vec(&response[..len]).unwrap();
    response.answers[0].data.to_string()
}

async fn assert_resolves_overlay_and_docker_names(netns: &NetnsRef) {
    for transport in [DnsTransport::Udp, DnsTransport::Tcp] {
        for (name, data) in [
            ("web.", "10.0.9.2"),
            ("web.blue.", "10.0.9.2"),
            ("redis.", "172.18.0.2"),
            ("example.com.", "203.0.113.7"),
            ("2.9.0.10.in-addr.arpa.", "web.blue."),
            ("77.9.0.10.in-addr.arpa.", "redis.bridge."),
        ] {
            assert_eq!(
                resolve(netns, transport, name).await,
                answer_with(data),
                "{name}"
            );
        }
        let missing = empty_answer(ResponseCode::NXDomain);
        assert_eq!(resolve(netns, transport, "printer.").await, missing);
    }
}

#[test]
fn docker_container_resolves_overlay_and_embedded_dns_names() {
    in_new_netns(|| async {
        let dns = start(QUERY_TIMEOUT);
        for rules in [NatBackend::Iptables, NatBackend::Nftables] {
            let container = container();
            let netns = container.netns_ref();
            let docker_dns = FakeDockerDns::start(&container, rules).await;
            let before = container.command("nft list ruleset");
            // Attaching is idempotent.
            for _ in 0..2 {
                dns.attach(&netns, vni(4096), "a", WITH_EMBEDDED_DNS)
                    .await
                    .unwrap();
                assert_resolves_overlay_and_docker_names(&netns).await;
            }
            // Simulate Docker restarting its DNS server and rewriting its rules, as when the
            // container joins another network.
            drop(docker_dns);
            let _docker_dns = FakeDockerDns::start(&container, rules).await;
            assert_resolves_overlay_and_docker_names(&netns).await;
            // The container can still bind port 53 for its own DNS server.
            let opened = Netns::open(&netns).unwrap();
            let bound = opened.run(async || UdpSocket::bind(("0.0.0.0", 53)).map(drop));
            bound.await.unwrap().unwrap();
            // After the last endpoint is detached, Docker's server handles the queries again.
            dns.detach(vni(4096), "a").await;
            assert_eq!(
                resolve(&netns, DnsTransport::Udp, "web.").await,
                answer_with("172.18.0.9")
            );
            assert_eq!(
                resolve(&netns, DnsTransport::Tcp, "redis.").await,
                answer_with("172.18.0.2")
            );
            let tables = |rules: &str| rules.matches("table").count();
            let after = container.command("nft list ruleset");
            assert_eq!(tables(&after), tables(&before), "{after}");
        }
    });
}

#[test]
fn endpoints_resolve_through_embedded_dns_only_where_it_exists() {
    in_new_netns(|| async {
        let dns = Dns::start(&config(Some(start_upstream().await)));
        dns.update(names().build());
        let (from_host, from_docker) = (answer_with("203.0.113.1"), answer_with("203.0.113.7"));
        let [without, with] = [container(), container()];
        let netns = without.netns_ref();
        dns.attach(&netns, vni(4096), "a", ResolverMode::DetectEmbeddedDns)
            .await
            .unwrap();
        let outside = resolve(&netns, DnsTransport::Udp, "example.com.").await;
        assert_eq!(outside, from_host);
        for transport in [DnsTransport::Udp, DnsTransport::Tcp] {
            let endpoint = resolve(&netns, transport, "web.").await;
            assert_eq!(endpoint, answer_with("10.0.9.2"));
        }
        // The container joins a network of Docker later.
        let _late = FakeDockerDns::start(&without, NatBackend::Nftables).await;
        let started = Instant::now();
        while resolve(&netns, DnsTransport::Udp, "example.com.").await != from_docker {
            assert!(started.elapsed() < QUERY_TIMEOUT, "the server is not used");
            sleep(Duration::from_millis(100)).await;
        }
        assert_resolves_overlay_and_docker_names(&netns).await;
        // Nothing but the server shows that this namespace belongs to Docker.
        let _early = FakeDockerDns::start(&with, NatBackend::Nftables).await;
        dns.attach(&with.netns_ref(), vni(4096), "b", ResolverMode::Standalone)
            .await
            .unwrap();
        assert_resolves_overlay_and_docker_names(&with.netns_ref()).await;
    });
}

#[test]
fn endpoints_resolve_while_embedded_dns_is_slow_or_down() {
    in_new_netns(|| async {
        let dns = start(Duration::from_millis(300));
        let container = container();
        let netns = container.netns_ref();
        let docker_dns = FakeDockerDns::start(&container, NatBackend::Iptables).await;
        dns.attach(&netns, vni(4096), "a", WITH_EMBEDDED_DNS)
            .await
            .unwrap();
        let failure = empty_answer(ResponseCode::ServFail);
        let fails = async |name| {
            for transport in [DnsTransport::Udp, DnsTransport::Tcp] {
                let started = Instant::now();
                assert_eq!(resolve(&netns, transport, name).await, failure, "{name}");
                // The query must fail sooner than the default timeout of 4.5 seconds.
                assert!(started.elapsed() < Duration::from_secs(4), "{name}");
                assert_eq!(
                    resolve(&netns, transport, "web.").await,
                    answer_with("10.0.9.2")
                );
            }
        };
        fails("slow.").await;
        drop(docker_dns);
        fails("redis.").await;
    });
}

#[test]
fn docker_dns_takes_over_when_the_agent_is_down() {
    in_new_netns(|| async {
        let container = container();
        let netns = container.netns_ref();
        let _docker_dns = FakeDockerDns::start(&container, NatBackend::Nftables).await;
        let dns = start(QUERY_TIMEOUT);
        dns.attach(&netns, vni(4096), "a", WITH_EMBEDDED_DNS)
            .await
            .unwrap();
        // A process in the container cannot remove the resolver's table by flushing the ruleset.
        container.command("nft flush ruleset");
        assert_eq!(
            resolve(&netns, DnsTransport::Udp, "web.").await,
            answer_with("10.0.9.2")
        );
        let _docker_dns = FakeDockerDns::start(&container, NatBackend::Nftables).await;
        crash(dns, &container).await;
        assert_eq!(
            resolve(&netns, DnsTransport::Udp, "web.").await,
            answer_with("172.18.0.9")
        );
    });
}

/// Docker's DNS server knows only the containers on its own host. Its NXDOMAIN for a remote
/// container must not reach clients, because they do not retry after NXDOMAIN.
#[test]
fn nxdomain_is_suppressed_while_the_agent_is_down() {
    in_new_netns(|| async {
        for rules in [NatBackend::Iptables, NatBackend::Nftables] {
            let container = container();
            let netns = container.netns_ref();
            let _docker_dns = FakeDockerDns::start(&container, rules).await;
            let missing = async || resolve(&netns, DnsTransport::Udp, "printer.").await;
            for earlier_agents in 0..2 {
                let dns = start(QUERY_TIMEOUT);
                dns.attach(&netns, vni(4096), "a", WITH_EMBEDDED_DNS)
                    .await
                    .unwrap();
                assert_eq!(missing().await, empty_answer(ResponseCode::NXDomain));
                // An agent reports the drops from the time before its start.
                assert_eq!(dropped_responses(&dns).await, earlier_agents);
                crash(dns, &container).await;
                let unanswered = timeout(Duration::from_millis(500), missing()).await;
                assert!(unanswered.is_err(), "{unanswered:?}");
                assert_eq!(
                    resolve(&netns, DnsTransport::Udp, "redis.").await,
                    answer_with("172.18.0.2")
                );
            }
            // After the last endpoint is detached, Docker's NXDOMAIN responses reach the container
            // again.
            let dns = start(QUERY_TIMEOUT);
            dns.attach(&netns, vni(4096), "a", WITH_EMBEDDED_DNS)
                .await
                .unwrap();
            dns.detach(vni(4096), "a").await;
            assert_eq!(missing().await, empty_answer(ResponseCode::NXDomain));
            // The total outlives the table.
            assert_eq!(dropped_responses(&dns).await, 1);
        }
    });
}

async fn dropped_responses(dns: &Dns) -> u64 {
    let mut drops = dns.container_drops().read().await.into_iter();
    let counter = drops.find(|it| it.counter == "dns_unknown_name");
    counter.unwrap().packets.unwrap()
}

/// Some clients, such as nginx, use one socket for all their queries.
#[test]
fn long_lived_dns_client_socket_follows_resolver_attach_and_detach() {
    in_new_netns(|| async {
        let dns = start(QUERY_TIMEOUT);
        let container = container();
        let netns = container.netns_ref();
        let _docker_dns = FakeDockerDns::start(&container, NatBackend::Iptables).await;
        let opened = Netns::open(&netns).unwrap();
        let socket = client(&opened, 0).await;
        let resolve_web_name = async || resolve_web(&socket).await;
        assert_eq!(resolve_web_name().await, "172.18.0.9");
        // After two seconds, conntrack treats the UDP flow as a long-lived stream.
        sleep(Duration::from_millis(2100)).await;
        assert_eq!(resolve_web_name().await, "172.18.0.9");
        dns.attach(&netns, vni(4096), "a", WITH_EMBEDDED_DNS)
            .await
            .unwrap();
        assert_eq!(resolve_web_name().await, "10.0.9.2");
        sleep(Duration::from_millis(2100)).await;
        assert_eq!(resolve_web_name().await, "10.0.9.2");
        dns.detach(vni(4096), "a").await;
        assert_eq!(resolve_web_name().await, "172.18.0.9");
    });
}

/// A busy client reuses its source ports before their conntrack entries expire.
#[test]
fn reused_source_ports_are_answered_during_and_after_agent_restart() {
    in_new_netns(|| async {
        let container = container();
        let netns = container.netns_ref();
        let _docker_dns = FakeDockerDns::start(&container, NatBackend::Iptables).await;
        let opened = Netns::open(&netns).unwrap();
        let mut sockets = Vec::new();
        for port in 40_000..40_003 {
            sockets.push(client(&opened, port).await);
        }
        let assert_web_is = async |address| {
            for socket in &sockets {
                let response = timeout(QUERY_TIMEOUT, resolve_web(socket)).await;
                assert_eq!(response.expect("the query timed out"), address);
            }
        };
        for _agent in 0..3 {
            let dns = start(QUERY_TIMEOUT);
            dns.attach(&netns, vni(4096), "a", WITH_EMBEDDED_DNS)
                .await
                .unwrap();
            assert_web_is("10.0.9.2").await;
            crash(dns, &container).await;
            assert_web_is("172.18.0.9").await;
        }
    });
}

#[test]
fn pending_docker_dns_query_does_not_keep_the_namespace_alive() {
    in_new_netns(|| async {
        let dns = start(Duration::from_secs(60));
        let name = format!("ovl-dns-docker-{}", std::process::id());
        command(&format!("ip netns add {name}"));
        command(&format!(
            "ip link add ovl-dns type veth peer name eth0 netns {name}"
        ));
        command(&format!("ip -n {name} link set lo up"));
        let netns = NetnsRef::Name(name.clone());
        dns.attach(&netns, vni(4096), "a", WITH_EMBEDDED_DNS)
            .await
            .unwrap();
        // Bind a server that never responds. A closed port would fail the query immediately.
        let silent = async || UdpSocket::bind(ADDRESS).unwrap();
        let opened = Netns::open(&netns).unwrap();
        let server = opened.run(silent).await.unwrap();
        let request = query("redis.", RecordType::A);
        let sending = opened.run(async move || {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
            socket.send_to(&request, ADDRESS).unwrap();
        });
        sending.await.unwrap();
        let mut buffer = [0; 512];
        server.set_nonblocking(true).unwrap();
        while server.recv(&mut buffer).is_err() {
            sleep(Duration::from_millis(5)).await;
        }
        drop((server, opened));
        command(&format!("ip netns del {name}"));
        wait_for_namespace_removal(&dns).await;
    });
}
