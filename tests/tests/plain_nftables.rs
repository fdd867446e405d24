//! Checks the overlay's own nftables tables, which the agent writes over netlink, against the real
//! `nft` of several releases.

use std::{
    env, fs,
    net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket},
    path::PathBuf,
    process::{self, Command},
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use overlay_dataplane::objects::{
    Firewall, FirewallLayout, FlowTable, GatewayTable, PacketMark, SharedFirewall, SubnetFilter,
    lan_replies::LanReplies, subnet_filter::LanBypass,
};
use overlay_firewall::{
    self as firewall, FirewallView, gateway,
    nftables::{NftablesError, NftablesSocket},
    probe::NftFeature,
    subnets,
};
use overlay_kernel::probes::features;
use overlay_nftables::{Batch, Chain, Family, Position, RuleBuilder, TableId, Verdict};
use overlay_storage::{filtered_subnets, gateways};

use crate::kernel_netlink::namespace::{command, in_new_netns};

const GATEWAY: &str = include_str!("../fixtures/nftables/gateway.json");
const ROUTES: &str = include_str!("../fixtures/nftables/routes.json");
const RULESET: &str = include_str!("../fixtures/nftables/ruleset.nft");
const PREROUTING_0_4: &str = include_str!("../fixtures/nftables/prerouting-0.4.nft");
const PREROUTING_0_7: &str = include_str!("../fixtures/nftables/prerouting-0.7.nft");
const FLOWS: &str = include_str!("../fixtures/nftables/flows.nft");
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// The `nft` program in a root file system.
struct Nft(PathBuf);

impl Nft {
    fn of_this_machine() -> Self {
        Self("/".into())
    }

    /// Returns nft 1.1.3 or later, whose sets crash nft 1.0.6.
    fn newer() -> Self {
        let root = env::var_os("OVERLAY_NEWER_NFT");
        Self(root.expect("run `cargo xtask test plain_nftables`").into())
    }

    /// Runs a script, which must cause neither an error nor a warning.
    fn run(&self, script: &str) -> String {
        let mut nft = Command::new("chroot");
        let output = nft
            .arg(&self.0)
            .args(["/usr/sbin/nft", script])
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() && errors.is_empty(),
            "{}: {errors}",
            output.status
        );
        String::from_utf8(output.stdout).unwrap()
    }

    /// Lists the ruleset without the sizes of maps, which only the agent declares.
    fn listing(&self) -> String {
        let listing = self.run("list ruleset");
        let lines = listing
            .lines()
            .filter(|line| !line.trim().starts_with("size "));
        Vec::from_iter(lines).join("\n")
    }
}

/// The agent's state and its view of the calling thread's network namespace.
struct Tables {
    view: FirewallView,
    run: PathBuf,
    firewall: Firewall,
    gateway: GatewayTable,
    filter: SubnetFilter,
    has_flowtable: bool,
}

impl Tables {
    /// Returns the state whose rules are in [`RULESET`].
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let run = env::temp_dir().join(format!("overlay-nftables-{}-{number}", process::id()));
        fs::create_dir_all(&run).unwrap();
        let addresses = |texts: [&str; 2]| texts.map(|it| it.parse::<IpAddr>().unwrap()).into();
        let mark = PacketMark {
            value: 0x6000_00a7,
            mask: 0xf000_00ff,
        };
        Self {
            view: FirewallView::default(),
            run,
            firewall: Firewall {
                port: 4789,
                esp_in_udp_port: Some(4500),
                local_vteps: addresses(["192.0.2.1", "2001:db8::1"]),
                esp_from: [2, 3]
                    .map(|host| IpAddr::from([192, 0, 2, host]))
                    .into_iter()
                    .collect(),
                shared: Some(SharedFirewall {
                    mark,
                    encrypted: true,
                }),
                guards_endpoints: true,
                ..Firewall::default()
            },
            gateway: serde_json::from_str(GATEWAY).unwrap(),
            filter: SubnetFilter {
                subnets: ["10.7.0.0/24", "fd07::/64"]
                    .map(|it| it.parse().unwrap())
                    .into(),
                without_gateway: ["fd07::/64".parse().unwrap()].into(),
                uplinks: ["eth0".to_owned()].into(),
                ..SubnetFilter::default()
            },
            has_flowtable: false,
        }
    }

    async fn install(&self) {
        self.view.apply(&self.firewall).await.unwrap();
        gateway::install(&self.view, Some(&self.gateway))
            .await
            .unwrap();
        gateways::save_table(&self.run, Some(&self.gateway)).unwrap();
        subnets::install(&self.view, Some(&self.filter))
            .await
            .unwrap();
        gateways::save_filter(&self.run, Some(&self.filter)).unwrap();
        filtered_subnets::write(&self.run, Some(&self.filter)).unwrap();
    }

    async fn is_gateway_intact(&self) -> bool {
        let observed = gateway::observe(&self.view, None, &self.run).await.unwrap();
        observed.as_ref() == Some(&self.gateway)
    }

    async fn assert_intact(&self, situation: &str) {
        let observed = self.view.observe().await.unwrap();
        assert_eq!(observed.as_ref(), Some(&self.firewall), "{situation}");
        assert!(self.is_gateway_intact().await, "{situation}");
        let filter = subnets::observe(&self.view, None, &self.run, &self.run)
            .await
            .unwrap();
        assert_eq!(filter.as_ref(), Some(&self.filter), "{situation}");
        let expected = self.has_flowtable.then_some(FlowTable::Installed);
        assert_eq!(
            self.view.flow_table().await.unwrap(),
            expected,
            "{situation}"
        );
    }

    fn publish(&mut self, index: usize, port: &str) {
        let port = (port.parse().unwrap(), IpAddr::from([10, 7, 0, 9]));
        self.gateway.gateways[0].ports.insert(index, port);
    }
}

