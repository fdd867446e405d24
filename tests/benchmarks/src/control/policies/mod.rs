//! Measures the kernel memory of the policy maps in a large cluster, and the time until a changed
//! label is in force.

mod workload;

use std::{
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_dataplane::{
    desired::{DataPlane, RemoteEndpoint},
    step::to_mapped_bytes,
};
use overlay_ebpf::abi::{AddressKey, EndpointKey, MacAddr, map};
use overlay_kernel::bpf::PolicyMaps;
use overlay_reconciler::checks::Reconciler;

use self::workload::{APPS, App, NAMESPACES};
use super::remote::{PEER_COUNT, remote_endpoint, time_incremental_apply, vni};
use overlay_tests::lab::{Lab, Node, NodeSpec};
use overlay_tests::reconciler::{initial_data_plane, start_reconciler};

const PODS: u32 = 150_000;
const LOCAL_PODS: u32 = 250;
/// A pod is local if its number is a multiple of this. The value has no common factor with
/// [`NAMESPACES`], so each local pod is in a different namespace and no two share their rules.
const LOCAL_STRIDE: u32 = PODS / LOCAL_PODS + 1;
/// Number of label changes for remote pods, and again for local pods.
const CHANGES: usize = 25;
/// A label change moves a pod this many steps along its namespace's ring of applications.
const RELABEL_STEPS: u32 = 4;

/// The results of [`measure_policy_scale`].
#[derive(Debug, Clone)]
pub struct PolicyScale {
    /// The name and the kernel memory in bytes of each policy map.
    pub map_bytes: Vec<(&'static str, u64)>,
    /// The time to load the BPF programs, and to install all endpoints and policies.
    pub first_apply: Duration,
    /// The time that each label change of a remote pod took, sorted.
    pub remote_changes: Vec<Duration>,
    /// The time that each label change of a local pod took, sorted.
    pub local_changes: Vec<Duration>,
}

/// Installs 150,000 dual-stack pods and 5,000 policies on a node that hosts 250 of the pods, and
/// then changes labels.
pub fn measure_policy_scale() -> Result<PolicyScale> {
    let add_container = |node: NodeSpec, number| node.container(&format!("c{number}"), &["net"]);
    let containers = (0..LOCAL_PODS).fold(NodeSpec::new(), add_container);
    let lab = super::build_lab_with(false, containers)?;
    let (node, desired) = (lab.node(1)?, data_plane(&lab)?);
    node.netns.block_on(async || run(node, desired).await)
}

fn data_plane(lab: &Lab) -> Result<DataPlane> {
    let mut desired = initial_data_plane(lab, PEER_COUNT, false)?;
    desired.local_endpoints = lab.node(1)?.data_plane(&lab.keyring)?.local_endpoints;
    desired.policies = workload::policies()?;
    let apps = (0..NAMESPACES * APPS).map(App::of_pod);
    let identities: Vec<_> = apps.map(App::identity).collect();
    let (mut remote_endpoints, mut pod_identities) = (Vec::new(), Vec::new());
    for pod in 0..PODS {
        let mac = if pod.is_multiple_of(LOCAL_STRIDE) {
            desired.local_endpoints[(pod / LOCAL_STRIDE) as usize].mac
        } else {
            let endpoint = remote_pod(pod)?;
            let mac = endpoint.mac;
            remote_endpoints.push(endpoint);
            mac
        };
        let identity = &identities[App::of_pod(pod).first_pod() as usize];
        pod_identities.push(((vni()?, mac), Arc::clone(identity)));
    }
    desired.remote_endpoints = remote_endpoints.into_iter().collect();
    desired.policies.identities = pod_identities.into_iter().collect();
    Ok(desired)
}

fn remote_pod(pod: u32) -> Result<RemoteEndpoint> {
    let mut endpoint = remote_endpoint(pod)?;
    let ipv6 = IpAddr::V6(Ipv6Addr::from_bits(
        (0xfd00_0001_u128 << 96) | u128::from(pod),
    ));
    endpoint.addresses = [endpoint.addresses[0], ipv6].into_iter().collect();
    Ok(endpoint)
}

async fn run(node: &Node, mut desired: DataPlane) -> Result<PolicyScale> {
    let started = Instant::now();
    let mut reconciler = start_reconciler(node.directories(), desired.clone()).await?;
    let first_apply = started.elapsed();
    let installed = reconciler.known_objects().context("no kernel state")?;
    let (targets, peers) = (&installed.maps.policy.targets, &installed.maps.policy.peers);
    let (targets, peers) = (targets.len(), peers.len());
    ensure!(
        targets == LOCAL_PODS as usize && peers >= 2 * PODS as usize,
        "the policy maps have only {targets} local endpoints and {peers} addresses"
    );

    let (mut remote_changes, mut local_changes) = (Vec::new(), Vec::new());
    for position in 0..CHANGES {
        let app = App::of_pod(position as u32 * LOCAL_STRIDE);

        // The remote pod stops being a peer of the local pod.
        let remote = remote_pod(app.caller().first_pod())?;
        let key = AddressKey {
            vni: remote.vni.get(),
            address: to_mapped_bytes(remote.addresses[0]),
        };
        let class = |maps: &PolicyMaps| anyhow::Ok(maps.peers.get(&key)?);
        relabel(&mut desired, remote.mac, app.caller())?;
        remote_changes.push(time_change(&mut reconciler, &desired, class).await?);

        let mac = desired.local_endpoints[position].mac;
        let key = EndpointKey {
            vni: remote.vni.get(),
            mac: mac.0,
            reserved: [0; 2],
        };
        let rule_sets = |maps: &PolicyMaps| anyhow::Ok(maps.targets.get(&key)?);
        relabel(&mut desired, mac, app)?;
        local_changes.push(time_change(&mut reconciler, &desired, rule_sets).await?);
    }
    remote_changes.sort_unstable();
    local_changes.sort_unstable();

    let names = map::ALL.into_iter().filter(|it| it.starts_with("policy_"));
    let sizes = names.map(|name| Ok((name, super::locked_bytes(&node.map_path(name))?)));
    Ok(PolicyScale {
        map_bytes: sizes.collect::<Result<_>>()?,
        first_apply,
        remote_changes,
        local_changes,
    })
}

/// Gives a pod of `app` the labels of another application.
fn relabel(desired: &mut DataPlane, mac: MacAddr, app: App) -> Result<()> {
    let identity = app.after(RELABEL_STEPS).identity();
    desired.policies.identities.insert((vni()?, mac), identity);
    Ok(())
}

/// Returns the time to apply `desired`. Fails unless the revision has then advanced, and the kernel
/// has a new value for the entry that `read` returns.
async fn time_change<T: PartialEq>(
    reconciler: &mut Reconciler,
    desired: &DataPlane,
    read: impl Fn(&PolicyMaps) -> Result<T>,
) -> Result<Duration> {
    let observe = |reconciler: &Reconciler| -> Result<(T, u64)> {
        let pinned = reconciler.host().pinned();
        let maps = pinned.and_then(|it| it.maps().policy.as_ref());
        let maps = maps.context("the policy maps are not pinned")?;
        Ok((read(maps)?, maps.state()?.revision))
    };
    let (old_entry, old_revision) = observe(reconciler)?;
    let elapsed = time_incremental_apply(reconciler, desired).await?;
    let (entry, revision) = observe(reconciler)?;
    ensure!(entry != old_entry, "the label change is not in the maps");
    ensure!(revision > old_revision, "the revision has not advanced");
    Ok(elapsed)
}
