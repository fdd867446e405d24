//! This release and the one before it in one cluster: as long as an update takes, and whoever leads.
//!
//! `cargo xtask test` builds the release before this one from the repository and names it in
//! `OVERLAY_PREVIOUS_BIN`.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use overlay_core::{
    cluster::{
        gossip::record::{RecordBody, RecordContent},
        rows::{
            ManagerRowValue, NodeRow, NodeRowValue, RowFields, RowKey, RowReaders, RowSubject,
            RowValue,
            log::{RowWrite, Rows, read},
        },
    },
    control::member::{MemberRequest, MemberResponse},
    replicated::{command::Command, view::ViewUpdate},
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_tests::{
    cluster::{
        Cluster, SETTLE_TIMEOUT,
        malicious_member::{MaliciousMember, decode_bodies, encode_pull},
        previous_release, spec_with_containers,
    },
    lab::{eventually, overlay_binary},
};
use serde::{Deserialize, Serialize};

const THIS: &str = env!("CARGO_PKG_VERSION");

fn previous() -> Result<PathBuf> {
    previous_release().context(
        "OVERLAY_PREVIOUS_BIN does not name the `overlay` of the release before this one: run `cargo \
         xtask test plain_releases`, which builds it",
    )
}

/// Waits until every node is at rest in the epoch, has nothing to report, and is known to run its release.
fn at_rest(cluster: &Cluster, epoch: u64, releases: &[(u32, &str)]) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        for &(node, release) in releases {
            cluster.check_stable_epoch(node, epoch..=epoch)?;
            cluster.check_healthy(node)?;
            for &(asked, _) in releases {
                let known = cluster.release_of(node, asked)?;
                ensure!(
                    known == release,
                    "node {asked} believes that node {node} runs {known}, not {release}"
                );
            }
        }
        Ok(())
    })
    .with_context(|| cluster.diagnostics())
}

fn rotate(cluster: &Cluster, node: u32) -> Result<()> {
    cluster.overlay(node, &["keys", "rotate", "--wait"])?;
    Ok(())
}

/// If node 2 leads, lets another manager lead.
fn take_the_lead_from_node_2(cluster: &mut Cluster) -> Result<()> {
    if eventually(SETTLE_TIMEOUT, || cluster.leader(1))? != 2 {
        return Ok(());
    }
    cluster.agent_mut(2)?.stop()?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(cluster.leader(1)? != 2, "node 2 leads still");
        Ok(())
    })?;
    cluster.agent_mut(2)?.start()
}

#[test]
fn a_cluster_is_updated_node_by_node_under_traffic() -> Result<()> {
    let old = previous()?;
    let mut cluster = Cluster::with_release(spec_with_containers(&["a", "b", "c"]), 3, &old)?;
    let before = cluster.release_of(1, 1)?;
    ensure!(
        before != THIS,
        "both releases are {THIS}: raise the version"
    );
    cluster.overlay(1, &["keys", "policy", "--grace", "1s"])?;
    cluster.create_connected_network("green", &[], &["a", "b", "c"])?;
    let mut epoch = cluster.epoch(1)?;
    let streams = [("a", "b"), ("c", "a"), ("b", "c")]
        .map(|(from, to)| cluster.start_stream(from, to, "green"))
        .into_iter()
        .collect::<Result<Vec<_>>>()?;

    let mut releases = [1, 2, 3].map(|node| (node, before.as_str()));
    for node in [3, 1, 2] {
        println!("node {node} to {THIS}");
        cluster
            .agent_mut(node)?
            .restart_with_release(overlay_binary()?)?;
        releases[node as usize - 1].1 = THIS;
        if node == 1 {
            // The release before has led this one. Now this one leads the release before.
            take_the_lead_from_node_2(&mut cluster)?;
        }
        at_rest(&cluster, epoch, &releases)?;
        // Every node answers a cluster-wide query, whichever release asks.
        for asked in [2, 3] {
            eventually(SETTLE_TIMEOUT, || {
                let overview = cluster.cli_json(asked, &["status", "--cluster"])?;
                let hosts = overview["hosts"].as_array().into_iter().flatten();
                let reports = hosts.filter(|host| host["report"].is_object()).count();
                ensure!(reports == 3, "node {asked} reports {overview:#}");
                Ok(())
            })?;
        }
        // What managers decide and what nodes tell each other, from either side.
        rotate(&cluster, node)?;
        epoch += 1;
        at_rest(&cluster, epoch, &releases)?;
        cluster.create_connected_network(&format!("net-{node}"), &[], &["a", "b", "c"])?;
    }
    for (_echo, stream) in streams {
        let result = stream.stop()?;
        result
            .expect_no_loss()
            .with_context(|| cluster.diagnostics())?;
        ensure!(result.duplicates == 0, "{result:?}");
    }
    Ok(())
}

