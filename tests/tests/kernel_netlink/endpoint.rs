//! Tests creating, observing and repairing the device pairs that connect containers to the host.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    path::PathBuf,
    process::{Child, Command},
};

use overlay_dataplane::{
    desired::{NetnsRef, Route},
    endpoint_name::host_device_name,
    objects::{EndpointLink, reply_route::ReplyRoute},
    workload::WorkloadChange,
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_kernel::{
    devices::endpoint_link::{self, EndpointLinkError},
    rtnl::Handle,
};
use overlay_primitives::address::port::Protocol;
use overlay_storage::interfaces::InterfaceRecords;

use super::namespace::{Namespace, command, in_new_netns, is_up, json, try_command};

const MAC: MacAddr = MacAddr([2, 0x42, 10, 0, 9, 2]);

fn device_name() -> String {
    host_device_name(Vni::new(4097).unwrap(), MAC)
}

/// A run directory that is deleted on drop.
struct RunDirectory(PathBuf);

impl Drop for RunDirectory {
    fn drop(&mut self) {
        let _absent = std::fs::remove_dir_all(&self.0);
    }
}

/// Returns the records of the calling test, which has its own thread.
fn records() -> InterfaceRecords {
    thread_local! {
        static RUN: RunDirectory = {
            let (process, thread) = (std::process::id(), std::thread::current().id());
            RunDirectory(std::env::temp_dir().join(format!("overlay-records-{process}-{thread:?}")))
        };
    }
    RUN.with(|it| InterfaceRecords::new(&it.0))
}

fn endpoint(netns: NetnsRef) -> EndpointLink {
    let address = |text: &str| text.parse::<IpAddr>().unwrap();
    EndpointLink {
        netns,
        interface: "eth0".into(),
        mac: MAC,
        addresses: BTreeSet::from([(address("10.0.9.2"), 24), (address("fd00:9::2"), 64)]),
        routes: BTreeSet::new(),
        mtu: 1420,
        chained: Default::default(),
        has_upper_device: false,
        has_overwritten_sysctls: false,
        altered: None,
        workload_changes: Vec::new(),
        implied_routes: Default::default(),
        reply_routes: Default::default(),
        route_selection: Default::default(),
    }
}

async fn create(handle: &Handle, desired: &EndpointLink) {
    endpoint_link::create(handle, &records(), &device_name(), desired, false)
        .await
        .unwrap();
}

async fn create_error(handle: &Handle, desired: &EndpointLink) -> EndpointLinkError {
    endpoint_link::create(handle, &records(), &device_name(), desired, false)
        .await
        .unwrap_err()
}

async fn observed(handle: &Handle) -> EndpointLink {
    endpoint_link::observe(handle, &records()).await.unwrap()[&device_name()].clone()
}

#[test]
fn new_leak_guard_precedes_an_existing_jump_to_the_main_table() {
    in_new_netns(|| async {
        let container = Namespace::new();
        let netns = container.netns_ref();
        create(&Handle::open().unwrap(), &endpoint(netns.clone())).await;
        container.command("ip route add default via 10.0.9.1");
        container.command("ip rule add from 10.0.9.2 goto 32766 pref 32764 protocol 111");
        let guarded = vec!["10.0.8.0/24".parse().unwrap()];
        endpoint_link::secure_moved_interface(&device_name(), &netns, guarded)
            .await
            .unwrap();
        let rules = container.command("ip rule show pref 32764");
        let position = |action| rules.find(action).expect(&rules);
        assert!(position("unreachable") < position("goto"), "{rules}");
    });
}

#[test]
fn subnet_without_its_owner_never_follows_a_foreign_default_route() {
    for (has_own_default, has_foreign_default) in [(false, true), (true, true), (true, false)] {
        in_new_netns(move || async move {
            let (handle, container) = (Handle::open().unwrap(), Namespace::new());
            let route = |to: &str, length| {
                Route::unicast((to.parse().unwrap(), length), Some([10, 0, 9, 1].into()))
            };
            let mut desired = endpoint(container.netns_ref());
            desired.implied_routes.insert(route("10.20.0.0", 24));
            (desired.implied_routes).extend(has_own_default.then(|| route("0.0.0.0", 0)));
            create(&handle, &desired).await;
            if has_foreign_default {
                container.command("ip link add bridged up type veth peer name other");
                container.command("ip route add default dev bridged");
            }
            desired.implied_routes.remove(&route("10.20.0.0", 24));
            create(&handle, &desired).await;
            let rules = container.command("ip rule show to 10.20.0.0/24");
            assert_eq!(
                rules.contains("unreachable"),
                has_foreign_default,
                "{rules}"
            );
        });
    }
}

#[test]
fn veth_pair_is_created_observed_and_detached() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        let container = Namespace::new();
        let desired = endpoint(container.netns_ref());
        let device = device_name();
        for _ in 0..2 {
            create(&handle, &desired).await;
            let observed = endpoint_link::observe(&handle, &records()).await.unwrap();
            assert_eq!(observed, [(device.clone(), desired.clone())].into());
        }
        let eth0 = &container.json("ip -j -d addr show eth0")[0];
        assert_eq!(eth0["address"], "02:42:0a:00:09:02");
        assert_eq!(eth0["mtu"], 1420);
        assert!(is_up(eth0), "{eth0}");
        let output = container.command("ip -o addr show eth0");
        assert!(
            output.contains("10.0.9.2/24 brd 10.0.9.255 scope global"),
            "{output}"
        );
        assert!(
            output.contains("fd00:9::2/64 scope global nodad"),
            "{output}"
        );
        assert!(
            container
                .command("ip -o addr show lo")
                .contains("127.0.0.1")
        );
        if try_command("ethtool --version").status.success() {
            let features = container.command("ethtool -k eth0");
            assert!(
                features.contains("generic-receive-offload: on"),
                "{features}"
            );
            assert!(
                features.contains("generic-segmentation-offload: on"),
                "{features}"
            );
        }

        let host = &json(&format!("ip -j -d link show {device}"))[0];
        assert!(is_up(host), "{host}");
        assert_eq!(command(&format!("ip -o addr show {device}")), "");
        for (name, value) in [
            ("ipv6/conf/DEV/disable_ipv6", "1"),
            ("ipv4/conf/DEV/arp_ignore", "8"),
            ("ipv4/conf/DEV/rp_filter", "1"),
            ("ipv4/conf/DEV/forwarding", "0"),
        ] {
            let name = name.replace("DEV", &device);
            assert_eq!(
                command(&format!("sysctl -n net/{name}")).trim(),
                value,
                "{name}"
            );
        }

        for _ in 0..2 {
            endpoint_link::detach(&handle, &records(), &device)
                .await
                .unwrap();
        }
        assert!(
            endpoint_link::observe(&handle, &records())
                .await
                .unwrap()
                .is_empty()
        );
        assert!(!container.command("ip -o link").contains("eth0"));
    });
}