impl Drop for Tables {
    fn drop(&mut self) {
        let _ignored = fs::remove_dir_all(&self.run);
    }
}

fn generation() -> u32 {
    NftablesSocket::open().unwrap().generation().unwrap().0
}

/// Creates the devices that the rules of [`Tables`] name, and a default route.
fn add_devices() {
    command("ip link add ovl-in type veth peer name ovl-hop");
    command("ip link add eth0 up type veth peer name eth1");
    command("ip link set eth1 up");
    command("ip link set lo up");
    command("ip address add 192.0.2.1/24 dev eth0");
    command("ip route add default via 192.0.2.254");
}

/// Returns whether the host's own traffic passes: to the VXLAN port, to a subnet of the overlay, to
/// a ClusterIP, and to its own server on a published port.
fn host_traffic_passes() -> [bool; 4] {
    let sends = |to| {
        UdpSocket::bind("0.0.0.0:0")
            .unwrap()
            .send_to(b"x", to)
            .is_ok()
    };
    let server = TcpListener::bind("192.0.2.1:8080").unwrap();
    let connected = TcpStream::connect_timeout(&server.local_addr().unwrap(), CONNECT_TIMEOUT);
    [
        sends("192.0.2.9:4789"),
        sends("10.7.0.9:9"),
        sends("10.96.0.9:9"),
        connected.is_ok(),
    ]
}

/// Checks that each rule that drops or redirects packets is limited to the overlay's own devices or
/// marks, or is inactive in a restored copy.
fn assert_harmless(listing: &str) {
    // Only rules that are checked here lead to these chains.
    let inner = [
        "dropped",
        "from_endpoints",
        "from_owned",
        "published",
        "select_route",
        "check_unmarked",
    ];
    let limits = [
        "ifname \"ovl",
        "0x4f000000",
        "0x600000a7",
        "meta nfproto . meta nfproto != ",
    ];
    let mut chain = "";
    for line in listing.lines().map(str::trim) {
        let words: Vec<_> = line.split(' ').collect();
        if let ["chain", name, ..] = words[..] {
            chain = name;
            continue;
        }
        let has_effect = |pair: &[&str]| {
            ["drop", "masquerade", "redirect"].contains(&pair[1])
                || (pair[0] == "dnat"
                    && pair[1].starts_with("ip")
                    && !line.contains("status dnat ip"))
                || (["jump", "goto"].contains(&pair[0]) && inner.contains(&pair[1]))
        };
        if words.windows(2).any(has_effect) && !inner.contains(&chain) {
            assert!(limits.iter().any(|it| line.contains(it)), "{chain}: {line}");
        }
    }
}

