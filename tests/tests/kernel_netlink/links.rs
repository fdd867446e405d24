//! Tests the management of the overlay's devices, addresses and sysctls.

use std::{net::UdpSocket, process::Command};

use overlay_dataplane::objects::{
    DeviceAddress, GRO_DEVICE, HOP_DEVICE, Link, REENTRY_DEVICE, XFRM_DEVICE,
};
use overlay_kernel::{
    devices::{
        addresses,
        links::{self, LinkError},
    },
    routing::routing_watch::RoutingWatch,
    rtnl::Handle,
    sysctl,
};

use super::namespace::{command, in_new_netns, is_up, json, try_command};

fn hop() -> Link {
    Link::Veth {
        peer: REENTRY_DEVICE.into(),
        mtu: 65535,
        segments_ipv6: false,
        segments_all: false,
    }
}

#[test]
fn segmentation_is_toggled_without_recreating_the_hop_veth_pair() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        links::create(&handle, HOP_DEVICE, &hop()).await.unwrap();
        let index = links::index(&handle, HOP_DEVICE).await.unwrap();
        let segmenting = Link::Veth {
            peer: REENTRY_DEVICE.into(),
            mtu: 65535,
            segments_ipv6: true,
            segments_all: true,
        };
        for link in [&segmenting, &hop()] {
            links::create(&handle, HOP_DEVICE, link).await.unwrap();
            assert_eq!(
                links::observe(&handle).await.unwrap().get(HOP_DEVICE),
                Some(link)
            );
        }
        assert_eq!(links::index(&handle, HOP_DEVICE).await.unwrap(), index);
    });
}

/// Returns the `addr_assign_type` of each device, one per line. The value 3 means that the MAC was
/// set explicitly, here at creation (Documentation/ABI/testing/sysfs-class-net).
///
/// This mounts a new sysfs, because sysfs shows the network namespace in which it was mounted.
fn addr_assign_types(devices: &[&str]) -> String {
    let files = devices
        .iter()
        .map(|device| format!(" /sys/class/net/{device}/addr_assign_type"));
    let script = format!(
        "mount -t sysfs sysfs /sys && cat{}",
        files.collect::<String>()
    );
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-c", &script])
        .output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

#[test]
fn hop_veth_pair_is_up_without_addresses_and_created_once() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        assert!(links::observe(&handle).await.unwrap().is_empty());
        links::create(&handle, HOP_DEVICE, &hop()).await.unwrap();
        let index = links::index(&handle, HOP_DEVICE).await.unwrap();
        links::create(&handle, HOP_DEVICE, &hop()).await.unwrap();
        assert_eq!(links::index(&handle, HOP_DEVICE).await.unwrap(), index);
        let observed = links::observe(&handle).await.unwrap();
        assert_eq!(
            observed.into_iter().collect::<Vec<_>>(),
            [(HOP_DEVICE.into(), hop())]
        );
        for name in [HOP_DEVICE, REENTRY_DEVICE] {
            let device = &json(&format!("ip -j -d link show {name}"))[0];
            assert_eq!(device["mtu"], 65535);
            assert!(is_up(device), "{device}");
            assert_eq!(device["linkinfo"]["info_kind"], "veth");
            assert_eq!(device["inet6_addr_gen_mode"], "none");
            assert_eq!(command(&format!("ip -o addr show {name}")), "");
        }
        assert_eq!(
            addr_assign_types(&[HOP_DEVICE, REENTRY_DEVICE]),
            "3\n3\n",
            "udev would replace a MAC that was not set explicitly"
        );
        let mac = links::mac(&handle, REENTRY_DEVICE)
            .await
            .unwrap()
            .to_string();
        assert_eq!(json("ip -j link show ovl-in")[0]["address"], mac);
        assert_eq!(
            links::name_by_index(&handle, index)
                .await
                .unwrap()
                .as_deref(),
            Some(HOP_DEVICE)
        );
        assert_eq!(links::name_by_index(&handle, 99_999).await.unwrap(), None);

        links::delete(&handle, HOP_DEVICE).await.unwrap();
        links::delete(&handle, HOP_DEVICE).await.unwrap();
        assert!(links::observe(&handle).await.unwrap().is_empty());
        assert!(matches!(
            links::index(&handle, HOP_DEVICE).await,
            Err(LinkError::Missing(_))
        ));
    });
}