#[test]
fn container_cannot_reach_the_host_without_a_bpf_program() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        let container = Namespace::new();
        command("ip link set lo up");
        command("ip link add up0 type veth peer name up1");
        command("ip addr add 10.0.9.1/24 dev up0");
        command("ip link set up0 up");
        create(&handle, &endpoint(container.netns_ref())).await;
        let path = container.netns_ref();
        let NetnsRef::Path(path) = path else {
            unreachable!()
        };
        let ping = try_command(&format!(
            "nsenter --net={} ping -c 1 -W 1 10.0.9.1",
            path.display()
        ));
        assert!(!ping.status.success());
        // Try again with a static neighbour entry for the host-side MAC, which the container could
        // not learn through ARP.
        let mac = json(&format!("ip -j link show {}", device_name()))[0]["address"].clone();
        container.command(&format!(
            "ip neigh replace 10.0.9.1 lladdr {} dev eth0 nud permanent",
            mac.as_str().unwrap()
        ));
        let ping = try_command(&format!(
            "nsenter --net={} ping -c 1 -W 1 10.0.9.1",
            path.display()
        ));
        assert!(!ping.status.success());
    });
}

#[test]
fn drift_of_the_host_side_is_detected_and_repaired() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        let container = Namespace::new();
        let desired = endpoint(container.netns_ref());
        let device = device_name();
        create(&handle, &desired).await;
        let index = json(&format!("ip -j link show {device}"))[0]["ifindex"].clone();
        let run_inside = |line: &str| {
            container.command(line);
        };
        let changes: [(&str, &dyn Fn()); 3] = [
            ("down outside", &|| {
                command(&format!("ip link set {device} down"));
            }),
            ("MTU outside", &|| {
                command(&format!("ip link set {device} mtu 1300"));
            }),
            ("forwarding outside", &|| {
                command(&format!("sysctl -w net/ipv4/conf/{device}/forwarding=1"));
            }),
        ];
        for (name, change) in changes {
            change();
            assert_ne!(observed(&handle).await, desired, "{name}");
            create(&handle, &desired).await;
            assert_eq!(observed(&handle).await, desired, "{name}");
        }
        assert_eq!(
            json(&format!("ip -j link show {device}"))[0]["ifindex"],
            index
        );
        run_inside("ip addr add 192.168.5.5/24 dev eth0");
        assert_eq!(
            observed(&handle).await,
            desired,
            "an address that the container added must not count as drift"
        );
    });
}

