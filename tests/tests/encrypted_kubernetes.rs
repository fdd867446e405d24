//! Tests that the pod network is encrypted, also across NAT.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    ensure_invariant,
    kubernetes::{Kubernetes, KubernetesRelease, ROLE_LABEL, helm::CHART, wait_until},
    lab::{Family, Nat, Netns, NodeSpec, SiteSpec, Spec, traffic::transfer},
    quick_start::QuickStart,
};

use crate::{
    encrypted_cluster,
    encrypted_gateways::assert_capture_encrypted,
    encrypted_network_change::{Cleartext, Traffic},
    plain_kubernetes::{
        PROBE_ONCE,
        checks::{
            BOTH_BACKENDS, PODS_MANIFEST, Pod, WEB_CLUSTER_IP, WGET, check_pod_network,
            servers_manifest, wait_for_output, wait_for_pod,
        },
        nodes::{label_as_control_plane, wait_for_members},
        recovery::{
            self,
            world::{Layout, Operation, PAYLOAD, World},
        },
        routed,
    },
    plain_kubernetes_upgrade::identities,
};

/// A cluster with a control-plane Node does not need the bootstrap pod.
const NO_BOOTSTRAP_POD: (&str, &str) = ("replicas: 1", "replicas: 0");

/// Checks each path between the servers `near` on Node 2 and `far` on Node 3.
fn check_all_paths_are_encrypted(cluster: &Kubernetes, near: &Pod, far: &Pod) -> Result<()> {
    let capture = cluster.lab.capture()?;
    let (web, there) = (far.web_address(), "pod of node-3");
    for (target, expected) in [
        (web.clone(), there),
        (format!("http://[{}]:8080", far.addresses[1]), there),
        (format!("{web}/big | wc -c"), "2000000"),
        ([WEB_CLUSTER_IP; 6].join(" "), BOTH_BACKENDS),
    ] {
        wait_for_output(&target, expected, || {
            near.shell(cluster, &format!("{WGET} {target}"))
        })?;
    }
    wait_for_output("from a host", there, || {
        cluster.host(2)?.shell(&format!("curl -sSm60 {web}"))
    })?;
    assert_capture_encrypted(capture, b"pod of node-")?;
    routed::check_hop_is_encrypted(cluster, near, far)
}

#[test]
fn helm_upgrade_encrypts_all_traffic_of_running_pods_without_loss() -> Result<()> {
    Kubernetes::run_without_garbage_collection(2, |cluster| {
        label_as_control_plane(cluster, 2)?;
        let release = format!("overlay {CHART} -n overlay-system --create-namespace");
        let values = "bootstrap.enabled=false,routableFrom[0]=198.51.100.64/26";
        cluster.helm(&format!(
            "install {release} --set '{values},encrypted=false,mtu=1450'"
        ))?;
        cluster.wait_for_rollout("-n overlay-system daemonset/overlay")?;
        cluster.apply(&servers_manifest())?;
        let [near, far] = [2, 3].map(|node| wait_for_pod(cluster, "web", node));
        let (near, far) = (near?, far?);
        let (from, to) = (near.netns(cluster)?, far.netns(cluster)?);
        let address = far.addresses[0].parse()?;
        let send = || transfer(&from, &to, address, PAYLOAD.len(), PAYLOAD).map(drop);
        let cleartext = Cleartext::record(&cluster.lab, PAYLOAD, || wait_until(send))?;
        let load = Traffic::start((&from, &to, address))?;

        cluster.helm(&format!(
            "upgrade {release} --set '{values},encrypted=true'"
        ))?;
        wait_until(|| {
            let networks = cluster.overlay(3, "network ls")?;
            ensure!(networks[0]["encrypted"] == true, "{networks}");
            Ok(())
        })?;
        let capture = cluster.lab.capture()?;
        cluster.wait_for_rollout("-n overlay-system daemonset/overlay")?;
        transfer(&from, &to, address, 2 << 20, encrypted_cluster::PAYLOAD)?;
        load.finish()?;
        assert_capture_encrypted(capture, encrypted_cluster::PAYLOAD)?;
        cleartext.expect_dropped(&cluster.lab, [2, 3], |it| cluster.overlay(it, "status"))?;
        // Only one handle at a time can name a pod's network namespace.
        drop((from, to));
        check_all_paths_are_encrypted(cluster, &near, &far)
    })
}

