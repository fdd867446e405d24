//! Measures the CPU time of the reconciler's passes without a kernel, for each common change.

use std::time::Duration;

use overlay_dataplane::testing::large::{EVENTS, LargeCluster};
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Map, Value, json};

/// The usual limit of pods on a Kubernetes Node.
const LOCAL_ENDPOINTS: u8 = 110;
const ROUNDS: usize = 21;

/// Prints the median time of each pass in microseconds, in a cluster with this many peers.
pub fn measure(peers: u32) {
    let mut cluster = LargeCluster::new(peers, LOCAL_ENDPOINTS);
    let mut times = EVENTS.map(|_| Vec::new());
    for _ in 0..ROUNDS {
        for (event, times) in EVENTS.iter().zip(&mut times) {
            (event.change)(&mut cluster.desired);
            times.push(time_pass(&mut cluster));
        }
    }
    let mut line = Map::new();
    line.insert("planning_peers".into(), json!(peers));
    for (event, mut times) in EVENTS.iter().zip(times) {
        times.sort_unstable();
        line.insert(event.name.into(), json!(times[ROUNDS / 2].as_micros()));
    }
    cluster.forget();
    let full = time_pass(&mut cluster);
    line.insert("full compilation".into(), json!(full.as_micros()));
    println!("{}", Value::Object(line));
}

fn time_pass(cluster: &mut LargeCluster) -> Duration {
    let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let started = now();
    cluster.apply();
    now() - started
}