fn route(to: &str, length: u8, via: Option<&str>) -> Route {
    Route::unicast(
        (to.parse().unwrap(), length),
        via.map(|via| via.parse().unwrap()),
    )
}

#[test]
fn routes_are_reconciled_and_foreign_routes_are_preserved() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        let container = Namespace::new();
        let mut desired = endpoint(container.netns_ref());
        desired.routes = [
            route("10.9.0.0", 16, Some("10.0.9.254")),
            route("10.8.0.0", 16, None),
            route("0.0.0.0", 0, Some("10.0.9.254")),
            route("fd00:99::", 32, Some("fd00:9::fe")),
            route("fd00:98::", 32, None),
            route("::", 0, Some("fd00:9::fe")),
        ]
        .into();
        let device = device_name();
        let output = || {
            let [v4, v6] = ["-4", "-6"].map(|family| {
                let routes = container.command(&format!("ip {family} route show dev eth0"));
                let routes = routes.lines().filter(|line| !line.contains("proto kernel"));
                // Ignore `linkdown`, which routes show until a kernel work queue has processed the
                // carrier change.
                let words = |line: &'_ str| -> Vec<_> {
                    let words = line.split_whitespace();
                    words
                        .filter(|word| *word != "linkdown")
                        .map(str::to_owned)
                        .collect()
                };
                routes.map(|line| words(line).join(" ")).collect::<Vec<_>>()
            });
            [v4, v6].concat()
        };
        let (create, observe) = (
            async |desired: &EndpointLink| {
                endpoint_link::create(&handle, &records(), &device, desired, false).await
            },
            async || endpoint_link::observe(&handle, &records()).await.unwrap()[&device].clone(),
        );
        create(&desired).await.unwrap();
        assert_eq!(observe().await, desired);
        assert_eq!(
            output(),
            [
                "default via 10.0.9.254 proto 111",
                "10.8.0.0/16 proto 111 scope link",
                "10.9.0.0/16 via 10.0.9.254 proto 111",
                "fd00:98::/32 proto 111 metric 1024 pref medium",
                "fd00:99::/32 via fd00:9::fe proto 111 metric 1024 pref medium",
                "default via fd00:9::fe proto 111 metric 1024 pref medium",
            ]
        );

        let foreign = [
            "10.7.0.0/16 via 10.0.9.253",
            "fd00:97::/32 via fd00:9::fd metric 1024 pref medium",
        ];
        for route in foreign {
            container.command(&format!(
                "ip route add {}",
                route.split(" pref").next().unwrap()
            ));
        }
        assert_eq!(
            observe().await,
            desired,
            "a route that the container added must not count as drift"
        );
        desired.routes = [
            route("10.9.0.0", 16, Some("10.0.9.253")),
            route("fd00:98::", 32, None),
        ]
        .into();
        assert_ne!(observe().await, desired);
        create(&desired).await.unwrap();
        assert_eq!(observe().await, desired);
        assert_eq!(
            output(),
            [
                foreign[0],
                "10.9.0.0/16 via 10.0.9.253 proto 111",
                foreign[1],
                "fd00:98::/32 proto 111 metric 1024 pref medium",
            ]
        );

        let before = output();
        for taken in [
            route("10.7.0.0", 16, None),
            route("fd00:97::", 32, Some("fd00:9::fe")),
        ] {
            let mut desired = desired.clone();
            desired.routes.insert(taken);
            let error = create(&desired).await.unwrap_err();
            assert!(
                matches!(error, EndpointLinkError::RouteExists { route, .. } if route == taken),
                "{error}"
            );
            assert_eq!(output(), before);
        }
    });
}

