//! Tests of the cluster files that the manager's dry run rejects.

use overlay_api_server::testing::node;
use overlay_cluster::{
    identity::Role,
    network::{
        floating::{ClusterFloating, FloatingAttributes},
        networks::NetworkRequest,
    },
    replicated::{
        command::Command,
        fixtures::{apply, initial_state, join, labels, network},
    },
    rows::log::MAX_ROWS,
    testing::{id, vni},
};
use overlay_handlers::agent::cluster::dry_run::StateCopy;
use overlay_service::row::{ClusterService, ServiceAttributes};

use super::{
    format::parse,
    transitions::{checked_steps, copy_of, observe},
};

/// Has the network my-net for nodes with a zone. The network has the service web, a floating address,
/// and a block that node-2 holds. One subnet of the pool is free.
fn manager() -> StateCopy {
    let mut state = initial_state();
    for n in [2, 3] {
        join(&mut state, n);
        let labels = labels(&[("zone", "b")]);
        apply(
            &mut state,
            0,
            Command::SetLabels {
                node: id(n),
                labels,
            },
        );
    }
    let request = NetworkRequest {
        vni: Some(vni(4097)),
        rules: vec!["node.zone".parse().unwrap()],
        ..network("my-net", "10.0.9.0/24")
    };
    apply(&mut state, 0, Command::CreateNetwork(request));
    let (network, node, block) = (vni(4097), id(2), "10.0.9.0/28".parse().unwrap());
    apply(
        &mut state,
        0,
        Command::ClaimBlock {
            network,
            node,
            block,
        },
    );
    let mut copy = copy_of(&state);
    let web = ClusterService {
        network,
        name: "web".into(),
        attributes: ServiceAttributes {
            addresses: vec![[10, 0, 9, 224].into()],
            published: ["8000:80".parse().unwrap()].into(),
            ..ServiceAttributes::default()
        },
    };
    let rows = state.cluster().unwrap().rows();
    for write in [web.to_row_write(rows), floating("vip").to_row_write(rows)] {
        apply(&mut copy.state, 0, Command::WriteRows(write));
    }
    copy.routes = vec![("172.17.0.0/16".parse().unwrap(), "docker0".into())];
    let pools = &state.cluster().unwrap().settings().subnet_pools;
    copy.avoided_subnets = pools.iter().map(|it| it.net).collect();
    let mut rest = copy.avoided_subnets.remove(0);
    while rest.prefix_len() < pools[0].prefix {
        let halves = Vec::from_iter(rest.subnets(rest.prefix_len() + 1).unwrap());
        copy.avoided_subnets.push(halves[0]);
        rest = halves[1];
    }
    copy
}

fn floating(name: &str) -> ClusterFloating {
    ClusterFloating {
        network: vni(4097),
        name: name.into(),
        attributes: FloatingAttributes {
            addresses: vec![[10, 0, 9, 100].into()],
            endpoints: ["app".to_owned()].into(),
            ..FloatingAttributes::default()
        },
    }
}

fn changes(text: &str, copy: &StateCopy) -> Result<Vec<String>, String> {
    let mut cluster = observe(&copy.state);
    for number in [2, 3] {
        let mut worker = node(number, Role::Worker);
        worker.name = format!("node-{number}").parse().unwrap();
        cluster.nodes.push(worker);
    }
    let steps = checked_steps(&parse(text).unwrap(), &cluster, copy.clone());
    let steps = steps.map_err(|error| format!("{error:#}"))?;
    let changes = steps.iter().flat_map(|step| &step.changes);
    Ok(Vec::from_iter(changes.map(|it| {
        format!("{} {} {}", it.kind, it.name, it.action.name())
    })))
}

