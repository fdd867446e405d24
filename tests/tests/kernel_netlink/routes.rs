//! Tests underlay route lookups and managed neighbour entries.

use std::{net::IpAddr, time::Duration};

use overlay_dataplane::{objects::Neighbour, underlay::UnderlayRoute};
use overlay_kernel::{
    devices::{links, neighbours},
    routing::routes::{self, RouteError, RouteResolver},
    rtnl::Handle,
};

use super::namespace::{Namespace, command, in_new_netns, json, try_command};

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Creates the veth device `up0` with an IPv4 and an IPv6 address, and returns the namespace that
/// contains its peer.
fn create_underlay() -> Namespace {
    let other = Namespace::new();
    command("ip link set lo up");
    command("ip link add up0 mtu 9000 type veth peer name up1");
    let overlay_dataplane::desired::NetnsRef::Path(path) = other.netns_ref() else {
        unreachable!("namespaces of tests have paths");
    };
    command(&format!("ip link set up1 netns {}", path.display()));
    command("ip addr add 10.0.0.1/24 dev up0");
    command("ip addr add 2001:db8::1/64 dev up0 nodad");
    command("ip link set up0 up");
    other.command("ip addr add 10.0.0.2/24 dev up1");
    other.command("ip addr add 2001:db8::2/64 dev up1 nodad");
    other.command("ip link set up1 up");
    // IPv6 prefix routes appear only after a kernel work queue has processed the carrier change.
    for _ in 0..300 {
        if command("ip -6 route show 2001:db8::/64").contains("up0") {
            return other;
        }
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    panic!("no route to 2001:db8::/64 after 30 s")
}

async fn resolve(vtep: &str, source: &str, mark: Option<u32>) -> Result<UnderlayRoute, RouteError> {
    let handle = Handle::open().unwrap();
    let devices = links::list(&handle).await.unwrap();
    let routes = RouteResolver::new(&handle, &devices);
    routes.resolve(ip(vtep), ip(source), mark).await
}

fn route(next_hops: &[&str], mtu: u32) -> UnderlayRoute {
    let next_hops = next_hops.iter().map(|address| Neighbour {
        device: "up0".into(),
        address: ip(address),
    });
    UnderlayRoute::new(next_hops.collect(), mtu)
}

#[test]
fn connected_and_routed_vteps_resolve_with_next_hop_and_mtu() {
    in_new_netns(|| async {
        let _other = create_underlay();
        command("ip route add 192.0.2.0/24 via 10.0.0.254 mtu 1400");
        command("ip route add 198.51.100.0/24 via inet6 2001:db8::ff dev up0");
        command("ip -6 route add 2001:db8:1::/64 via 2001:db8::ff mtu lock 1380");
        for (vtep, source, next_hop, mtu) in [
            ("10.0.0.2", "10.0.0.1", "10.0.0.2", 9000),
            ("192.0.2.7", "10.0.0.1", "10.0.0.254", 1400),
            ("198.51.100.7", "10.0.0.1", "2001:db8::ff", 9000),
            ("2001:db8::2", "2001:db8::1", "2001:db8::2", 9000),
            ("2001:db8:1::7", "2001:db8::1", "2001:db8::ff", 1380),
        ] {
            let found = resolve(vtep, source, None).await.unwrap();
            assert_eq!(found, route(&[next_hop], mtu), "{vtep}");
        }
        // The lookup must respect the device's IPv6 MTU, which router advertisements can lower.
        command("sysctl -qw net.ipv6.conf.up0.mtu=8000");
        let found = resolve("2001:db8::2", "2001:db8::1", None).await.unwrap();
        assert_eq!(found.mtu, 8000);
    });
}

#[test]
fn route_mtu_ignores_learned_path_mtu() {
    in_new_netns(|| async {
        let other = create_underlay();
        // Make the other namespace a router whose next link has a smaller MTU.
        other.command("ip link add far0 mtu 1400 type veth peer name far1");
        other.command("ip addr add 192.0.2.254/24 dev far0");
        other.command("ip addr add 2001:db8:1::fe/64 dev far0 nodad");
        other.command("ip link set far1 up");
        other.command("ip link set far0 up");
        other.command("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");
        command("ip route add 192.0.2.0/24 via 10.0.0.2");
        command("ip -6 route add 2001:db8:1::/64 via 2001:db8::2");
        for (vtep, source, next_hop) in [
            ("192.0.2.7", "10.0.0.1", "10.0.0.2"),
            ("2001:db8:1::7", "2001:db8::1", "2001:db8::2"),
        ] {
            for attempt in 0.. {
                let _lost = try_ping(vtep);
                if command(&format!("ip route get {vtep}")).contains("mtu 1400") {
                    break;
                }
                assert!(attempt < 20, "the kernel learns no MTU for {vtep}");
            }
            let found = resolve(vtep, source, None).await.unwrap();
            assert_eq!(found, route(&[next_hop], 9000), "{vtep}");
        }
    });
}

fn try_ping(to: &str) -> std::process::Output {
    try_command(&format!("ping -M do -s 1420 -c 1 -W 1 {to}"))
}

#[test]
fn route_lookup_handles_ecmp_and_fwmark_rules() {
    in_new_netns(|| async {
        let _other = create_underlay();
        command("ip route add 192.0.2.0/24 nexthop via 10.0.0.253 nexthop via 10.0.0.254");
        command(
            "ip -6 route add 2001:db8:1::/64 nexthop via 2001:db8::fd nexthop via 2001:db8::fe",
        );
        let mark = Some(0x6000_00a7);
        let handle = Handle::open().unwrap();
        assert!(!routes::has_fwmark_rules(&handle).await.unwrap());
        command("ip rule add fwmark 0x600000a7/0xff0000ff table 100");
        command("ip route add 192.0.2.0/24 via 10.0.0.99 mtu 1300 table 100");
        assert!(routes::has_fwmark_rules(&handle).await.unwrap());
        let (v4, v6) = ("10.0.0.1", "2001:db8::1");
        for (vtep, source, mark, expected) in [
            (
                "192.0.2.7",
                v4,
                None,
                route(&["10.0.0.253", "10.0.0.254"], 9000),
            ),
            (
                "2001:db8:1::7",
                v6,
                None,
                route(&["2001:db8::fd", "2001:db8::fe"], 9000),
            ),
            ("192.0.2.7", v4, mark, route(&["10.0.0.99"], 1300)),
        ] {
            let found = resolve(vtep, source, mark).await.unwrap();
            assert_eq!(found, expected, "{vtep}");
        }
        // Without `nexthop_compat_mode`, the kernel reports only the ID of a route's next-hop
        // object.
        command("ip nexthop add id 7 via 10.0.0.98 dev up0");
        command("ip route add 198.51.100.0/24 nhid 7 mtu 1200");
        command("sysctl -qw net.ipv4.nexthop_compat_mode=0");
        let found = resolve("198.51.100.7", v4, None).await.unwrap();
        assert_eq!(found, route(&["10.0.0.98"], 1200));
    });
}

#[test]
fn unroutable_vtep_is_included_in_the_error() {
    in_new_netns(|| async {
        let _other = create_underlay();
        command("ip route add prohibit 192.0.2.0/24");
        command("ip route add blackhole 198.51.100.0/24");
        command("ip -6 route add unreachable 2001:db8:2::/64");
        for (vtep, source) in [
            ("203.0.113.1", "10.0.0.1"),
            ("192.0.2.7", "10.0.0.1"),
            ("198.51.100.7", "10.0.0.1"),
            ("2001:db8:2::7", "2001:db8::1"),
            ("10.0.0.1", "10.0.0.1"),
            ("2001:db8::1", "2001:db8::1"),
            ("10.0.0.2", "10.9.9.9"),
            ("10.0.0.2", "2001:db8::1"),
        ] {
            let error = resolve(vtep, source, None).await.unwrap_err();
            assert!(error.to_string().contains(vtep), "{error}");
        }
    });
}

#[test]
fn managed_neighbours_resolve_and_foreign_entries_are_preserved() {
    in_new_netns(|| async {
        let other = create_underlay();
        let handle = Handle::open().unwrap();
        let desired = ["10.0.0.2", "2001:db8::2"].map(|address| Neighbour {
            device: "up0".into(),
            address: ip(address),
        });
        let managed = try_command("ip neigh add 10.0.0.77 dev up0 managed")
            .status
            .success();
        assert!(managed, "this kernel has no managed neighbours");
        // Let traffic create an ordinary neighbour entry first, which the agent must take over.
        let _ = try_command("ping -c 1 -W 1 10.0.0.2");
        for neighbour in &desired {
            neighbours::add(&handle, neighbour).await.unwrap();
            neighbours::add(&handle, neighbour).await.unwrap();
        }
        let devices = links::list(&handle).await.unwrap();
        let observed = neighbours::observe(&handle, &devices).await.unwrap();
        assert_eq!(observed.into_iter().collect::<Vec<_>>(), desired);

        let mac = other.json("ip -j link show up1")[0]["address"].clone();
        for attempt in 0.. {
            let resolutions = neighbours::resolutions(&handle, &devices).await.unwrap();
            if resolutions
                .iter()
                .all(|found| found.mac.is_some_and(|found| found.to_string() == mac))
            {
                break;
            }
            assert!(attempt < 300, "{resolutions:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let output = json("ip -j neigh show 10.0.0.2 dev up0");
        assert!(output[0].get("managed").is_some(), "{output}");
        // This flag exempts the entry from the size limit of the kernel's neighbour table.
        assert!(output[0].get("extern_learn").is_some(), "{output}");

        // Release 0.4 added its entries without that flag.
        let protocol = neighbours::PROTOCOL;
        command(&format!(
            "ip neigh replace 10.0.0.2 dev up0 managed proto {protocol}"
        ));
        let is_exempt = |address: &str| {
            let output = json(&format!("ip -j neigh show {address} dev up0"));
            output[0].get("extern_learn").is_some()
        };
        assert!(!is_exempt("10.0.0.2"));
        neighbours::update_inherited(&handle).await.unwrap();
        assert!(is_exempt("10.0.0.2") && !is_exempt("10.0.0.77"));

        // Release 0.5 added its IPv6 entries on `ovl-in` without their route.
        command("ip link add ovl-in up type veth peer name ovl-hop");
        command("ip link set ovl-hop up");
        command(&format!(
            "ip neigh add fd00::1 dev ovl-in lladdr 2:0:0:0:0:1 proto {protocol}"
        ));
        let has_route = || json("ip -j -6 route show table local fd00::1") != serde_json::json!([]);
        assert!(!has_route());
        neighbours::update_inherited(&handle).await.unwrap();
        // The address is not local, as if it had moved. Only the flowtable's lookup finds the route.
        command("ip route add fd00::/64 dev up0");
        let device = |query: &str| json(&format!("ip -j route get {query}"))[0]["dev"].clone();
        assert_eq!(device("fd00::1 oif ovl-in"), "ovl-in");
        assert_eq!(device("fd00::1"), "up0");
        let own = Neighbour {
            device: "ovl-in".into(),
            address: "fd00::1".parse().unwrap(),
        };
        neighbours::remove(&handle, &own).await.unwrap();
        assert!(!has_route());

        for neighbour in &desired {
            neighbours::remove(&handle, neighbour).await.unwrap();
            neighbours::remove(&handle, neighbour).await.unwrap();
        }
        let left = neighbours::observe(&handle, &devices).await.unwrap();
        assert!(left.is_empty());
        assert_ne!(
            json("ip -j neigh show 10.0.0.77 dev up0"),
            serde_json::json!([])
        );
        command("ip link del up0");
        neighbours::remove(&handle, &desired[0]).await.unwrap();
    });
}