/// Returns everything in a namespace that the agent could change.
fn contents(container: &Namespace) -> String {
    let lines = [
        "ip -d address show scope global",
        "ip -d link",
        "ip route show table all",
        "ip rule",
        "ip -6 rule",
        "ip neighbour show nud permanent",
        "sysctl -a -r disable_ipv6",
    ];
    let all = lines.map(|line| container.command(line)).concat();
    // The kernel updates the carrier and the link-local addresses in the background.
    let lines = all
        .lines()
        .filter(|it| !it.contains("fe80:") && !it.contains("ff00:"));
    // The agent's own routes for replies follow those of the container.
    let is_derived =
        |it: &str| it.starts_with("32764:") || (it.contains(" table ") && it.contains("proto 111"));
    let words = (lines.filter(|it| !is_derived(it))).flat_map(str::split_whitespace);
    let is_stable =
        |it: &&str| !["linkdown", "UP", "DOWN", "UNKNOWN", "LOWERLAYERDOWN"].contains(it);
    let words = words
        .filter(is_stable)
        .map(|it| it.replace("NO-CARRIER,", ""));
    Vec::from_iter(words).join(" ")
}

#[test]
fn no_change_inside_a_container_is_undone() {
    use WorkloadChange as C;
    let default = route("0.0.0.0", 0, Some("10.0.9.1"));
    let requested = route("10.9.0.0", 16, Some("10.0.9.254"));
    let [v4, v6] = ["10.0.9.2", "fd00:9::2"].map(|it| C::AddressDeleted(it.parse().unwrap()));
    let cases: [(&str, Option<WorkloadChange>); 15] = [
        ("ip route del default", Some(C::RouteDeleted(default))),
        ("ip route del 10.9.0.0/16", Some(C::RouteDeleted(requested))),
        (
            "ip route del 10.0.9.0/24",
            Some(C::SubnetRouteDeleted("10.0.9.0/24".parse().unwrap())),
        ),
        ("ip rule del pref 32762", Some(C::ReplyRouting)),
        ("ip addr del 10.0.9.2/24 dev eth0", Some(v4)),
        ("sysctl -w net.ipv6.conf.eth0.disable_ipv6=1", Some(v6)),
        ("ip link set eth0 down", Some(C::Down)),
        ("ip link set eth0 mtu 1300", Some(C::Mtu(1300))),
        (
            "ip link set eth0 address 02:02:02:02:02:02",
            Some(C::Mac(MacAddr([2; 6]))),
        ),
        (
            "ip link set eth0 down; ip link set eth0 name eth7",
            Some(C::Renamed("eth7".into())),
        ),
        (
            "ip link add br0 type bridge; ip link set eth0 master br0",
            Some(C::Enslaved),
        ),
        ("ip link set eth0 netns NESTED", Some(C::Moved)),
        ("ip link set lo down", None),
        ("ip rule add to 10.5.0.0/16 prohibit pref 100", None),
        (
            "ip neigh add 10.0.9.7 lladdr 02:00:00:00:00:07 dev eth0",
            None,
        ),
    ];
    for (lines, expected) in cases {
        in_new_netns(move || async move {
            let handle = Handle::open().unwrap();
            let (container, nested) = (Namespace::new(), Namespace::new());
            let mut desired = endpoint(container.netns_ref());
            (desired.implied_routes, desired.routes) = ([default].into(), [requested].into());
            desired.reply_routes.insert(ReplyRoute {
                source: [10, 0, 9, 2].into(),
                via: [10, 0, 9, 1].into(),
                ports: [(Protocol::Tcp, (80, 80))].into(),
                internal: BTreeSet::new(),
            });
            create(&handle, &desired).await;
            for line in lines.replace("NESTED", &nested.path()).split(';') {
                container.command(line);
            }
            let found = observed(&handle).await;
            assert_eq!(found.workload_changes.first(), expected.as_ref(), "{lines}");
            assert!(desired.is_applied_in(&found), "{lines}: {found:?}");
            let before = contents(&container);
            // A repair of the host side and an update of the interface both set the pair.
            create(&handle, &desired).await;
            desired.chained.tuning = true;
            create(&handle, &desired).await;
            assert_eq!(contents(&container), before, "{lines}");

            // A new route fails on some of these interfaces, and the update must still succeed.
            desired
                .implied_routes
                .insert(route("10.20.0.0", 24, Some("10.0.9.3")));
            create(&handle, &desired).await;
            assert!(desired.is_applied_in(&observed(&handle).await), "{lines}");
        });
    }
}

