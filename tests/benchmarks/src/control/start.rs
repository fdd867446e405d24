//! Measures the time from starting an agent on a fresh host until containers are attached, using
//! the commands that a user would type.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Map, Value, json};

use super::percentiles;
use overlay_tests::{
    cluster::Cluster,
    lab::{NodeSpec, Spec},
};

const NETWORK: &str = "green";

/// Measures `count` agent starts in sequence, each in a fresh network namespace.
pub fn measure(count: u32) -> Result<()> {
    let (mut first, mut next) = (Vec::new(), Vec::new());
    for _ in 0..count {
        let node = NodeSpec::new().container("a", &[]).container("b", &[]);
        let mut cluster = Cluster::new(Spec::new().default_map_sizes().node(node))?;
        let started = Instant::now();
        cluster.agent_mut(1)?.start()?;
        cluster.init(1, &[])?;
        cluster.create_network(NETWORK, &["--subnet", "10.7.0.0/24"])?;
        attach(&cluster, "a")?;
        first.push(started.elapsed());
        let started = Instant::now();
        attach(&cluster, "b")?;
        next.push(started.elapsed());
    }
    print("start, cluster, network, first attach", &mut first);
    print("second attach", &mut next);
    Ok(())
}

fn attach(cluster: &Cluster, container: &str) -> Result<()> {
    let netns = cluster.lab.netns(container)?.name();
    let args = ["endpoint", "attach", NETWORK, "--name", container];
    cluster.overlay(1, &[&args[..], &["--netns", netns]].concat())?;
    Ok(())
}

fn print(operation: &str, durations: &mut [Duration]) {
    let mut line = Map::from_iter([("does".to_owned(), json!(operation))]);
    let columns = percentiles::columns(durations).into_iter();
    line.extend(columns.map(|(name, value)| (name.to_owned(), value)));
    println!("{}", Value::Object(line));
}
