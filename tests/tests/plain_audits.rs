//! Tests drift detection in a cluster that is so large that background audits read its tables.

use std::{
    iter,
    net::IpAddr,
    sync::mpsc::{self, Receiver},
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use aya::maps::{HashMap, Map, MapData};
use overlay_dataplane::desired::{DataPlane, DesiredNetwork, RemoteEndpoint};
use overlay_ebpf::abi::{Endpoint, EndpointKey, MacAddr, Peer, PeerIndex, PeerKey, Vni, map};
use overlay_reconciler::probe_netns::ProbeNetns;
use overlay_reconciler::{
    ReconcilerEvent, ReconcilerThread, checks::DriftEvent, host_data_path::HostDataPath,
};
use overlay_tests::{
    lab::{Family, Lab, NetworkSpec, Node, NodeSpec, Spec},
    reconciler::initial_data_plane,
};

/// Timeout for a single repair. It is generous because the machine may be emulated and busy.
const TIMEOUT: Duration = Duration::from_secs(90);
const PEERS: u32 = 100;
const VNI: u32 = 4097;
/// The number of endpoints that never change, and the number of those that come and go.
const STABLE: u32 = 300;
const CHANGING: u32 = 5;

fn endpoint(number: u32) -> Result<RemoteEndpoint> {
    let [_, _, high, low] = number.to_be_bytes();
    Ok(RemoteEndpoint {
        vni: Vni::new(VNI)?,
        peer: PeerIndex::new(number % PEERS + 2)?,
        mac: MacAddr([2, 0x42, 11, 0, high, low]),
        addresses: [IpAddr::from([11, 0, high, low])].into(),
    })
}

/// A reconciler thread with its events.
struct Fixture {
    thread: ReconcilerThread,
    events: Receiver<ReconcilerEvent>,
    desired: DataPlane,
    attempt: u32,
}

impl Fixture {
    async fn start(node: &Node, desired: DataPlane) -> Result<Self> {
        let (directories, initial) = (node.directories(), desired.clone());
        let path = move || HostDataPath::new(directories, initial, ProbeNetns::default(), false);
        let started = ReconcilerThread::start(path).await;
        let (thread, _, starter) = started.map_err(|error| anyhow!("{error}"))?;
        let (sender, events) = mpsc::channel();
        starter.start(move |event| drop(sender.send(event)));
        Ok(Self {
            thread,
            events,
            desired,
            attempt: 0,
        })
    }

    /// Adds or removes one remote endpoint.
    fn change(&mut self) -> Result<()> {
        self.attempt += 1;
        let endpoint = endpoint(STABLE + self.attempt % CHANGING)?;
        if !self.desired.remote_endpoints.remove(&endpoint) {
            self.desired.remote_endpoints.insert(endpoint);
        }
        let desired = Box::new(self.desired.clone());
        self.thread.changes.apply(self.attempt.into(), desired);
        Ok(())
    }

    /// Applies a change, and returns the number of checks that have completed before it.
    fn change_and_count_checks(&mut self) -> Result<u64> {
        self.change()?;
        loop {
            if let ReconcilerEvent::Outcome(outcome) = self.events.recv_timeout(TIMEOUT)?
                && outcome.attempt == u64::from(self.attempt)
            {
                return Ok(outcome.times.check.count());
            }
        }
    }

    /// Submits changes without a pause until a repair that contains `text` is reported. Fails if an
    /// alarm does not contain `text`.
    fn churn_until_repaired(&mut self, text: &str) -> Result<()> {
        let started = Instant::now();
        while started.elapsed() < TIMEOUT {
            self.change()?;
            sleep(Duration::from_millis(5));
            for event in self.events.try_iter() {
                match event {
                    ReconcilerEvent::Drift(DriftEvent::Repaired(step)) if step.contains(text) => {
                        println!("{step} after {:?}", started.elapsed());
                        return Ok(());
                    }
                    ReconcilerEvent::Drift(DriftEvent::Alarm(alarm)) => {
                        ensure!(alarm.contains(text), "false alarm: {alarm}");
                    }
                    _ => {}
                }
            }
        }
        bail!("no repair mentions {text}")
    }
}

fn delete_entry<const KS: usize, const VS: usize>(
    node: &Node,
    map: &str,
    key: &[u8],
) -> Result<()> {
    let map = Map::from_map_data(MapData::from_pin(node.map_path(map))?)?;
    let key: [u8; KS] = key.try_into()?;
    Ok(HashMap::<_, [u8; KS], [u8; VS]>::try_from(map)?.remove(&key)?)
}

#[test]
fn large_cluster_repairs_drift_under_constant_changes_and_runs_no_check_for_them() -> Result<()> {
    let spec = Spec::new()
        .default_map_sizes()
        .cabled()
        .network(NetworkSpec::plain("net", VNI));
    let lab = Lab::new(spec.node(NodeSpec::new()).node(NodeSpec::new()))?;
    let (node, router) = (lab.node(1)?, lab.underlay.vtep(2, Family::V4)?);
    node.netns
        .ip(&format!("route add 198.18.0.0/15 via {router}"))?;
    let mut desired = initial_data_plane(&lab, PEERS, false)?;
    desired.remote_endpoints = (0..STABLE).map(endpoint).collect::<Result<_>>()?;
    // An encrypted network has block policies even if the kernel lacks ESP.
    let encrypted = DesiredNetwork {
        name: "secret".into(),
        vni: Vni::new(VNI + 1)?,
        encrypted: true,
        ..desired
            .networks
            .values()
            .next()
            .context("no network")?
            .clone()
    };
    desired.networks.insert(encrypted.vni, encrypted);

    node.netns.block_on(async || {
        let mut fixture = Fixture::start(node, desired).await?;
        let result = damage_and_wait(&mut fixture, node, router);
        fixture.thread.stop().await;
        result
    })
}

/// The kernel destroys the previous agent's probe endpoints asynchronously, so they can disappear
/// while the next agent starts.
#[test]
fn change_before_the_first_check_causes_no_alarm() -> Result<()> {
    let spec = Spec::new()
        .default_map_sizes()
        .network(NetworkSpec::plain("net", VNI));
    let spec = spec.node(NodeSpec::new().container("a", &["net"]));
    let lab = Lab::up(spec.node(NodeSpec::new()))?;
    let (node, desired) = (lab.node(1)?, initial_data_plane(&lab, 0, false)?);
    node.netns.block_on(async || {
        let fixture = Fixture::start(node, desired.clone()).await?;
        lab.netns("a")?.ip("link del eth0")?;
        fixture.thread.changes.apply(1, Box::new(desired));
        let events = iter::from_fn(|| fixture.events.recv_timeout(TIMEOUT).ok());
        let mut alarms = Vec::new();
        for event in events {
            match event {
                ReconcilerEvent::Drift(DriftEvent::Alarm(alarm)) => alarms.push(alarm),
                ReconcilerEvent::Outcome(outcome) if outcome.times.check.count() > 0 => {
                    fixture.thread.stop().await;
                    ensure!(alarms.is_empty(), "{alarms:#?}");
                    return Ok(());
                }
                _ => {}
            }
        }
        bail!("the first check did not complete")
    })
}

fn damage_and_wait(fixture: &mut Fixture, node: &Node, router: IpAddr) -> Result<()> {
    // The first passes create devices and are followed by checks, and periodic checks continue.
    let mut counts = Vec::new();
    while !matches!(counts[..], [.., first, _, last] if first == last) {
        ensure!(counts.len() < 100, "each change causes a check: {counts:?}");
        counts.push(fixture.change_and_count_checks()?);
        sleep(Duration::from_millis(500));
    }

    node.netns.ip("xfrm policy flush")?;
    fixture.churn_until_repaired("policy")?;

    (node.netns).ip(&format!("route add 198.18.0.9/32 via {router} mtu 1300"))?;
    fixture.churn_until_repaired("peers[9]")?;

    let key = PeerKey { peer: 7 };
    let key = bytemuck::bytes_of(&key);
    delete_entry::<{ size_of::<PeerKey>() }, { size_of::<Peer>() }>(node, map::PEERS, key)?;
    fixture.churn_until_repaired("peers[7]")?;

    let mac = endpoint(1)?.mac;
    let key = EndpointKey {
        vni: VNI,
        mac: mac.0,
        reserved: [0; 2],
    };
    let key = bytemuck::bytes_of(&key);
    delete_entry::<{ size_of::<EndpointKey>() }, { size_of::<Endpoint>() }>(
        node,
        map::ENDPOINTS,
        key,
    )?;
    fixture.churn_until_repaired(&format!("endpoints[{VNI} {mac}]"))
}