#[test]
#[ignore = "builds the previous release's image: `cargo xtask test encrypted_kubernetes --long`"]
fn previous_release_upgrades_under_encrypted_traffic() -> Result<()> {
    Kubernetes::run_without_garbage_collection(2, |cluster| {
        label_as_control_plane(cluster, 2)?;
        // A new agent could repeat any nonce of the previous one, so the capture needs them all.
        let capture = cluster.lab.capture()?;
        let changes = [&PROBE_ONCE[..], &[NO_BOOTSTRAP_POD]].concat();
        cluster.install_previous(&changes)?;
        cluster.apply(&servers_manifest())?;
        let (from, to, address) = connect_servers(cluster)?;
        let before = identities(cluster)?;
        ensure!(count_current_agents(cluster)? == 0, "an agent is not old");
        let load = Traffic::start((&from, &to, address))?;

        cluster.install(&PROBE_ONCE)?;
        ensure!(count_current_agents(cluster)? == 2, "an agent is not new");
        wait_for_members(cluster, 2, "2m 3")?;
        rotate_keys(cluster)?;
        load.finish()?;
        let after = identities(cluster)?;
        ensure!(after == before, "{before:?} became {after:?}");

        // These handles would keep the network namespaces of the deleted pods alive.
        drop((from, to));
        cluster.kubectl("delete pods -l app=web")?;
        connect_servers(cluster)?;
        encrypted_cluster::assert_encrypted(&capture.stop()?)
    })
}

/// Waits until the pod `web` on Node 2 can send data to the one on Node 3. Returns the network
/// namespaces of both pods, and the receiver's address.
fn connect_servers(cluster: &Kubernetes) -> Result<(Netns, Netns, IpAddr)> {
    let near = wait_for_pod(cluster, "web", 2)?;
    let far = wait_for_pod(cluster, "web", 3)?;
    let (from, to) = (near.netns(cluster)?, far.netns(cluster)?);
    let address: IpAddr = far.addresses[0].parse()?;
    wait_until(|| transfer(&from, &to, address, 128 << 10, encrypted_cluster::PAYLOAD))?;
    Ok((from, to, address))
}

/// Returns how many of the agents on Nodes 2 and 3 report the version of this release.
fn count_current_agents(cluster: &Kubernetes) -> Result<usize> {
    let mut count = 0;
    for node in [2, 3] {
        let status = cluster.overlay(node, "status")?;
        let version = status["version"].as_str().context("no version")?;
        count += usize::from(version == env!("CARGO_PKG_VERSION"));
    }
    Ok(count)
}

/// Rotates the keys on Node 2, and checks that Nodes 2 and 3 then send with a newer epoch.
fn rotate_keys(cluster: &Kubernetes) -> Result<()> {
    let sending_epoch = |node: u32| -> Result<u64> {
        let keys = cluster.overlay(node, "keys status")?;
        let epoch = keys["peers"][0]["sends"]["epoch"].as_u64();
        epoch.with_context(|| format!("node-{node} has no outbound SA: {keys}"))
    };
    let before = wait_until(|| Ok(sending_epoch(2)?.max(sending_epoch(3)?)))?;
    cluster.overlay_text(2, "keys rotate --wait")?;
    wait_until(|| {
        let oldest = sending_epoch(2)?.min(sending_epoch(3)?);
        ensure!(oldest > before, "a Node still sends with epoch {oldest}");
        Ok(())
    })
}

/// Rebuilds the only control-plane Node from an old backup of etcd, and then cuts the new manager off.
#[test]
#[ignore = "repeats a scenario of `tests/orchestrators`: run with --long"]
fn recovery_repeats_no_nonce_and_sends_no_cleartext() -> Result<()> {
    use Operation::*;

    Kubernetes::run(KubernetesRelease::Newest, recovery::HOSTS, |cluster| {
        let capture = cluster.lab.capture()?;
        let mut world = World::install(cluster, Layout::OneControlPlaneNode, &[])?;
        world.step(&[BackUpEtcd])?;
        // Only the workers will remember this eviction. The evicted host returns with its old key.
        world.step(&[EvictWhileOff(5)])?;
        world.step(&[Destroy(2), RestoreEtcd, Reimage(2), Return(5)])?;
        // The new Node has the address of a dead one, and needs a block while the former leader runs.
        world.step(&[Partition(2), Destroy(5), MakeEligible(3), Add(5)])?;
        world.step(&[Heal(2)])?;
        drop(world);
        assert_capture_encrypted(capture, PAYLOAD)
    })
}

/// Installs the chart and verifies it with the commands of the quick start.
fn follow_quick_start(cluster: &Kubernetes) -> Result<()> {
    let mut guide = QuickStart::read("kubernetes");
    guide.replace("target/dist/overlay-*.tgz", CHART)?;
    cluster.helm(&format!("install {}", guide.arguments("helm install ")?))?;
    cluster.wait_for_rollout("-n overlay-system daemonset/overlay")?;
    let log = cluster.helm(&format!("test {}", guide.arguments("helm test ")?))?;
    ensure!(log.contains(" an encrypted network on "), "{log}");
    let status = guide.arguments("kubectl ")?;
    wait_until(|| cluster.kubectl(status)).map(drop)
}

