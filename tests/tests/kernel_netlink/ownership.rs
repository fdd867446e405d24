//! Tests that the agent leaves alone the kernel objects of other software that resemble its own.

use std::net::IpAddr;

use overlay_dataplane::{
    desired::DataPlaneSettings,
    objects::{
        Change, FlowTable, GRO_DEVICE, Link, Neighbour, PolicyKey, SHARED_GRO_DEVICE, StateKey,
        TableNextHop, TableRoute,
    },
    reconcile::Kernel as _,
    step::Step,
};
use overlay_ebpf::abi::Spi;
use overlay_firewall as firewall;
use overlay_kernel::{devices::links, removal, rtnl::Handle, sysctl};
use overlay_syscalls::udp_source::{source_address_for, stable_source_address_for};

use super::{
    firewall::{desired_firewall, nft},
    forwarding::StateDir,
    namespace::{command, in_new_netns},
};

const TABLES: [&str; 6] = [
    "overlay",
    "overlay_esp",
    "overlay_exit",
    "overlay_flows",
    "overlay_gateway",
    "overlay_subnets",
];

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn commands(lines: &str) -> String {
    lines.lines().map(command).collect()
}

fn add_uplink() {
    // Without link-local addresses, no route appears later.
    sysctl::write("net/ipv6/conf/default/addr_gen_mode", "1").unwrap();
    commands(
        "ip link set lo up
        ip link add up0 type veth peer name up1
        ip link set up0 up
        ip link set up1 up
        ip address add 10.0.0.1/24 dev up0
        ip address add 2001:db8::1/64 dev up0 nodad",
    );
}

/// Lists the objects in a form that contains no counters or transient states.
fn objects() -> String {
    let links = command("ip -br link");
    let names = links.lines().filter_map(|it| it.split(' ').next());
    Vec::from_iter(names).join("\n")
        + &commands(
            "ip -4 -o address
            ip -4 route show table all type unicast
            ip -4 route show table all type unreachable
            ip rule
            ip neigh show nud permanent
            ip xfrm policy
            nft list ruleset",
        )
        .replace("linkdown ", "")
}

#[test]
fn removal_deletes_leftovers_and_keeps_look_alikes() {
    in_new_netns(|| async {
        add_uplink();
        let block = DataPlaneSettings::default().block_priority;
        commands(&format!(
            "ip link add ovlexample type veth peer name ovlgre0
            ip link add ovle0123456789 type veth peer name ovlw0123456789
            ip link add ovl-gro4 type vxlan id 42 dstport 4790
            ip link add ovl-hop type veth peer name other
            ip link add ovl-in type bridge
            ip address add 192.0.0.8/32 dev ovl-in
            ip route add unreachable 10.0.9.0/24 metric 1073741824
            ip route add 10.20.0.0/24 dev up0 table 28500
            ip route add 10.21.0.0/24 dev up0 table 28500 proto kernel src 10.0.0.1
            ip route add 10.22.0.0/24 dev up0 table 100 proto 111
            ip rule add pref 32750 fwmark 0x4f000000/0xff000000 lookup 28500
            ip rule add pref 32751 lookup 28501 protocol kernel
            ip rule add pref 32765 lookup 28503 suppress_ifgroup 1870069760
            ip neigh add 10.0.0.2 lladdr 2:0:0:0:0:2 dev up0 proto 111
            ip xfrm policy add src 10.0.0.1/32 dst 10.0.0.2/32 proto udp dport 4789 dir out priority {block} action block"
        ));
        for name in TABLES {
            nft(&format!(
                "table inet {name} {{ chain output {{ tcp dport 23 drop; }}; }}"
            ));
        }
        let foreign = objects();

        // These are leftovers of release 0.6.
        commands(
            "ip link add ovle00000000aa type veth peer name ovlw00000000aa
            ip route add 10.20.0.0/24 dev up0 table 28501 proto 111
            ip rule add pref 32750 fwmark 0x4f000000/0xff000000 lookup 28500 protocol 111
            ip rule add pref 32749 fwmark 0x1/0xff lookup 28501 protocol 111",
        );
        let alias = "overlay endpoint interface=eth0 netns-name=gone";
        let mut set_alias = std::process::Command::new("ip");
        set_alias.args(["link", "set", "ovle00000000aa", "alias", alias]);
        assert!(set_alias.status().unwrap().success());

        let state = StateDir::new("look-alikes");
        let report = removal::remove(&state.directories(), || false).await;
        assert!(report.unwrap().is_complete());
        assert_eq!(objects(), foreign);
    });
}

#[test]
fn foreign_table_with_a_reserved_name_is_reported_and_kept() {
    in_new_netns(|| async {
        for name in TABLES {
            nft(&format!("table inet {name} {{ chain mine {{ }}; }}"));
        }
        let foreign = command("nft list ruleset");
        let (view, filter) = (firewall::FirewallView::default(), Default::default());
        for result in [
            view.apply(&desired_firewall(&["10.0.0.1"])).await,
            firewall::set_flow_table(&FlowTable::Installed).await,
            firewall::gateway::install(&view, Some(&Default::default())).await,
            firewall::subnets::install(&view, Some(&filter)).await,
            firewall::exit::install(&view, Some(&Default::default())).await,
        ] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains("the overlay needs its name"), "{error}");
        }
        firewall::remove_flow_table().await.unwrap();
        view.remove().await.unwrap();
        assert_eq!(command("nft list ruleset"), foreign);
    });
}