#[test]
fn leak_guards_are_added_for_a_deleted_route_and_restored() {
    in_new_netns(|| async {
        let (handle, container) = (Handle::open().unwrap(), Namespace::new());
        let desired = endpoint(container.netns_ref());
        create(&handle, &desired).await;
        container.command("ip route del 10.0.9.0/24");
        container.command("ip link add vpn up type veth peer name tunnel");
        container.command("ip route add default dev vpn");
        assert_eq!(observed(&handle).await.altered, None);

        command(&format!(
            "ip link add bridged up type veth peer name eth1 netns {}",
            container.path()
        ));
        container.command("ip link set eth1 up");
        for change in [
            "ip route replace default dev eth1",
            "ip rule del to 10.0.9.0/24 pref 32764",
            "ip rule del to 10.0.9.0/24 pref 32763",
        ] {
            container.command(change);
            assert!(observed(&handle).await.altered.is_some(), "{change}");
            create(&handle, &desired).await;
            assert_eq!(observed(&handle).await.altered, None, "{change}");
            let lookup = format!("nsenter --net={} ip route get 10.0.9.3", container.path());
            assert!(!try_command(&lookup).status.success(), "{change}");
        }
    });
}

/// The agent can be killed after any of its requests to the kernel.
#[test]
fn interrupted_attach_is_completed() {
    // Release 0.7 and earlier set the alias first, and gave the host side a random MAC address.
    for (has_alias, has_own_mac) in [(false, true), (true, false), (false, false)] {
        in_new_netns(move || async move {
            let (handle, container) = (Handle::open().unwrap(), Namespace::new());
            let (mut desired, device) = (endpoint(container.netns_ref()), device_name());
            desired
                .implied_routes
                .insert(route("0.0.0.0", 0, Some("10.0.9.1")));
            create(&handle, &desired).await;
            records().remove(&device).unwrap();
            command(&format!("ip link set {device} down"));
            container.command("ip address flush dev eth0");
            if !has_alias {
                let clear = ["link", "set", &device, "alias", ""];
                assert!(Command::new("ip").args(clear).status().unwrap().success());
            }
            if !has_own_mac {
                command(&format!("ip link set {device} address 02:00:00:00:00:77"));
            }
            if has_alias || has_own_mac {
                assert!(observed(&handle).await.altered.is_some());
            }
            create(&handle, &desired).await;
            assert_eq!(observed(&handle).await, desired);
        });
    }
}

