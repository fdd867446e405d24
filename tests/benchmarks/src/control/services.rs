//! Measures the kernel memory used by services with ten backends each, and the time to change one
//! service.

use std::time::Duration;

use anyhow::Result;
use overlay_dataplane::{desired::DataPlane, routing::DesiredService};
use overlay_ebpf::abi::map;
use serde_json::{Map, Value, json};

use super::{
    percentiles,
    remote::{PEER_COUNT, remote_endpoint, time_incremental_apply, vni},
};
use overlay_tests::lab::Node;
use overlay_tests::reconciler::{initial_data_plane, start_reconciler};

const BACKENDS_PER_SERVICE: u32 = 10;
const MAX_CHANGES: usize = 50;

const SERVICE_MAPS: [&str; 7] = [
    map::SERVICES,
    map::BACKENDS,
    map::BACKEND_STATS,
    map::CONNECTIONS,
    map::CONNECTION_KEYS,
    map::FRAGMENTS,
    map::TRANSLATION,
];

pub fn measure(count: u32) -> Result<()> {
    let lab = super::build_lab(false)?;
    let node = lab.node(1)?;
    let mut desired = initial_data_plane(&lab, PEER_COUNT, false)?;
    let endpoints = (0..count * BACKENDS_PER_SERVICE).map(remote_endpoint);
    let endpoints = endpoints.collect::<Result<Vec<_>>>()?;
    desired.remote_endpoints = endpoints.iter().cloned().collect();
    let services = endpoints.chunks(BACKENDS_PER_SERVICE as usize).zip(0_u32..);
    let services = services.map(|(backends, number)| {
        let [_, b, c, d] = number.to_be_bytes();
        Ok(DesiredService {
            vni: vni()?,
            name: format!("s{number}"),
            addresses: vec![[12, b, c, d].into()],
            ports: vec!["80:8080".parse()?],
            affinity_seconds: 0,
            readiness: Default::default(),
            published: Vec::new(),
            backends: backends.iter().map(|it| it.addresses[0]).collect(),
        })
    });
    desired.routing.services = services.collect::<Result<Vec<_>>>()?.into();
    let mut durations = node
        .netns
        .block_on(async || time_backend_removals(node, desired).await)?;
    let bytes = SERVICE_MAPS.map(|name| super::locked_bytes(&node.map_path(name)));
    let mut line = Map::new();
    line.insert("services".into(), json!(count));
    line.insert("endpoints".into(), json!(count * BACKENDS_PER_SERVICE));
    line.insert(
        "maps_kib".into(),
        json!(bytes.into_iter().sum::<Result<u64>>()? / 1024),
    );
    line.extend(percentiles::columns(&mut durations).map(|(name, value)| (name.to_owned(), value)));
    println!("{}", Value::Object(line));
    Ok(())
}

/// Removes one backend from each service in turn, and returns the time that each update took.
async fn time_backend_removals(node: &Node, mut desired: DataPlane) -> Result<Vec<Duration>> {
    let mut reconciler = start_reconciler(node.directories(), desired.clone()).await?;
    let mut durations = Vec::new();
    let initial = desired.routing.services.clone();
    for mut service in initial.iter().take(MAX_CHANGES).cloned() {
        service.backends.pop();
        desired.routing.services.set(service.id(), vec![service]);
        durations.push(time_incremental_apply(&mut reconciler, &desired).await?);
    }
    Ok(durations)
}