fn check_against(nft: Nft) {
    in_new_netns(|| async move {
        add_devices();
        let mut tables = Tables::new();
        tables.install().await;
        tables.has_flowtable = features::flow_table_error().await.is_none();
        if tables.has_flowtable {
            firewall::set_flow_table(&FlowTable::Installed)
                .await
                .unwrap();
        }
        tables.assert_intact("as installed").await;
        let listing = nft.listing();
        assert_harmless(&listing);
        serde_json::from_str::<serde_json::Value>(&command("nft -j list ruleset")).unwrap();

        let flows = if tables.has_flowtable { FLOWS } else { "" };
        nft.run(&format!("flush ruleset\n{RULESET}{flows}"));
        for (ours, expected) in listing.lines().zip(nft.listing().lines()) {
            assert_eq!(ours, expected);
        }

        // Without a shared port, the table drops every local packet to the VXLAN port.
        tables.firewall.shared = None;
        tables.install().await;
        let saved = nft.run("list ruleset");
        assert_harmless(&saved);
        assert_eq!(host_traffic_passes(), [false; 4]);

        // At boot, none of the devices may exist yet.
        nft.run("flush ruleset");
        command("ip link delete ovl-in");
        command("ip link delete eth0");
        let accepts_flowtable = Command::new("nft")
            .arg(FLOWS)
            .output()
            .unwrap()
            .status
            .success();
        assert_eq!(accepts_flowtable, tables.has_flowtable);
        nft.run(&format!("flush ruleset\n{saved}"));
        add_devices();
        assert_eq!(host_traffic_passes(), [true; 4]);

        assert!(!tables.is_gateway_intact().await);
        tables.install().await;
        tables.assert_intact("after replacing the copy").await;
        assert_eq!(host_traffic_passes(), [false; 4]);
        let before = generation();
        tables.install().await;
        assert_eq!(generation(), before);
    });
}

#[test]
fn tables_equal_those_of_nft_and_survive_save_and_restore() {
    check_against(Nft::of_this_machine());
}

#[test]
fn rules_for_routed_ranges_are_recognized_and_survive_save_and_restore() {
    in_new_netns(|| async {
        add_devices();
        let (nft, mut tables) = (Nft::of_this_machine(), Tables::new());
        let exceptions = &mut tables.gateway.routed_exceptions;
        exceptions.local_endpoints.insert([10, 7, 0, 2].into());
        exceptions.peers.insert([192, 0, 2, 2].into());
        for ranges in [
            "0.0.0.0/0 ::/0",
            "192.0.0.0/8 2001:db8::/61",
            "192.0.2.0/25 198.51.100.7/32 2001:db8::7/128",
        ] {
            let routed = &mut tables.gateway.cluster_ip_rules.as_mut().unwrap().routed;
            routed.clients = ranges.split(' ').map(|it| it.parse().unwrap()).collect();
            routed.unmasqueraded = routed.clients.clone();
            tables.install().await;
            tables.assert_intact(ranges).await;
            let saved = nft.run("list table inet overlay_gateway");
            assert!(saved.contains("ct original ip6 saddr"), "{saved}");
            assert_harmless(&saved);
            nft.run(&format!("delete table inet overlay_gateway\n{saved}"));
        }
    });
}

#[test]
fn rules_for_routes_survive_save_and_restore_and_new_endpoints_change_no_rule() {
    in_new_netns(|| async {
        add_devices();
        let (nft, mut tables) = (Nft::of_this_machine(), Tables::new());
        tables.gateway.routes = serde_json::from_str(ROUTES).unwrap();
        tables.install().await;
        tables.assert_intact("with routes").await;

        // A rule that is written again gets a new handle.
        let rules = || {
            let listed = command("nft -a list table inet overlay_gateway");
            Vec::from_iter(
                listed
                    .lines()
                    .filter(|it| it.contains("# handle"))
                    .map(String::from),
            )
        };
        let before = rules();
        let network = &mut tables.gateway.routes.networks[0];
        network.steered[0].sources.insert([10, 7, 0, 77].into());
        network.steered[0].undecided.clear();
        network.local_endpoints.clear();
        tables.install().await;
        tables.assert_intact("with other endpoints").await;
        assert_eq!(rules(), before);

        for nft in [nft, Nft::newer()] {
            let saved = nft.run("list table inet overlay_gateway");
            assert!(saved.contains("10.7.0.77"), "{saved}");
            assert_harmless(&saved);
            nft.run(&format!("delete table inet overlay_gateway\n{saved}"));
        }
    });
}