#[test]
fn cluster_file_keeps_a_node_within_the_constraints_of_its_networks() {
    let copy = manager();
    let text = "nodes: [{name: node-2, labels: {}}]";
    let error = changes(text, &copy).unwrap_err();
    assert!(error.contains("node.zone"), "{error}");
    assert!(changes("nodes: [{name: node-3, labels: {}}]", &copy).is_ok());
    let text = format!("{text}\nnetworks: [{{name: my-net, state: absent}}]");
    assert_eq!(
        changes(&text, &copy).unwrap(),
        ["network my-net removed", "node node-2 configured"]
    );
}

#[test]
fn cluster_file_is_rejected_before_a_step_that_the_managers_would_reject() {
    let mut copy = manager();
    assert!(changes("networks: [{name: a}]", &copy).is_ok());
    for (networks, reason) in [
        (
            "{name: a, subnets: [10.0.0.0/16]}",
            "overlaps 10.0.9.0/24 of network my-net",
        ),
        (
            "{name: a, subnets: [10.1.0.0/16]}, {name: b, subnets: [10.1.2.0/24]}",
            "overlaps 10.1.0.0/16 of network a",
        ),
        ("{name: MY-NET}", "letter case"),
        ("{name: a, subnets: [172.17.1.0/24]}", "docker0"),
        ("{name: a, subnets: [192.0.2.0/24]}", "node node-1"),
        ("{name: a}, {name: b}", "no free subnet"),
        ("{name: a, options: [mtu=60]}", "MTU"),
        ("{name: a, options: [vni=4097]}", "network my-net"),
        (
            "{name: a, options: [vni=4097]}, {name: my-net, state: absent}",
            "keys rotate",
        ),
    ] {
        let error = changes(&format!("networks: [{networks}]"), &copy).expect_err(networks);
        assert!(error.contains(reason), "{networks}: {error}");
    }
    for (fields, reason) in [
        ("published: ['8000:80']", "of service web"),
        ("published: ['7946:80']", "between its nodes"),
        ("published: ['4789:80/udp']", "between its nodes"),
        ("published: ['[::]:81:80']", "IP family"),
        ("addresses: [10.0.9.224]", "of service web"),
        ("addresses: [10.0.8.5]", "not a valid service address"),
        ("addresses: [10.0.9.5]", "leased"),
        ("addresses: [10.0.9.100]", "floating"),
    ] {
        let text = format!("services: [{{name: a, network: my-net, {fields}}}]");
        let error = changes(&text, &copy).expect_err(fields);
        assert!(error.contains(reason), "{fields}: {error}");
    }
    let rename = "networks: [{name: My-Net}, {name: my-net, state: absent}]";
    assert_eq!(changes(rename, &copy).unwrap().len(), 2);
    copy.endpoints.insert(vni(4097), 1);
    let error = changes(rename, &copy).unwrap_err();
    assert!(error.contains("attached endpoints"), "{error}");
}

#[test]
fn cluster_file_must_fit_into_the_cluster_state() {
    let mut copy = manager();
    let used = copy.state.cluster().unwrap().rows().len();
    for numbers in Vec::from_iter(used..MAX_ROWS - 1).chunks(32) {
        let rows = copy.state.cluster().unwrap().rows();
        let mut write = floating("filler").to_row_write(rows);
        let (mut key, row) = write.rows.pop_first().unwrap();
        key.kind = "filler".into();
        write.expected_versions.clear();
        for number in numbers {
            key.name = number.to_string().into();
            write.expected_versions.insert(key.clone(), 0);
            write.rows.insert(key.clone(), row.clone());
        }
        copy.state
            .apply(copy.now, Command::WriteRows(write))
            .unwrap();
    }
    let two = "services: [{name: a, network: my-net}, {name: b, network: my-net}]";
    let error = changes(two, &copy).unwrap_err();
    assert!(error.contains("my-net/b: the cluster state has"), "{error}");
    let with_removal = two.replace(']', ", {name: web, network: my-net, state: absent}]");
    assert_eq!(changes(&with_removal, &copy).unwrap().len(), 3);
}