#[test]
fn foreign_route_in_a_table_of_the_overlay_is_neither_replaced_nor_deleted() {
    in_new_netns(|| async {
        add_uplink();
        let state = StateDir::new("foreign-route");
        let mut host = state.host();
        for (family, to, routers) in [
            ("-4", "10.20.0.0/24", ["10.0.0.2", "10.0.0.3"]),
            ("-4", "0.0.0.0/0", ["10.0.0.2", "10.0.0.3"]),
            ("-6", "fd00:20::/64", ["2001:db8::2", "2001:db8::3"]),
        ] {
            let listing = || command(&format!("ip {family} route show table 28500"));
            let route = TableRoute {
                table: 28_500,
                to: to.parse().unwrap(),
            };
            let set = |via: &str| {
                let (device, via) = ("up0".to_owned(), Some(ip(via)));
                Step::TableRoute(Box::new(Change::Set(route, TableNextHop { device, via })))
            };
            let remove = Step::TableRoute(Box::new(Change::Remove(route)));
            for via in routers {
                host.execute(&set(via)).await.unwrap();
                assert!(listing().contains(via) && listing().lines().count() == 1);
            }
            host.execute(&remove).await.unwrap();
            assert_eq!(listing(), "");

            let foreign = format!("{to} dev up0 table 28500");
            command(&format!("ip {family} route add {foreign}"));
            let error = host.execute(&set(routers[0])).await.unwrap_err();
            assert!(error.to_string().contains("other software"), "{error}");
            host.execute(&remove).await.unwrap();
            assert!(!listing().contains("via"));
            command(&format!("ip {family} route del {foreign} proto boot"));
        }
    });
}

#[test]
fn static_neighbour_entries_are_neither_replaced_nor_deleted() {
    in_new_netns(|| async {
        add_uplink();
        let state = StateDir::new("static-neighbour");
        let mut host = state.host();
        for (address, was_ours) in [("10.0.0.2", false), ("2001:db8::2", true)] {
            let neighbour = Neighbour {
                device: "up0".into(),
                address: ip(address),
            };
            let set = Step::Neighbour(Change::Set(neighbour.clone(), ()));
            if was_ours {
                host.execute(&set).await.unwrap();
            }
            command(&format!(
                "ip neigh replace {address} lladdr 2:0:0:0:0:2 dev up0 nud permanent"
            ));
            let listing = || command(&format!("ip neigh show {address}"));
            let foreign = listing();
            for step in [set, Step::Neighbour(Change::Remove(neighbour))] {
                host.execute(&step).await.unwrap();
                assert_eq!(listing(), foreign);
            }
        }
        assert!(host.observe().await.unwrap().neighbours.is_empty());
    });
}

#[test]
fn foreign_xfrm_objects_that_took_the_place_of_ours_are_not_deleted() {
    in_new_netns(|| async {
        commands(
            "ip xfrm policy add src 10.0.0.1/32 dst 0.0.0.0/0 proto udp dport 4789 dir out priority 5 action block
            ip xfrm state allocspi src 10.0.0.1 dst 10.0.0.2 proto esp reqid 9 mode transport min 0x1001 max 0x1001",
        );
        let foreign = commands("ip xfrm policy\nip xfrm state");
        let state = StateDir::new("foreign-xfrm");
        let mut host = state.host();
        let policy = PolicyKey {
            source: ip("10.0.0.1"),
            destination: None,
            udp_port: Some(4789),
            mark: 0,
            mark_mask: 0,
        };
        let sa = StateKey {
            source: ip("10.0.0.1"),
            destination: ip("10.0.0.2"),
            spi: Spi::new(0x1001).unwrap(),
        };
        for step in [
            Step::Policy(Change::Remove(policy)),
            Step::State(Change::Remove(sa)),
        ] {
            host.execute(&step).await.unwrap();
        }
        assert_eq!(commands("ip xfrm policy\nip xfrm state"), foreign);
    });
}

#[test]
fn working_vxlan_device_stays_if_its_replacement_cannot_get_the_port() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        let shared = Link::VxlanShared { port: 4789 };
        links::create(&handle, SHARED_GRO_DEVICE, &shared)
            .await
            .unwrap();
        command("ip link add flannel.1 type vxlan id 1 dstport 4789");
        let external = Link::VxlanExternal { port: 4789 };
        assert!(links::create(&handle, GRO_DEVICE, &external).await.is_err());
        let observed = links::observe(&handle).await.unwrap();
        assert_eq!(observed.get(SHARED_GRO_DEVICE), Some(&shared));
    });
}

#[test]
fn temporary_ipv6_address_is_not_chosen_for_advertising() {
    in_new_netns(|| async {
        add_uplink();
        for (name, value) in [("use_tempaddr", "2"), ("accept_dad", "0")] {
            sysctl::write(&format!("net/ipv6/conf/up0/{name}"), value).unwrap();
        }
        command("ip address add 2001:db8:1::1/64 dev up0 mngtmpaddr nodad");
        let (stable, peer) = (ip("2001:db8:1::1"), ip("2001:db8:1::2"));
        for attempt in 0.. {
            let source = source_address_for(peer).ok();
            if source.is_some_and(|it| ![stable, ip("2001:db8::1")].contains(&it)) {
                break;
            }
            assert!(attempt < 300, "the kernel uses no temporary address");
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
        assert_eq!(stable_source_address_for(peer).unwrap(), stable);
    });
}