#[test]
#[ignore = "takes minutes: `cargo xtask test encrypted_kubernetes --long`"]
fn traffic_of_every_service_type_is_encrypted() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        label_as_control_plane(cluster, 2)?;
        follow_quick_start(cluster)?;
        let capture = cluster.lab.capture()?;
        check_pod_network(cluster)?;
        assert_capture_encrypted(capture, b"pod of node-")
    })
}

#[test]
#[ignore = "takes up to ten minutes: `cargo xtask test encrypted_kubernetes --long`"]
fn hidden_node_joins_as_a_worker_and_its_pods_reach_a_cloud() -> Result<()> {
    check_hidden_node(None)
}

#[test]
#[ignore = "takes up to ten minutes: `cargo xtask test encrypted_kubernetes --long`"]
fn hidden_node_joins_through_the_dns_name_of_a_manager() -> Result<()> {
    check_hidden_node(Some("manager.test"))
}

/// The manager's Node is annotated with `name`, or else with its public address. Both Nodes have the
/// same private address. The API server reaches neither kubelet, so the test cannot use `kubectl exec`.
fn check_hidden_node(name: Option<&str>) -> Result<()> {
    let spec = Spec::new()
        .site(SiteSpec::new(Nat::OneToOne).subnet(1))
        .site(SiteSpec::new(Nat::Symmetric).subnet(1))
        .node(NodeSpec::new())
        .node(NodeSpec::new().in_site(1, 10))
        .node(NodeSpec::new().in_site(2, 10));
    Kubernetes::run_in(spec, KubernetesRelease::Newest, |cluster| {
        let public = cluster.lab.underlay.address_seen_by(3, 2, Family::V4)?;
        if let Some(name) = name {
            // The kubelet copies this file into the agent's pod.
            for node in [2, 3] {
                let hosts = format!("127.0.0.1 localhost\n{public} {name}\n");
                cluster.host(node)?.write("/etc/hosts", &hosts)?;
            }
        }
        let annotation = name.map_or_else(|| public.to_string(), str::to_owned);
        let label = format!("label node node-2 {ROLE_LABEL}=manager");
        wait_until(|| cluster.kubectl(&label))?;
        cluster.kubectl(&format!(
            "annotate node node-2 overlay/public-addresses={annotation}"
        ))?;
        cluster.install(&[])?;
        wait_for_members(cluster, 2, "2m 3")?;
        let managers = cluster.kubectl(
            "-n overlay-system get secret overlay -o go-template='{{.data.managers | base64decode}}'",
        )?;
        // Only the manager's private address precedes the annotation.
        let others = managers.split_once(',').map(|(_, others)| others);
        ensure!(
            others == Some(format!("{annotation}:7790").as_str()),
            "{managers}"
        );

        let capture = cluster.lab.capture()?;
        cluster.apply(PODS_MANIFEST)?;
        for (from, to) in [(2, 3), (3, 2)] {
            let web = wait_for_pod(cluster, "web", to)?.web_address();
            wait_for_pod(cluster, "web", from)?;
            let expected = format!("pod of node-{to}");
            let host = cluster.host(from)?;
            wait_for_output("from a host", &expected, || {
                host.shell(&format!("curl -sSm9 {web}"))
            })?;
            let script = format!(
                "until {WGET} {WEB_CLUSTER_IP} | grep node-{to}; do sleep 1; done; \
                 test $({WGET} {web}/big | wc -c) = 2000000"
            );
            cluster.kubectl(&format!(
                r#"run from-{from} --image=box:latest --image-pull-policy=Never --restart=Never \
                   --overrides='{{"spec":{{"nodeName":"node-{from}"}}}}' --command -- sh -c '{script}'"#
            ))?;
            cluster.kubectl(&format!(
                "wait pod/from-{from} --for=jsonpath={{.status.phase}}=Succeeded --timeout=200s"
            ))?;
        }
        let wire = capture.stop()?;
        wire.check_complete()?;
        ensure!(wire.esp_count() > 1000, "{}", wire.summary());
        ensure_invariant!(
            wire.count_containing(b"pod of node-") == 0
                && wire.repeated_nonces_across_nat().is_empty(),
            "the WAN carried cleartext or a repeated nonce: {}",
            wire.summary()
        );

        // The cluster has no control-plane Node, so a reachable worker would be a manager by now.
        wait_for_members(cluster, 2, "2m 3")?;
        let labels = cluster.get("node node-3")?["metadata"]["labels"].clone();
        ensure!(labels[ROLE_LABEL] == "worker", "{labels}");
        Ok(())
    })
}