#[test]
fn rules_for_lans_are_recognized_and_survive_save_and_restore() {
    in_new_netns(|| async {
        add_devices();
        let (nft, mut tables) = (Nft::of_this_machine(), Tables::new());
        let subnets = |text: &str| text.split(' ').map(|it| it.parse().unwrap()).collect();
        let finds_sockets = NftFeature::WildcardSocket.probe().is_ok();
        tables.gateway.gateways[0].lans.own = subnets("192.168.1.0/24 fd01::/64");
        tables.gateway.lan_replies = LanReplies {
            routed: subnets("192.168.2.0/24 192.168.4.0/23 fd02::/64"),
            bridged: subnets("192.168.2.0/24"),
            // Adjacent LANs would form a set with one range, which `nft` loads as a plain range.
            unrouted: subnets("192.168.8.0/24 fd03::/61"),
            foreign_marks: [(52, u32::MAX), (0x100_0000, 0x100_0000)].into(),
            has_mark_conflict: false,
            is_tracked: true,
            finds_sockets,
        };
        tables.filter.bypass = LanBypass {
            sources: subnets("192.0.2.1/32"),
            lans: tables.gateway.lan_replies.routed.clone(),
            unrouted: tables.gateway.lan_replies.unrouted.clone(),
            overlay: subnets("10.7.0.0/24 fd07::/64"),
            has_foreign_nat: true,
        };
        tables.install().await;
        tables.assert_intact("as installed").await;
        let (saved, listing) = (nft.run("list ruleset"), nft.listing());
        assert_eq!(saved.contains("ip6 saddr set"), finds_sockets, "{saved}");
        assert_harmless(&saved);
        nft.run(&format!("flush ruleset\n{saved}"));
        assert_eq!(nft.listing(), listing);
    });
}

#[test]
fn ingress_ports_are_closed_with_and_without_the_address_of_the_balancer() {
    in_new_netns(|| async {
        add_devices();
        command("ip link add docker_gwbridge up type veth peer name sandbox");
        command("ip link set sandbox up");
        command("ip address add 172.18.0.1/16 dev docker_gwbridge");
        let (nft, mut tables) = (Nft::of_this_machine(), Tables::new());
        nft.run(
            "table ip docker { chain output { type nat hook output priority -100; \
             udp dport 5001 dnat to 172.18.0.2; udp dport 5002 dnat to 192.0.2.10; \
             udp dport 5003 dnat to 172.18.0.3:53; udp dport 6000 dnat to 172.18.0.3:5004; }; }",
        );
        // The UDP ports 5000 to 5009 are closed. Only the first two packets reach the balancer.
        let passes = || {
            [
                "192.0.2.9:5001",
                "172.18.0.2:5005",
                "192.0.2.9:5002",
                "192.0.2.9:5003",
                "192.0.2.9:6000",
                "172.18.0.3:5005",
            ]
            .map(|to| {
                let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
                socket.send_to(b"x", to).is_ok()
            })
        };
        tables.gateway = GatewayTable {
            closed_ingress: tables.gateway.closed_ingress.take(),
            ..GatewayTable::default()
        };
        for balancer in [Some(Ipv4Addr::new(172, 18, 0, 2)), None] {
            tables.gateway.closed_ingress.as_mut().unwrap().balancer = balancer;
            tables.install().await;
            assert!(tables.is_gateway_intact().await, "{balancer:?}");
            let expected = [false, balancer.is_none(), true, true, true, true];
            assert_eq!(passes(), expected, "{balancer:?}");

            let saved = nft.run("list table inet overlay_gateway");
            nft.run(&format!("delete table inet overlay_gateway\n{saved}"));
            assert_eq!(passes(), [true; 6], "{saved}");
        }
    });
}

#[test]
fn tables_of_earlier_releases_are_recognized_and_updated_in_place() {
    check_update_in_place(PREROUTING_0_4, FirewallLayout::V0_4);
    check_update_in_place(PREROUTING_0_7, FirewallLayout::V0_7);
}

fn check_update_in_place(prerouting: &'static str, layout: FirewallLayout) {
    in_new_netns(move || async move {
        let (nft, tables) = (Nft::of_this_machine(), Tables::new());
        tables.install().await;
        nft.run(prerouting);
        let earlier = Firewall {
            layout,
            ..tables.firewall.clone()
        };
        assert_eq!(tables.view.observe().await.unwrap(), Some(earlier));
        // A replaced table would get a new handle.
        let heading = || {
            command("nft -a list table inet overlay")
                .lines()
                .next()
                .map(String::from)
        };
        let before = heading();
        tables.install().await;
        tables.assert_intact("after the upgrade").await;
        assert_eq!(heading(), before);
    });
}