/// A host can itself run in a container. Interface indexes are per namespace, so an unrelated veth
/// pair can have the same indexes as an endpoint.
#[test]
fn unrelated_veth_with_same_ifindexes_is_not_mistaken_for_an_endpoint() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        let (container, nested, unrelated) = (Namespace::new(), Namespace::new(), Namespace::new());
        create(&handle, &endpoint(container.netns_ref())).await;
        let outside = &json(&format!("ip -j link show {}", device_name()))[0]["ifindex"];
        let inside = &container.json("ip -j link show eth0")[0]["ifindex"];
        nested.command(&format!(
            "ip link add veth0 index {outside} type veth peer name eth0 index {inside} netns {}",
            unrelated.path()
        ));
        unrelated.command("ip link set eth0 up");
        let taken = async |netns: &Namespace| {
            let (device, netns) = (device_name(), netns.netns_ref());
            let taken = endpoint_link::secure_moved_interface(&device, &netns, Vec::new());
            taken.await.unwrap()
        };
        assert_eq!(taken(&container).await.as_deref(), Some("eth0"));
        assert_eq!(taken(&unrelated).await, None);
    });
}

#[test]
fn deleting_the_namespace_removes_the_veth_pair() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        let container = Namespace::new();
        let desired = endpoint(container.netns_ref());
        create(&handle, &desired).await;
        drop(container);
        for attempt in 0.. {
            if endpoint_link::observe(&handle, &records())
                .await
                .unwrap()
                .is_empty()
            {
                break;
            }
            // This can take long, because the kernel destroys the namespaces of all concurrent
            // tests sequentially.
            assert!(attempt < 300, "the host-side device still exists");
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
        let error = create_error(&handle, &desired).await;
        assert!(matches!(error, EndpointLinkError::Netns(_)), "{error}");
        assert!(!command("ip -o link").contains("ovle"));
    });
}

#[test]
fn endpoint_interface_name_conflict_fails_without_leaving_devices() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        let container = Namespace::new();
        let desired = endpoint(container.netns_ref());
        container.command("ip link add eth0 type bridge");
        let error = create_error(&handle, &desired).await;
        assert!(
            matches!(&error, EndpointLinkError::InterfaceExists { interface, .. } if interface == "eth0"),
            "{error}"
        );
        assert!(!command("ip -o link").contains("ovle"));
        container.command("ip link del eth0");

        command(&format!("ip link add {} type bridge", device_name()));
        let error = create_error(&handle, &desired).await;
        assert!(
            matches!(error, EndpointLinkError::DeviceNameInUse { .. }),
            "{error}"
        );
        assert!(!container.command("ip -o link").contains("eth0"));
        command(&format!("ip link del {}", device_name()));

        let mut bad = desired;
        bad.addresses.insert(("0.0.0.0".parse().unwrap(), 99));
        create_error(&handle, &bad).await;
        assert!(!command("ip -o link").contains("ovle"));
        assert!(!container.command("ip -o link").contains("eth0"));
    });
}

#[test]
fn endpoint_in_the_host_network_namespace_is_rejected() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        let own = NetnsRef::Path("/proc/thread-self/ns/net".into());
        let error = create_error(&handle, &endpoint(own)).await;
        assert!(
            matches!(error, EndpointLinkError::HostNetns { .. }),
            "{error}"
        );
    });
}

