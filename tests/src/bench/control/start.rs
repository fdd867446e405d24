//! How long it takes on a fresh host from the start of an agent until containers are attached, all by the commands that
//! a user types.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Map, Value, json};

use super::percentiles;
use crate::{
    cluster::Cluster,
    lab::{NodeSpec, Spec},
};

const NETWORK: &str = "green";

/// Starts so many agents, one after the other, each in a network namespace of its own.
pub fn measure(count: u32) -> Result<()> {
    let (mut first, mut next) = (Vec::new(), Vec::new());
    for _ in 0..count {
        let node = NodeSpec::new().container("a", &[]).container("b", &[]);
        let mut cluster = Cluster::new(Spec::new().node(node))?;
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