#[test]
fn hop_veth_pair_drift_is_detected_and_repaired_in_place() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        links::create(&handle, HOP_DEVICE, &hop()).await.unwrap();
        let index = links::index(&handle, HOP_DEVICE).await.unwrap();
        command("ip link add br0 type bridge");
        for change in [
            "ip link set ovl-hop down",
            "ip link set ovl-in down",
            "ip link set ovl-in addrgenmode eui64",
            "ip link set ovl-hop mtu 1500",
            "ip link set ovl-hop master br0",
        ] {
            command(change);
            let observed = links::observe(&handle).await.unwrap();
            assert_ne!(observed[HOP_DEVICE], hop(), "{change}");
            links::create(&handle, HOP_DEVICE, &hop()).await.unwrap();
            assert_eq!(
                links::observe(&handle).await.unwrap()[HOP_DEVICE],
                hop(),
                "{change}"
            );
        }
        assert_eq!(links::index(&handle, HOP_DEVICE).await.unwrap(), index);
    });
}

#[test]
fn hop_device_pair_keeps_tunnel_segmentation_offload_enabled() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        links::create(&handle, HOP_DEVICE, &hop()).await.unwrap();
        if try_command("ethtool --version").status.success() {
            let features = command("ethtool -k ovl-hop");
            assert!(
                features.contains("tx-udp_tnl-segmentation: on"),
                "{features}"
            );
        } else {
            println!("SKIPPED: ethtool is not installed");
        }
        assert_eq!(json("ip -j -d link show ovl-hop")[0]["gso_max_size"], 65536);
    });
}

#[test]
fn foreign_device_with_a_reserved_name_is_reported() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        command("ip link add ovl-hop type bridge");
        let error = links::create(&handle, HOP_DEVICE, &hop())
            .await
            .unwrap_err();
        assert!(matches!(&error, LinkError::Foreign { name, .. } if name == HOP_DEVICE));
        assert!(error.to_string().contains("a bridge device"), "{error}");
        command("ip link del ovl-hop");
        command("ip link add ovl-in type veth peer name other");
        assert!(matches!(
            links::observe(&handle).await,
            Err(LinkError::Foreign { name, .. }) if name == REENTRY_DEVICE
        ));
    });
}

#[test]
fn gro_device_binds_the_vxlan_port_for_ipv4_and_ipv6() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        let desired = Link::VxlanExternal { port: 4790 };
        links::create(&handle, GRO_DEVICE, &desired).await.unwrap();
        assert_eq!(links::observe(&handle).await.unwrap()[GRO_DEVICE], desired);
        let device = &json("ip -j -d link show ovl-gro")[0];
        let data = &device["linkinfo"]["info_data"];
        assert_eq!(data["port"], 4790);
        assert_eq!(data["external"], true);
        assert_eq!(data["udp_zero_csum6_rx"], true);
        assert_eq!(data["learning"], false);
        assert_eq!(addr_assign_types(&[GRO_DEVICE]), "3\n");
        assert_eq!(device["inet6_addr_gen_mode"], "none");
        for socket in ["0.0.0.0:4790", "[::]:4790"] {
            assert!(UdpSocket::bind(socket).is_err(), "{socket} is free");
        }
        let other_port = Link::VxlanExternal { port: 4791 };
        links::create(&handle, GRO_DEVICE, &other_port)
            .await
            .unwrap();
        assert_eq!(
            links::observe(&handle).await.unwrap()[GRO_DEVICE],
            other_port
        );
        assert!(UdpSocket::bind("0.0.0.0:4790").is_ok());
    });
}

#[test]
fn vxlan_port_conflict_error_identifies_what_holds_the_port() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        let desired = Link::VxlanExternal { port: 4789 };
        command("ip link add flannel.1 type vxlan id 1 dstport 4789");
        let error = links::create(&handle, GRO_DEVICE, &desired)
            .await
            .unwrap_err();
        assert!(error.to_string().contains("flannel.1"), "{error}");
        assert!(matches!(error, LinkError::PortUsedByDevice { .. }));
        command("ip link del flannel.1");
        let socket = UdpSocket::bind("0.0.0.0:4789").unwrap();
        let error = links::create(&handle, GRO_DEVICE, &desired)
            .await
            .unwrap_err();
        assert!(
            matches!(error, LinkError::PortUsedBySocket { port: 4789 }),
            "{error}"
        );
        drop(socket);
        links::create(&handle, GRO_DEVICE, &desired).await.unwrap();
        assert_eq!(links::observe(&handle).await.unwrap()[GRO_DEVICE], desired);
    });
}

