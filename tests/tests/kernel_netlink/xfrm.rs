//! Tests the management of XFRM states and policies. A kernel without ESP accepts only policies and
//! larval states, so tests that need an SA print a message and return early.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, Instant},
};

use overlay_dataplane::{
    desired::{DataPlaneSettings, Keying},
    objects::{Policy, PolicyAction, PolicyKey, StateKey, StateMode, XfrmState},
};
use overlay_ebpf::abi::Spi;
use overlay_kernel::xfrm::{self, ConflictSeverity, Handle, Ownership, XfrmError};
use overlay_primitives::secret::KeyMaterial;

use super::namespace::{command, in_new_netns, try_command};

const KEY: u8 = 0xa7;
const REQID: u32 = 0x6f766c;

fn default_ownership() -> Ownership {
    Ownership::from_settings(&DataPlaneSettings::default())
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn address_pairs() -> [(IpAddr, IpAddr); 2] {
    [
        (ip("10.0.0.1"), ip("10.0.0.2")),
        (ip("2001:db8::1"), ip("2001:db8::2")),
    ]
}

fn state_key((source, destination): (IpAddr, IpAddr), spi: u32) -> StateKey {
    StateKey {
        source,
        destination,
        spi: Spi::new(spi).unwrap(),
    }
}

fn state(mode: StateMode) -> XfrmState {
    XfrmState {
        mode,
        reqid: REQID,
        replay_window: 1024,
        hard_byte_limit: Some(1 << 46),
        hard_age_limit: Some(3600),
        encap: None,
        keying: Keying::Keyed(KeyMaterial::new([KEY; KeyMaterial::LEN])),
    }
}

fn adopted(state: &XfrmState) -> XfrmState {
    XfrmState {
        keying: Keying::Adopted,
        ..state.clone()
    }
}

fn encrypt_policy((source, destination): (IpAddr, IpAddr), spi: u32) -> (PolicyKey, Policy) {
    (
        PolicyKey {
            source,
            destination: Some(destination),
            udp_port: None,
            mark: 0x0100_0000 | spi & 0xfff,
            mark_mask: 0xff00_0fff,
        },
        Policy {
            priority: 1000,
            action: PolicyAction::Encrypt {
                spi: Spi::new(spi).unwrap(),
                reqid: REQID,
            },
        },
    )
}

fn block_policy(source: IpAddr) -> (PolicyKey, Policy) {
    (
        PolicyKey {
            source,
            destination: None,
            udp_port: Some(4789),
            mark: 0,
            mark_mask: 0,
        },
        Policy {
            priority: default_ownership().block_priority,
            action: PolicyAction::Block,
        },
    )
}

/// Returns whether the kernel accepts ESP SAs, and prints the reason if it does not.
async fn supports_esp(handle: &Handle) -> bool {
    let key = state_key((ip("192.0.2.1"), ip("192.0.2.2")), 0xfff);
    match handle.add_state(key, &state(StateMode::Transport)).await {
        Ok(()) => {
            handle.delete_state(key).await.unwrap();
            true
        }
        Err(error) => {
            let message = error.to_string();
            assert!(message.contains("the kernel does not support"), "{message}");
            assert!(!message.contains("a7a7"), "{message}");
            println!("SKIPPED: this kernel has no ESP: {message}");
            false
        }
    }
}

#[test]
fn xfrm_policies_are_added_observed_and_deleted() {
    in_new_netns(|| async {
        let handle = Handle::open(default_ownership()).unwrap();
        let mut desired = BTreeMap::new();
        for pair in address_pairs() {
            desired.extend([
                block_policy(pair.0),
                encrypt_policy(pair, 0x1001),
                encrypt_policy(pair, 0x1002),
            ]);
        }
        let list: Vec<_> = desired
            .iter()
            .map(|(key, policy)| (*key, *policy))
            .collect();
        for _ in 0..2 {
            for added in handle.add_policies(&list).await {
                added.unwrap();
            }
            assert_eq!(handle.observe_policies().await.unwrap(), desired);
        }
        let output = command("ip xfrm policy");
        assert_eq!(
            output.matches("dir out action block").count(),
            2,
            "{output}"
        );
        assert!(
            output.contains("src 10.0.0.1/32 dst 0.0.0.0/0 proto udp dport 4789"),
            "{output}"
        );
        assert!(
            output.contains("src 2001:db8::1/128 dst ::/0 proto udp dport 4789"),
            "{output}"
        );
        assert!(output.contains("mark 0x1000001/0xff000fff"), "{output}");
        assert!(
            output.contains("proto esp spi 0x00001001 reqid 7304812 mode transport"),
            "{output}"
        );
        assert!(
            handle
                .find_conflicts(&[ip("10.0.0.1")])
                .await
                .unwrap()
                .is_empty()
        );

        let keys: Vec<_> = desired.keys().copied().collect();
        for _ in 0..2 {
            for deleted in handle.delete_policies(&keys).await {
                deleted.unwrap();
            }
            assert!(handle.observe_policies().await.unwrap().is_empty());
        }
        assert_eq!(command("ip xfrm policy"), "");
    });
}

#[test]
fn own_xfrm_policy_is_replaced_and_foreign_policy_conflicts() {
    in_new_netns(|| async {
        let handle = Handle::open(default_ownership()).unwrap();
        let (key, old) = encrypt_policy(address_pairs()[0], 0x1001);
        let (_, new) = encrypt_policy(address_pairs()[0], 0x2001);
        handle.add_policy(key, old).await.unwrap();
        handle.add_policy(key, new).await.unwrap();
        assert_eq!(
            handle.observe_policies().await.unwrap(),
            [(key, new)].into()
        );
        handle.delete_policy(key).await.unwrap();

        command(
            "ip xfrm policy add src 10.0.0.1/32 dst 0.0.0.0/0 proto udp dport 4789 dir out priority 5 action block",
        );
        let (key, policy) = block_policy(ip("10.0.0.1"));
        let error = handle.add_policy(key, policy).await.unwrap_err();
        assert!(matches!(error, XfrmError::PolicyExists(_)), "{error}");
        assert!(handle.observe_policies().await.unwrap().is_empty());
    });
}

#[test]
fn altered_xfrm_policy_is_detected() {
    in_new_netns(|| async {
        let handle = Handle::open(default_ownership()).unwrap();
        let (key, policy) = encrypt_policy(address_pairs()[0], 0x1001);
        for template in [
            "tmpl src 10.0.0.1 dst 10.0.0.2 proto esp spi 0x1001 reqid 7304812 mode transport level use",
            "tmpl src 10.0.0.1 dst 10.0.0.2 proto esp spi 0x1001 reqid 7304812 mode tunnel",
            "tmpl src 10.0.0.1 dst 10.0.0.2 proto esp reqid 7304812 mode transport",
            "tmpl src 10.0.0.1 dst 10.0.0.3 proto esp spi 0x1001 reqid 7304812 mode transport",
        ] {
            handle.add_policy(key, policy).await.unwrap();
            command(&format!(
                "ip xfrm policy update src 10.0.0.1/32 dst 10.0.0.2/32 dir out mark 0x1000001 mask 0xff000fff priority 1000 {template}"
            ));
            let observed = handle.observe_policies().await.unwrap();
            assert_eq!(observed[&key].action, PolicyAction::Other, "{template}");
            handle.add_policy(key, policy).await.unwrap();
            assert_eq!(
                handle.observe_policies().await.unwrap()[&key],
                policy,
                "{template}"
            );
        }
    });
}

#[test]
fn foreign_policies_matching_overlay_traffic_are_reported() {
    in_new_netns(|| async {
        let handle = Handle::open(default_ownership()).unwrap();
        command(
            "ip xfrm policy add src 10.0.0.0/8 dst 0.0.0.0/0 dir out priority 100 action allow",
        );
        command(
            "ip xfrm policy add src 0.0.0.0/0 dst 0.0.0.0/0 dir out priority 200 tmpl proto esp mode transport reqid 9",
        );
        command(
            "ip xfrm policy add src 172.16.0.0/12 dst 0.0.0.0/0 dir out priority 100 action allow",
        );
        command(
            "ip xfrm policy add src 10.0.0.0/8 dst 0.0.0.0/0 proto tcp dir out priority 100 action allow",
        );
        let found = handle.find_conflicts(&[ip("10.0.0.1")]).await.unwrap();
        let severities: Vec<_> = found.iter().map(|foreign| foreign.severity).collect();
        assert_eq!(severities.len(), 2, "{found:?}");
        assert!(
            severities.contains(&ConflictSeverity::LeaksCleartext)
                && severities.contains(&ConflictSeverity::DropsTraffic)
        );
        assert!(
            found
                .iter()
                .any(|foreign| foreign.to_string().contains("10.0.0.0/8"))
        );
        assert!(handle.observe_policies().await.unwrap().is_empty());
    });
}

#[test]
fn policies_that_drop_forwarded_packets_are_reported() {
    in_new_netns(|| async {
        let handle = Handle::open(default_ownership()).unwrap();
        let objects = async || {
            let found = handle.find_conflicts(&[ip("10.0.0.1")]).await.unwrap();
            assert!(
                found
                    .iter()
                    .all(|it| it.severity == ConflictSeverity::DropsTraffic)
            );
            found.into_iter().map(|it| it.object).collect::<Vec<_>>()
        };
        assert_eq!(objects().await, [""; 0]);
        command("ip xfrm policy setdefault fwd block");
        assert_eq!(objects().await, ["default policy fwd block"]);
        command("ip xfrm policy setdefault fwd accept");
        command(
            "ip xfrm policy add src 10.0.0.0/8 dst 10.0.0.0/8 dir fwd tmpl proto esp mode tunnel",
        );
        let found = objects().await;
        assert!(
            found.len() == 1 && found[0].contains("policy fwd"),
            "{found:?}"
        );
    });
}

#[test]
fn larval_xfrm_state_is_ignored_and_replaced_by_installing_the_sa() {
    in_new_netns(|| async {
        let handle = Handle::open(default_ownership()).unwrap();
        let key = state_key(address_pairs()[0], 0x1001);
        command(
            "ip xfrm state allocspi src 10.0.0.1 dst 10.0.0.2 proto esp reqid 7304812 mode transport min 0x1001 max 0x1001",
        );
        assert!(command("ip xfrm state").contains("0x00001001"));
        assert!(handle.observe_states().await.unwrap().is_empty());
        if !supports_esp(&handle).await {
            return;
        }
        let desired = state(StateMode::Transport);
        handle.add_state(key, &desired).await.unwrap();
        assert_eq!(
            handle.observe_states().await.unwrap(),
            [(key, adopted(&desired))].into()
        );
        assert_eq!(command("ip xfrm state").matches("proto esp spi").count(), 1);
    });
}

#[test]
fn kernel_deletes_an_sa_at_its_maximum_age() {
    in_new_netns(|| async {
        let handle = Handle::open(default_ownership()).unwrap();
        if !supports_esp(&handle).await {
            return;
        }
        let [young, old] = [0x1001, 0x1002].map(|spi| state_key(address_pairs()[0], spi));
        let lasting = state(StateMode::Transport);
        let expiring = XfrmState {
            hard_age_limit: Some(1),
            ..lasting.clone()
        };
        for added in handle
            .add_states(&[(young, &lasting), (old, &expiring)])
            .await
        {
            added.unwrap();
        }
        let started = Instant::now();
        while handle.observe_states().await.unwrap() != [(young, adopted(&lasting))].into() {
            assert!(
                started.elapsed() < Duration::from_secs(20),
                "the SA remains"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
}

#[test]
fn xfrm_states_are_added_observed_and_deleted() {
    in_new_netns(|| async {
        let handle = Handle::open(default_ownership()).unwrap();
        if !supports_esp(&handle).await {
            return;
        }
        let mut desired = BTreeMap::new();
        for pair in address_pairs() {
            desired.insert(state_key(pair, 0x1001), state(StateMode::Transport));
            let back = (pair.1, pair.0);
            let beet = StateMode::Beet { if_id: 0x6f766c };
            desired.insert(state_key(back, 0x2001), state(beet));
            let mut unlimited = state(beet);
            unlimited.hard_byte_limit = None;
            unlimited.hard_age_limit = None;
            unlimited.replay_window = 33;
            desired.insert(state_key(back, 0x2002), unlimited);
        }
        let list: Vec<_> = desired.iter().map(|(key, state)| (*key, state)).collect();
        let observed: BTreeMap<_, _> = desired
            .iter()
            .map(|(key, state)| (*key, adopted(state)))
            .collect();
        for _ in 0..2 {
            for added in handle.add_states(&list).await {
                added.unwrap();
            }
            assert_eq!(handle.observe_states().await.unwrap(), observed);
        }
        let output = command("ip -s xfrm state");
        assert!(
            output.contains("aead rfc4106(gcm(aes)) 0xa7a7a7"),
            "{output}"
        );
        assert!(output.contains("(288 bits) 128"), "{output}");
        assert_eq!(output.matches("replay_window 1024").count(), 4, "{output}");
        assert_eq!(output.matches("flag esn").count(), 6, "{output}");
        assert!(
            output.contains("sel src 10.0.0.2/32 dst 10.0.0.1/32"),
            "{output}"
        );
        assert!(
            output.contains("sel src 2001:db8::2/128 dst 2001:db8::1/128"),
            "{output}"
        );
        assert_eq!(output.matches("if_id 0x6f766c").count(), 4, "{output}");
        assert!(
            output.contains("limit: soft (INF)(bytes), hard 70368744177664(bytes)"),
            "{output}"
        );

        let usage = handle.state_usage().await.unwrap();
        assert_eq!(usage.len(), 6);
        assert!(
            usage
                .values()
                .all(|usage| usage.packets == 0 && usage.installed_at > 0)
        );

        let keys: Vec<_> = desired.keys().copied().collect();
        for _ in 0..2 {
            for deleted in handle.delete_states(&keys).await {
                deleted.unwrap();
            }
            assert!(handle.observe_states().await.unwrap().is_empty());
        }
        assert_eq!(command("ip xfrm state"), "");
    });
}

#[test]
fn xfrm_state_with_conflicting_key_is_rejected_without_leaking_keys() {
    in_new_netns(|| async {
        let handle = Handle::open(default_ownership()).unwrap();
        if !supports_esp(&handle).await {
            return;
        }
        let key = state_key(address_pairs()[0], 0x1001);
        handle
            .add_state(key, &state(StateMode::Transport))
            .await
            .unwrap();
        let mut other = state(StateMode::Transport);
        other.keying = Keying::Keyed(KeyMaterial::new([0x5b; KeyMaterial::LEN]));
        let error = handle.add_state(key, &other).await.unwrap_err();
        assert!(matches!(error, XfrmError::StateExists(_)));
        for message in [error.to_string(), format!("{error:?}")] {
            for secret in ["a7a7", "5b5b", "167", "91, 91"] {
                assert!(!message.contains(secret), "{message}");
            }
        }
        let unknown = handle.add_state(key, &adopted(&other)).await.unwrap_err();
        assert!(matches!(unknown, XfrmError::KeyUnknown(_)));
        let output = command("ip xfrm state");
        assert!(output.contains("0xa7a7"), "the key was replaced");
    });
}

#[test]
fn altered_and_foreign_xfrm_states_are_distinguished() {
    in_new_netns(|| async {
        let handle = Handle::open(default_ownership()).unwrap();
        if !supports_esp(&handle).await {
            return;
        }
        let key = "0x00000000000000000000000000000000000000000000000000000000000000000000000a";
        let aead = format!("aead rfc4106(gcm(aes)) {key} 128");
        for (spi, rest) in [
            // The first four SAs have the overlay's `reqid`, but differ from its SAs: no ESN,
            // tunnel mode, a mark, and a 96-bit ICV.
            ("0x3001", format!("reqid 7304812 mode transport {aead}")),
            (
                "0x3002",
                format!("reqid 7304812 mode tunnel replay-window 1024 flag esn {aead}"),
            ),
            (
                "0x3003",
                format!("reqid 7304812 mode transport mark 1 replay-window 1024 flag esn {aead}"),
            ),
            (
                "0x3004",
                format!(
                    "reqid 7304812 mode transport replay-window 1024 flag esn aead rfc4106(gcm(aes)) {key} 96"
                ),
            ),
            (
                "0x3005",
                format!("reqid 5 mode transport if_id 0x6f766c {aead}"),
            ),
            ("0x3006", format!("reqid 5 mode transport {aead}")),
        ] {
            command(&format!(
                "ip xfrm state add src 10.0.0.1 dst 10.0.0.2 proto esp spi {spi} {rest}"
            ));
        }
        let observed = handle.observe_states().await.unwrap();
        assert_eq!(observed.len(), 4, "{observed:?}");
        assert!(
            observed
                .values()
                .all(|state| state.mode == StateMode::Other)
        );
        let foreign = handle.find_conflicts(&[ip("10.0.0.1")]).await.unwrap();
        let severities: Vec<_> = foreign.iter().map(|foreign| foreign.severity).collect();
        assert_eq!(severities, [ConflictSeverity::DropsTraffic], "{foreign:?}");
    });
}

#[test]
fn thousands_of_xfrm_states_are_installed_in_batches() {
    in_new_netns(|| async {
        let handle = Handle::open(default_ownership()).unwrap();
        if !supports_esp(&handle).await {
            return;
        }
        let desired = state(StateMode::Transport);
        let keys: Vec<_> = (0..4000)
            .map(|n| state_key(address_pairs()[0], 0x10_0000 + n))
            .collect();
        let list: Vec<_> = keys.iter().map(|key| (*key, &desired)).collect();
        let start = Instant::now();
        for added in handle.add_states(&list).await {
            added.unwrap();
        }
        let installed = start.elapsed();
        assert_eq!(handle.observe_states().await.unwrap().len(), keys.len());
        let observed = start.elapsed() - installed;
        for deleted in handle.delete_states(&keys).await {
            deleted.unwrap();
        }
        println!("4000 SAs: installed in {installed:?}, observed in {observed:?}");
        assert!(handle.observe_states().await.unwrap().is_empty());
    });
}

#[test]
fn rejected_xfrm_state_is_reported_and_does_not_fail_its_batch() {
    in_new_netns(|| async {
        let handle = Handle::open(default_ownership()).unwrap();
        if !supports_esp(&handle).await {
            return;
        }
        const CONFLICTING: usize = 100;
        const UNKNOWN: usize = 101;
        let desired = state(StateMode::Transport);
        let keys: Vec<_> = (0..200)
            .map(|n| state_key(address_pairs()[0], 0x10_0000 + n))
            .collect();
        let mut other = desired.clone();
        other.keying = Keying::Keyed(KeyMaterial::new([0x5b; KeyMaterial::LEN]));
        handle.add_state(keys[CONFLICTING], &other).await.unwrap();
        let mut list: Vec<_> = keys.iter().map(|key| (*key, &desired)).collect();
        let unknown = adopted(&desired);
        list[UNKNOWN].1 = &unknown;
        for (number, added) in handle.add_states(&list).await.into_iter().enumerate() {
            let key = keys[number];
            match (number, added) {
                (CONFLICTING, Err(XfrmError::StateExists(named)))
                | (UNKNOWN, Err(XfrmError::KeyUnknown(named))) => assert_eq!(named, key),
                (_, added) => added.unwrap(),
            }
        }
        assert_eq!(handle.observe_states().await.unwrap().len(), keys.len() - 1);
        for deleted in handle.delete_states(&keys).await {
            deleted.unwrap();
        }
        assert!(handle.observe_states().await.unwrap().is_empty());
    });
}

#[test]
fn rejected_xfrm_policy_does_not_fail_its_batch() {
    in_new_netns(|| async {
        let handle = Handle::open(default_ownership()).unwrap();
        let pair = address_pairs()[0];
        let good = encrypt_policy(pair, 0x1001);
        let (mut bad_key, bad) = encrypt_policy(pair, 0x1002);
        bad_key.destination = None;
        let results = handle
            .add_policies(&[good, (bad_key, bad), encrypt_policy(pair, 0x1003)])
            .await;
        let succeeded: Vec<_> = results.iter().map(Result::is_ok).collect();
        assert_eq!(succeeded, [true, false, true]);
        assert_eq!(handle.observe_policies().await.unwrap().len(), 2);
    });
}

#[test]
fn xfrm_error_counters_use_the_calling_threads_namespace() {
    in_new_netns(|| async {
        let counters = match xfrm::error_counters() {
            Ok(counters) => counters,
            Err(error) => {
                assert!(
                    !try_command("ls /proc/self/net/xfrm_stat").status.success(),
                    "{error}"
                );
                println!("SKIPPED: this kernel has no XFRM statistics: {error}");
                return;
            }
        };
        assert_eq!(counters["XfrmOutPolBlock"], 0);
        let handle = Handle::open(default_ownership()).unwrap();
        command("ip link set lo up");
        command("ip link add up0 type veth peer name up1");
        command("ip addr add 10.0.0.1/24 dev up0");
        command("ip link set up0 up");
        let (key, policy) = block_policy(ip("10.0.0.1"));
        handle.add_policy(key, policy).await.unwrap();
        let socket = std::net::UdpSocket::bind("10.0.0.1:0").unwrap();
        assert!(socket.send_to(b"blocked", "10.0.0.2:4789").is_err());
        assert_eq!(xfrm::error_counters().unwrap()["XfrmOutPolBlock"], 1);
    });
}
