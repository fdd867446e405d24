//! Tests of the routes in a cluster file, with the manager's dry run.

use overlay_api_server::testing::node;
use overlay_cluster::{
    identity::Role,
    member::Contact,
    network::networks::NetworkRequest,
    replicated::{
        command::Command,
        fixtures::{apply, contact, initial_state, join, labels, network},
        state::LogState,
    },
    testing::{id, vni},
};
use overlay_endpoint::route::{Route, Router};

use super::{
    format::parse,
    transitions::{checked_steps, copy_of, observe},
};

/// Has two nodes, and the network blue with the route exit through node-2.
fn state(is_orchestrated: bool) -> LogState {
    let mut state = initial_state();
    join(&mut state, 2);
    for n in [1, 2] {
        let (node, software) = (id(n), "0.8.0".parse().unwrap());
        let contact = Contact {
            software,
            ..contact(n)
        };
        apply(&mut state, 0, Command::SetContact { node, contact });
    }
    let blue = NetworkRequest {
        vni: Some(vni(4097)),
        labels: labels(&[("overlay.gateway", "true")]),
        ..network("blue", "10.0.9.0/24")
    };
    apply(&mut state, 0, Command::CreateNetwork(blue));
    let mut exit = Route {
        name: "exit".into(),
        routers: vec![Router {
            node: id(2),
            addresses: Vec::new(),
        }],
        is_orchestrated,
        ..Route::default()
    };
    exit.destinations.included = ["0.0.0.0/0", "::/0"].map(|it| it.parse().unwrap()).into();
    let write = exit.to_row_write(state.cluster().unwrap().rows(), vni(4097));
    apply(&mut state, 0, Command::WriteRows(write));
    state
}

/// Returns the changes of each step.
fn steps(text: &str, state: &LogState) -> Result<Vec<String>, String> {
    let mut cluster = observe(state);
    let mut worker = node(2, Role::Worker);
    worker.name = "node-2".parse().unwrap();
    cluster.nodes.push(worker);
    let file = parse(text).map_err(|error| error.to_string())?;
    let steps = checked_steps(&file, &cluster, copy_of(state));
    let steps = steps.map_err(|error| format!("{error:#}"))?;
    Ok(Vec::from_iter(steps.iter().map(|step| {
        let changes = step.changes.iter();
        Vec::from_iter(changes.map(|it| format!("{} {}", it.name, it.action.name()))).join(", ")
    })))
}

#[test]
fn route_that_matches_the_file_is_not_changed() {
    let state = state(false);
    for route in [
        "name: exit, via: [node-2]",
        "name: exit, via: [{node: node-2}], to: ['::/0', 0.0.0.0/0], selector: {}",
        "name: other, state: absent",
    ] {
        let text = format!("routes: [{{network: blue, {route}}}]");
        assert_eq!(steps(&text, &state), Ok(Vec::new()), "{route}");
    }
    for change in [
        "via: [node-1, node-2]",
        "via: [node-2=192.0.2.7]",
        "via: [node-2], except: [10.0.0.0/8]",
        "via: [node-2], selector: {app: a}",
    ] {
        let text = format!("routes: [{{name: exit, network: blue, {change}}}]");
        assert_eq!(steps(&text, &state).unwrap(), ["blue/exit configured"]);
    }
}

#[test]
fn routes_change_together_after_their_network_and_before_their_hosts() {
    let text = "
        hosts: [{node: node-2, network: red, routes: [out]}]
        routes:
        - {name: exit, network: blue, state: absent}
        - {name: fixed, network: blue, via: [node-2=192.0.2.7]}
        - {name: out, network: red, via: [node-1]}
        networks: [{name: red, subnets: [10.0.8.0/24], options: [gateway]}]";
    let routes = "blue/fixed created, red/out created, blue/exit removed";
    assert_eq!(
        steps(text, &state(false)).unwrap(),
        ["red created", routes, "red/node-2 created"]
    );
}

#[test]
fn route_is_removed_before_its_network_loses_the_gateways() {
    let (state, network) = (
        state(false),
        "networks: [{name: blue, subnets: [10.0.9.0/24]}]",
    );
    let error = steps(network, &state).unwrap_err();
    assert!(error.contains("keep the gateways"), "{error}");
    let text = format!("{network}\nroutes: [{{name: exit, network: blue, state: absent}}]");
    assert_eq!(
        steps(&text, &state).unwrap(),
        ["blue/exit removed", "blue configured"]
    );
}

#[test]
fn file_with_an_invalid_route_is_rejected() {
    let plain = state(false);
    for (route, reason) in [
        ("name: A, network: blue, via: [node-2]", "valid route name"),
        ("name: a, network: blue", "has no router"),
        ("name: a, network: blue, via: [node-2=x]", "item 1 of"),
        (
            "name: a, network: blue, via: [{name: node-2}]",
            "a router is NODE",
        ),
        ("name: a, network: red, via: [node-2]", "needs network red"),
        ("name: a, network: blue, via: [node-9]", "node-9 does not"),
        ("name: a, network: blue, via: [node-2=192.0.2.7]", "already"),
    ] {
        let error = steps(&format!("routes: [{{{route}}}]"), &plain).unwrap_err();
        assert!(error.contains(reason), "{route}: {error}");
    }
    let removal = "routes: [{name: exit, network: blue, state: absent}]";
    let text = format!("{removal}\nhosts: [{{node: node-2, network: blue, routes: [exit]}}]");
    let error = steps(&text, &plain).unwrap_err();
    assert!(error.contains("needs route exit"), "{error}");
    let error = steps(removal, &state(true)).unwrap_err();
    assert!(error.contains("Kubernetes manages route exit"), "{error}");
}