/// A sleeping process in its own network namespace, killed on drop.
struct Sleeper(Child);

impl Drop for Sleeper {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A named network namespace, deleted on drop.
struct NamedNetns(String);

impl Drop for NamedNetns {
    fn drop(&mut self) {
        let _ = try_command(&format!("ip netns del {}", self.0));
    }
}

#[test]
fn namespaces_are_found_by_pid_and_by_name() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        let host = std::fs::read_link("/proc/thread-self/ns/net").unwrap();
        let sleeper = Sleeper(
            Command::new("unshare")
                .args(["-n", "sleep", "60"])
                .spawn()
                .unwrap(),
        );
        let pid = sleeper.0.id();
        let elsewhere = || std::fs::read_link(format!("/proc/{pid}/ns/net")).unwrap() != host;
        for _ in 0..3000 {
            if elsewhere() {
                break;
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        assert!(elsewhere(), "unshare is not done after 30 s");
        let name = format!("ovl-test-{}", std::process::id());
        command(&format!("ip netns add {name}"));
        let named = NamedNetns(name.clone());
        for netns in [NetnsRef::Pid(pid), NetnsRef::Name(name)] {
            let desired = endpoint(netns);
            create(&handle, &desired).await;
            assert_eq!(observed(&handle).await, desired);
            endpoint_link::detach(&handle, &records(), &device_name())
                .await
                .unwrap();
        }
        drop((sleeper, named));
    });
}

/// Release 0.7 marked a pair only after it had created it.
#[test]
fn unfinished_gateway_pair_of_an_earlier_release_is_replaced() {
    in_new_netns(|| async {
        let name = device_name();
        command(&format!("ip link add {name} type veth peer name ovlg4097"));
        let mut desired = endpoint(NetnsRef::Host);
        desired.interface = "ovlg4097".into();
        create(&Handle::open().unwrap(), &desired).await;
        assert!(is_up(&json("ip -j link show ovlg4097")[0]));
    });
}

/// The kernel adds the local route of an IPv6 address from a work queue that all namespaces share.
#[test]
fn ipv6_address_receives_packets_as_soon_as_the_endpoint_exists() {
    in_new_netns(|| async {
        let (handle, other) = (Handle::open().unwrap(), Namespace::new());
        other.command("ip link add busy type veth peer name peer");
        other.command("ip link set peer up");
        other.command(
            "sysctl net.ipv6.conf.busy.keep_addr_on_down=1 net.ipv6.conf.busy.accept_dad=0",
        );
        let batch = |lines: String| {
            let path = other.path();
            let script = format!("nsenter --net={path} ip -batch - <<END\n{lines}\nEND");
            Command::new("sh").args(["-c", &script]).spawn().unwrap()
        };
        let addresses = (1..300).map(|it| format!("address add fd01::{it}/128 dev busy\n"));
        assert!(batch(addresses.collect()).wait().unwrap().success());
        let mut gateway = endpoint(NetnsRef::Host);
        gateway.interface = "ovlg4097".into();
        for is_gateway in [false, true].repeat(10) {
            const ROUTES: &str = "/proc/thread-self/net/ipv6_route";
            let container = Namespace::new();
            let mut flapping = batch("link set busy down\nlink set busy up\n".repeat(3));
            let routes = if is_gateway {
                create(&handle, &gateway).await;
                std::fs::read_to_string(ROUTES).unwrap()
            } else {
                create(&handle, &endpoint(container.netns_ref())).await;
                container.read(ROUTES)
            };
            assert!(flapping.wait().unwrap().success());
            let local = "fd000009000000000000000000000002 80 ";
            assert!(routes.contains(local), "{routes}");
            endpoint_link::detach(&handle, &records(), &device_name())
                .await
                .unwrap();
        }
    });
}