#[test]
fn a_node_joins_managers_of_the_other_release() -> Result<()> {
    let (old, new) = (previous()?, overlay_binary()?);
    for (managers, joins) in [(&old, &new), (&new, &old)] {
        let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
        cluster.agent_mut(1)?.set_release(managers.clone());
        cluster.agent_mut(2)?.set_release(joins.clone());
        for node in [1, 2] {
            cluster.agent_mut(node)?.start()?;
        }
        cluster.init(1, &[])?;
        cluster.join(2, 1, "worker")?;
        cluster.create_connected_network("green", &[], &["a", "b"])?;
        for (node, other) in [(1, "node-2"), (2, "node-1")] {
            eventually(SETTLE_TIMEOUT, || {
                cluster.overlay(node, &["ping", "--count", "1", other])
            })?;
        }
        cluster.overlay(1, &["node", "promote", "node-2"])?;
        cluster.wait_for_voters(1, 2)?;
        cluster.overlay(2, &["node", "update", "--availability", "drain", "node-1"])?;
        cluster.overlay(1, &["node", "demote", "node-2"])?;
        cluster.wait_for_voters(1, 1)?;
        cluster.overlay(2, &["endpoint", "detach", "green", "b"])?;
        eventually(SETTLE_TIMEOUT, || {
            cluster.overlay(2, &["leave", "--yes"])?;
            Ok(())
        })?;
    }
    Ok(())
}

/// A kind of rows of a later release.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Weather {
    sky: String,
}

impl RowValue for Weather {
    const KIND: &'static str = "weather";
}

impl NodeRowValue for Weather {}

impl ManagerRowValue for Weather {
    const READERS: RowReaders = RowReaders::Nodes;
}

/// What this release knows of an endpoint and of a network, and a field of a later one.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Endpoint {
    labels: std::collections::BTreeMap<String, String>,
    mood: String,
}

impl RowValue for Endpoint {
    const KIND: &'static str = "endpoint";
}

impl NodeRowValue for Endpoint {}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Network {
    description: String,
    mood: String,
}

impl RowValue for Network {
    const KIND: &'static str = "network";
}

impl ManagerRowValue for Network {
    const READERS: RowReaders = RowReaders::Nodes;
}

fn row<T: NodeRowValue>(of: RowSubject, facts: &T) -> NodeRow {
    NodeRow {
        key: RowKey::new::<T>(of, ""),
        fields: RowFields::from_value(facts),
    }
}

/// The names of a node's endpoints with a label, on all nodes.
fn labelled(cluster: &Cluster, node: u32, label: &str) -> Result<Vec<String>> {
    let filter = format!("label={label}");
    let found = cluster.json(node, &["endpoint", "ls", "--all", "--filter", &filter])?;
    let names = found.as_array().into_iter().flatten();
    let names = names.filter_map(|endpoint| endpoint["name"].as_str());
    Ok(names.map(str::to_owned).collect())
}