#[test]
fn newer_nft_saves_and_restores_the_tables() {
    check_against(Nft::newer());
}

#[test]
fn sets_of_a_newer_nft_do_not_disturb_the_agent_or_iptables() {
    in_new_netns(|| async {
        Nft::newer().run(
            "table inet firewall {
                set admins { type ipv4_addr; elements = { 192.0.2.254 }; }
                set pairs { typeof ip saddr . tcp dport; flags interval; }
                chain input { type filter hook input priority 0; ip saddr @admins accept; }
            }",
        );
        let mut tables = Tables::new();
        tables.firewall.accepts = tables.view.foreign_chains().await.unwrap();
        assert_eq!(tables.firewall.accepts.len(), 1);
        tables.install().await;
        tables.assert_intact("beside the sets").await;
        command("iptables-nft -S");
        command("ip6tables-nft -t nat -S");
    });
}

#[test]
fn changes_to_the_gateway_table_are_detected_and_repaired() {
    in_new_netns(|| async {
        let (nft, tables) = (Nft::of_this_machine(), Tables::new());
        tables.install().await;
        // A replaced table moves to the end of the whole listing.
        let listing = || nft.run("list table inet overlay_gateway");
        let intact = listing();
        for change in [
            "flush chain inet overlay_gateway forward",
            "insert rule inet overlay_gateway forward accept",
            "add rule inet overlay_gateway published ip saddr { 1.1.1.1, 2.2.2.2 } log",
            "add chain inet overlay_gateway forward { policy drop; }",
            "add chain inet overlay_gateway mine",
            "add set inet overlay_gateway mine { type ipv4_addr; }",
            "add quota inet overlay_gateway mine 1 mbytes",
            "delete element inet overlay_gateway ports_9000_9002_to_100 { 9001 }",
            "add table inet overlay_gateway { flags dormant; }",
            "flush table inet overlay_gateway",
            "delete table inet overlay_gateway",
        ] {
            nft.run(change);
            assert!(!tables.is_gateway_intact().await, "{change}");
            tables.install().await;
            assert_eq!(listing(), intact, "{change}");
        }
        // These edits leave the number and the kinds of all objects the same.
        let table = "inet overlay_gateway";
        let edit_rule = |chain: &str, from: &str, to: &str| {
            let listed = command(&format!("nft -a list chain {table} {chain}"));
            let line = listed.lines().find(|line| line.contains(from)).unwrap();
            let (rule, handle) = line.split_once('#').unwrap();
            let (at, rule) = (format!("{table} {chain} {handle}"), rule.replace(from, to));
            // `replace rule` crashes nft 1.0.6 if the rule has a set of ranges.
            format!("insert rule {at} {rule}\ndelete rule {at}")
        };
        let edits: [&dyn Fn() -> String; 4] = [
            &|| edit_rule("forward", "172.22.1.1", "172.22.1.2"),
            &|| {
                edit_rule(
                    "postrouting",
                    "\"ovlg5007\" masquerade",
                    "\"ovlg5007\" masquerade random",
                )
            },
            &|| {
                let map = format!("element {table} ports_9000_9002_to_100");
                nft.run(&format!("delete {map} {{ 9001 }}"));
                format!("add {map} {{ 9001 : 22 }}")
            },
            &|| {
                let listed = nft.run(&format!("list chain {table} mark_replies"));
                let chain = format!("chain {table} mark_replies");
                format!(
                    "flush {chain}\ndelete {chain}\n{}",
                    listed.replace("-400", "400")
                )
            },
        ];
        for edit in edits {
            let edit = edit();
            nft.run(&edit);
            assert!(!tables.is_gateway_intact().await, "{edit}");
            tables.install().await;
            assert_eq!(listing(), intact, "{edit}");
        }
    });
}