#[test]
fn xfrm_interface_is_created_with_the_requested_if_id() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        let desired = Link::Xfrm {
            if_id: 0x6f766c,
            mtu: 65535,
        };
        match links::create(&handle, XFRM_DEVICE, &desired).await {
            Err(LinkError::Netlink(error)) if error.errno() == Some(libc::EOPNOTSUPP) => {
                println!("SKIPPED: this kernel has no xfrm interfaces: {error}");
                assert!(error.to_string().contains("lacks"), "{error}");
                return;
            }
            created => created.unwrap(),
        }
        assert_eq!(links::observe(&handle).await.unwrap()[XFRM_DEVICE], desired);
        let device = &json("ip -j -d link show ovl-xfrm")[0];
        assert_eq!(device["linkinfo"]["info_data"]["if_id"], "0x6f766c");
        assert_eq!(device["mtu"], 65535);
        assert_eq!(device["inet6_addr_gen_mode"], "none");
        let other = Link::Xfrm {
            if_id: 5,
            mtu: 9000,
        };
        links::create(&handle, XFRM_DEVICE, &other).await.unwrap();
        assert_eq!(links::observe(&handle).await.unwrap()[XFRM_DEVICE], other);
        links::delete(&handle, XFRM_DEVICE).await.unwrap();
        assert!(links::observe(&handle).await.unwrap().is_empty());
    });
}

#[test]
fn underlay_candidates_exclude_loopback_and_overlay_devices() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        links::create(&handle, HOP_DEVICE, &hop()).await.unwrap();
        command("ip link add up0 type veth peer name up1");
        command("ip link add ovle0123456789 type veth peer name c0");
        command("ip link add ovle-bridge type bridge");
        command("ip link add ovlexample type veth peer name ovlgre0");
        let devices = links::list(&handle).await.unwrap();
        let found = links::underlay_candidates(&devices);
        let found: Vec<_> = found.map(|device| device.name.as_str()).collect();
        assert_eq!(
            found,
            ["c0", "ovle-bridge", "ovlexample", "ovlgre0", "up0", "up1"]
        );
    });
}

#[test]
fn host_address_is_added_observed_and_removed() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        links::create(&handle, HOP_DEVICE, &hop()).await.unwrap();
        let address = DeviceAddress {
            device: REENTRY_DEVICE.into(),
            address: "192.0.0.8".parse().unwrap(),
            prefix_length: 32,
        };
        for _ in 0..2 {
            addresses::add(&handle, &address).await.unwrap();
        }
        command("ip addr add 192.0.2.1/32 dev ovl-in");
        let observed = addresses::observe(&handle, &links::list(&handle).await.unwrap())
            .await
            .unwrap();
        assert_eq!(observed, [address.clone()].into());
        let output = command("ip -o addr show ovl-in to 192.0.0.8");
        assert!(output.contains("192.0.0.8/32 scope host"), "{output}");
        let holders = async || {
            let devices = links::list(&handle).await.unwrap();
            let queried = [address.address];
            let holders = addresses::vtep_devices(&handle, &devices, &queried);
            holders.await.unwrap()
        };
        assert_eq!(holders().await[&address.address].device, REENTRY_DEVICE);
        for _ in 0..2 {
            addresses::remove(&handle, &address).await.unwrap();
        }
        assert!(
            addresses::observe(&handle, &links::list(&handle).await.unwrap())
                .await
                .unwrap()
                .is_empty()
        );
        links::delete(&handle, HOP_DEVICE).await.unwrap();
        addresses::remove(&handle, &address).await.unwrap();
        assert!(holders().await.is_empty());
    });
}

#[test]
fn sysctls_use_the_calling_threads_namespace() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        links::create(&handle, HOP_DEVICE, &hop()).await.unwrap();
        let name = "net/ipv4/conf/ovl-in/accept_local";
        assert_eq!(sysctl::read(name).unwrap().as_deref(), Some("0"));
        sysctl::write(name, "1").unwrap();
        assert_eq!(sysctl::observe([name]).unwrap()[name], "1");
        assert_eq!(
            command("sysctl -n net/ipv4/conf/ovl-in/accept_local").trim(),
            "1"
        );
        let missing = sysctl::write("net/ipv4/conf/gone/accept_local", "1").unwrap_err();
        assert!(missing.to_string().contains("no such device"), "{missing}");
    });
}

#[test]
fn routing_watch_reports_each_change_twice_and_then_stays_quiet() {
    in_new_netns(|| async {
        let mut watch = RoutingWatch::default();
        for change in [
            "ip link set lo up",
            "ip address add 198.18.0.1/24 dev lo",
            "ip route add 198.18.1.0/24 dev lo",
            "ip -6 route add 2001:db8::/64 dev lo",
            "ip rule add to 198.18.2.0/24 lookup 7",
        ] {
            command(change);
            // The kernel sends some notifications after the command has returned.
            std::thread::sleep(std::time::Duration::from_millis(200));
            let reports = [(); 4].map(|()| watch.has_changed());
            assert_eq!(reports, [true, true, false, false], "{change}");
        }
    });
}