/// Node 2 runs the previous release, as does manager 3 until its upgrade. Node 4 acts as a later release.
#[test]
fn three_generations_of_nodes_are_one_cluster() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b", "c", "d"]))?;
    for node in [2, 3] {
        cluster.agent_mut(node)?.set_release(previous()?);
    }
    for node in 1..=4 {
        cluster.agent_mut(node)?.start()?;
    }
    cluster.init(1, &[])?;
    for (node, role) in [(2, "worker"), (3, "manager"), (4, "manager")] {
        cluster.join(node, 1, role)?;
    }
    cluster.wait_for_voters(1, 3)?;
    cluster.create_network("green", &[])?;
    cluster.attach("a", "green", &["--label", "tier=web"])?;
    for container in ["b", "c", "d"] {
        cluster.attach(container, "green", &[])?;
    }

    println!("the previous release reads and writes the same rows");
    let describe = |text| ["network", "update", "--description", text, "green"];
    for (upgrade, text) in [(false, "the stall"), (true, "the shop")] {
        if upgrade {
            cluster
                .agent_mut(3)?
                .restart_with_release(overlay_binary()?)?;
        }
        eventually(SETTLE_TIMEOUT, || {
            cluster.check_healthy(3)?;
            cluster.wait_for_ping("c", "b", "green")?;
            cluster.overlay(3, &describe(text))
        })?;
        eventually(SETTLE_TIMEOUT, || {
            for node in 1..=4 {
                let found = labelled(&cluster, node, "tier=web")?;
                ensure!(found == ["a"], "node {node} finds {found:?}");
                let shown = cluster.json(node, &["network", "inspect", "green"])?;
                ensure!(shown[0]["description"] == text, "node {node}: {shown}");
                let outdated = &cluster.status(node)?["nodes"]["outdated"];
                ensure!(*outdated == serde_json::json!([]), "{outdated}");
            }
            Ok(())
        })?;
    }

    println!("a kind and a field that nobody else knows");
    cluster.agent_mut(4)?.stop()?;
    let later = MaliciousMember::from_state_dir(&cluster.agent(4)?.state_dir())?;
    let wire = &cluster.lab.node(4)?.netns;
    let vni = cluster.json(1, &["network", "inspect", "green"])?[0]["vni"].clone();
    let vni = Vni::new(serde_json::from_value(vni)?)?;
    let (sky, mood) = ("clear".to_owned(), "sunny".to_owned());
    let mac = MacAddr(cluster.lab.container("d")?.attachment("green")?.mac);
    let endpoint = Endpoint {
        labels: [("tier".to_owned(), "db".to_owned())].into(),
        mood: mood.clone(),
    };
    let rows = [
        row(RowSubject::Cluster, &Weather { sky: sky.clone() }),
        row(RowSubject::Endpoint { vni, mac }, &endpoint),
    ];
    let mut records = Vec::new();
    for (counter, row) in (0..).zip(rows) {
        records.push(later.sign_own_record(counter, RecordContent::Live(RecordBody::Row(row)))?);
    }
    later.push_records(wire, "node-1", &records)?;
    eventually(SETTLE_TIMEOUT, || {
        let found = labelled(&cluster, 2, "tier=db")?;
        ensure!(found == ["d"], "node 2 finds {found:?}");
        let ask = MemberRequest::Sync(encode_pull(later.id()));
        let Some(MemberResponse::Sync(answer)) = later.request(wire, "node-2", &[ask])?.pop()
        else {
            bail!("node 2 does not answer");
        };
        let row = |body| match body {
            RecordBody::Row(row) => Some(row),
            _ => None,
        };
        let passed_on: Vec<NodeRow> = decode_bodies(&answer)?
            .into_iter()
            .filter_map(row)
            .collect();
        let skies = passed_on.iter().filter_map(NodeRow::read::<Weather>);
        ensure!(skies.map(|it| it.sky).collect::<Vec<_>>() == [&*sky]);
        let moods = passed_on.iter().filter_map(NodeRow::read::<Endpoint>);
        ensure!(moods.map(|it| it.mood).any(|known| known == mood));
        Ok(())
    })?;

    println!("the same in the managers' log");
    let pulled = || -> Result<Rows> {
        let pull = MemberRequest::PullView { have: None };
        match later.request(wire, "node-3", &[pull])?.pop() {
            Some(MemberResponse::View(ViewUpdate::Full(view))) => Ok(view.rows),
            other => bail!("no view, but {other:?}"),
        }
    };
    let rows = pulled()?;
    let network = RowSubject::Network(vni);
    let mut green: Network = read(&rows, network, "");
    ensure!(green.description == "the shop", "{green:?}");
    green.mood.clone_from(&mood);
    let mut write = RowWrite::set(&rows, network, "", &green);
    let weather = RowWrite::set(
        &rows,
        RowSubject::Cluster,
        "",
        &Weather { sky: sky.clone() },
    );
    write.expected_versions.extend(weather.expected_versions);
    write.rows.extend(weather.rows);
    let propose = |write: &RowWrite| MemberRequest::Propose {
        command: Box::new(Command::WriteRows(write.clone())),
        forwarded: false,
    };
    let answers = later.request(wire, "node-1", &[propose(&write), propose(&write)])?;
    ensure!(
        matches!(
            &answers[..],
            [MemberResponse::Outcome(_), MemberResponse::Rejected(_)]
        ),
        "the second one was decided on what has changed: {answers:?}"
    );
    // This release writes the row again, and keeps what it does not know.
    cluster.overlay(1, &describe("the other shop"))?;
    for node in [1, 2, 3] {
        eventually(SETTLE_TIMEOUT, || {
            let shown = cluster.json(node, &["network", "inspect", "green"])?;
            ensure!(shown[0]["description"] == "the other shop", "{shown}");
            Ok(())
        })?;
    }
    let rows = pulled()?;
    let green: Network = read(&rows, network, "");
    ensure!((&*green.description, green.mood) == ("the other shop", mood));
    ensure!(read::<Weather>(&rows, RowSubject::Cluster, "") == Weather { sky });
    Ok(())
}