#[test]
fn empty_chains_are_found_beside_any_number_of_anonymous_sets() {
    in_new_netns(|| async {
        let mut tables = Tables::new();
        let mut gateway = tables.gateway.gateways.swap_remove(0);
        // Without ports, the chain `published` is empty.
        gateway.ports.clear();
        gateway.kept_sockets.clear();
        gateway.granted.clear();
        tables.gateway = GatewayTable {
            gateways: vec![gateway],
            ..GatewayTable::default()
        };
        // Two subnets of one IP family need an anonymous set.
        for subnets in [
            ["172.20.0.0/24", "172.22.0.0/24"],
            ["fd20::/64", "fd22::/64"],
        ] {
            let subnets = subnets.map(|it| it.parse::<ipnet::IpNet>().unwrap());
            tables.gateway.gateways[0].granted.extend(subnets);
            tables.install().await;
            Nft::of_this_machine().run(
                "add chain inet overlay_gateway mine { type filter hook input priority 0; policy drop; }",
            );
            assert!(!tables.is_gateway_intact().await, "{subnets:?}");
        }
    });
}

#[test]
fn update_changes_only_what_differs_and_keeps_the_counters() {
    in_new_netns(|| async {
        command("ip link set lo up");
        let mut tables = Tables::new();
        tables.firewall.shared = None;
        tables.install().await;
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.send_to(b"inject", "127.0.0.1:4789").unwrap_err();

        // A rule that is written again gets a new handle.
        let rules = || command("nft -a list table inet overlay_gateway");
        let before = rules();
        tables.publish(0, "1000:80");
        tables.publish(4, "1001:80");
        tables.publish(9, "2000-2009:3000-3009");
        tables.firewall.esp_from.insert([192, 0, 2, 4].into());
        tables
            .firewall
            .esp_from
            .remove(&IpAddr::from([192, 0, 2, 2]));
        tables.firewall.guards_endpoints = false;
        tables.install().await;
        tables.assert_intact("after adding ports").await;
        let after = rules();
        // Each port has a DNAT rule, and a rule that admits it from other networks.
        assert_eq!(after.matches("10.7.0.9").count(), 6, "{after}");
        assert_eq!(before.lines().find(|line| !after.contains(line)), None);

        tables.gateway = serde_json::from_str(GATEWAY).unwrap();
        tables.install().await;
        assert_eq!(rules(), before);
        let counters = firewall::counters().await.unwrap().unwrap();
        assert_eq!(counters.local_injection.packets, 1);
    });
}

#[test]
fn large_tables_are_installed_while_other_tables_change() {
    in_new_netns(|| async {
        let mut tables = Tables::new();
        let peers = (0..5000).map(|host| IpAddr::from(Ipv4Addr::from_bits(0x0a00_0000 + host)));
        tables.firewall.esp_from = peers.collect();
        tables.publish(0, "10000-14999:20000-24999");
        for port in 1000..2024 {
            tables.publish(0, &format!("{port}:80"));
        }
        // The thread inherits this network namespace, and ends when the channel closes.
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        let changer = std::thread::spawn(move || {
            let socket = NftablesSocket::open().unwrap();
            let pause = Duration::from_millis(20);
            while stopped.recv_timeout(pause) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
                let mut batch = Batch::default();
                batch.destroy_table(&TableId::new(Family::IPV4, "busy"));
                socket.commit(&batch).unwrap();
            }
        });
        tables.install().await;
        tables.publish(500, "999:80");
        tables.install().await;
        tables.assert_intact("with many ports and peers").await;
        drop(stop);
        changer.join().unwrap();
    });
}

#[test]
fn rejected_batch_changes_nothing_and_names_the_first_failure() {
    in_new_netns(|| async {
        let (socket, table) = (
            NftablesSocket::open().unwrap(),
            TableId::new(Family::INET, "t"),
        );
        let mut batch = Batch::default();
        batch.add_table(&table, 0);
        batch.add_chain(
            &table,
            &Chain {
                name: "c".into(),
                base: None,
            },
        );
        let accept = RuleBuilder::default().verdict(Verdict::Accept);
        // The errors do not all fit the socket's receive buffer.
        for number in 0..3000 {
            let rule = accept.clone().build(&format!("missing{number}"));
            batch.add_rule(&table, &rule, Position::Last);
        }
        batch.add_rule(&table, &accept.build("c"), Position::Last);
        let error: NftablesError = socket.commit(&batch).unwrap_err();
        assert!(error.is_not_found(), "{error}");
        assert!(
            error.to_string().contains("chain missing0 of table inet t"),
            "{error}"
        );
        assert_eq!(command("nft list ruleset"), "");

        let mut batch = Batch::default();
        batch.add_table(&table, 0);
        socket.commit(&batch).unwrap();
        assert_eq!(command("nft list tables"), "table inet t\n");
    });
}
