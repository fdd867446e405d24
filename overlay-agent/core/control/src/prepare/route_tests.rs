//! Tests of the leader's checks of routes.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_cluster::{
    member::{Contact, Role},
    network::{
        edit::{NetworkEdit, NetworkEditCommand},
        networks::NetworkRequest,
    },
    replicated::{
        command::{Command, CommandOutcome},
        fixtures::{apply, contact, initial_state, join, labels, network, node, tokens},
        row_error::{MAX_ROUTE_DESTINATIONS, MAX_ROUTES},
        state::LogState,
    },
    rows::log::Rows,
    testing::vni,
};
use overlay_endpoint::route::{Route, Router};

use super::{GossipObservations, PreparedCommand, prepare, retained_policies};
use crate::permission::check_permission;

const BLUE: u32 = 4097;

fn blue(options: &[(&str, &str)]) -> Command {
    Command::CreateNetwork(NetworkRequest {
        vni: Some(vni(BLUE)),
        labels: labels(options),
        rules: vec!["node.zone".parse().unwrap()],
        ..network("blue", "10.0.9.0/24")
    })
}

fn set_release(state: &mut LogState, n: u8, release: &str) {
    let contact = Contact {
        software: release.parse().unwrap(),
        ..contact(n)
    };
    let node = node(n);
    apply(state, 0, Command::SetContact { node, contact });
}

/// Returns a cluster of four nodes with the network blue, which excludes node 4.
fn cluster(options: &[(&str, &str)]) -> LogState {
    let mut state = initial_state();
    for n in 1..=4 {
        if n > 1 {
            join(&mut state, n);
        }
        set_release(&mut state, n, "0.8.0");
        if n < 4 {
            let (node, labels) = (node(n), labels(&[("zone", "a")]));
            apply(&mut state, 0, Command::SetLabels { node, labels });
        }
    }
    apply(&mut state, 0, blue(options));
    state
}

fn with_gateways() -> LogState {
    cluster(&[("overlay.gateway", "true")])
}

fn rows(state: &LogState) -> &Rows {
    state.cluster().unwrap().rows()
}

/// Commits `command` as the leader does.
fn propose(state: &mut LogState, command: Command) -> Result<(), String> {
    for write in retained_policies::writes_before(state.cluster().unwrap(), &command) {
        apply(state, 0, Command::WriteRows(write));
    }
    let observed = GossipObservations::default();
    let prepared = prepare(state.cluster().unwrap(), command, &observed);
    let PreparedCommand::Write(commands) = prepared.map_err(|it| it.error.to_string())? else {
        panic!("the command changes nothing");
    };
    for command in commands {
        if let CommandOutcome::Created { vni } = apply(state, 0, command) {
            for write in retained_policies::restore(state.cluster().unwrap(), vni) {
                apply(state, 0, Command::WriteRows(write));
            }
        }
    }
    Ok(())
}

/// In `to`, a subnet that starts with `!` is an exception. Each router has a list of addresses.
fn route(name: &str, to: &str, via: &[(u8, &str)]) -> Route {
    let subnets = |is_exception: bool| -> BTreeSet<IpNet> {
        let words = to.split_whitespace();
        let words = words.filter(|it| it.starts_with('!') == is_exception);
        BTreeSet::from_iter(words.map(|it| it.trim_start_matches('!').parse().unwrap()))
    };
    let routers = via.iter().map(|(n, addresses)| Router {
        node: node(*n),
        addresses: Vec::from_iter(addresses.split_whitespace().map(|it| it.parse().unwrap())),
    });
    let mut route = Route {
        name: name.into(),
        routers: routers.collect(),
        ..Route::default()
    };
    route.destinations.included = subnets(false);
    route.destinations.excluded = subnets(true);
    route
}

fn exit() -> Route {
    route("exit", "0.0.0.0/0", &[(2, ""), (3, "")])
}

fn store(state: &mut LogState, route: &Route) -> Result<(), String> {
    let write = route.to_row_write(rows(state), vni(BLUE));
    propose(state, Command::WriteRows(write))
}

#[track_caller]
fn assert_refused(result: Result<(), String>, reason: &str) {
    let error = result.unwrap_err();
    assert!(error.contains(reason), "{error}");
}

#[test]
fn leader_rejects_an_invalid_route() {
    let (mut state, all, two) = (with_gateways(), "0.0.0.0/0", &[(2, "")]);
    let many = (0..=MAX_ROUTE_DESTINATIONS).map(|it| format!("10.1.{it}.0/24 "));
    for (route, reason) in [
        (route("Exit", all, two), "not a valid route name"),
        (route("none", all, two), "not a valid route name"),
        (route("a", "", two), "needs a destination"),
        (route("a", &String::from_iter(many), two), "at most 64"),
        (route("a", "0.0.0.0/0 !10.0.0.1/8", two), "10.0.0.0/8?"),
        (route("a", all, &[]), "1 to 8 routers"),
        (route("a", all, &[(2, ""); 9]), "1 to 8 routers"),
        (route("a", all, &[(2, ""); 2]), "node-2 is listed twice"),
        (route("a", all, &[(5, "")]), "not a member"),
        (route("a", all, &[(4, "")]), "exclude router node-4"),
        (route("a", all, &[(2, "127.0.0.1")]), "egress address"),
        (route("a", all, &[(2, "192.0.2.7 192.0.2.8")]), "each IP"),
    ] {
        assert_refused(store(&mut state, &route), reason);
    }
    store(
        &mut state,
        &route("a", all, &[(2, "192.0.2.7 2001:db8::7")]),
    )
    .unwrap();
    assert_refused(store(&mut cluster(&[]), &exit()), "has no gateways");
    let internal = [("overlay.gateway", "true"), ("overlay.internal", "true")];
    assert_refused(store(&mut cluster(&internal), &exit()), "is internal");
}

#[test]
fn router_has_one_source_address_for_each_destination() {
    let mut state = with_gateways();
    let first = "203.0.113.0/24 !203.0.113.0/26 2001:db8:1::/48";
    store(&mut state, &route("first", first, &[(2, "192.0.2.7")])).unwrap();
    for (to, via, is_accepted) in [
        ("0.0.0.0/0", (2, ""), false),
        ("203.0.113.128/25", (2, "192.0.2.8"), false),
        ("::/0", (2, "2001:db8::7"), false),
        ("0.0.0.0/0", (2, "192.0.2.7"), true),
        ("0.0.0.0/0", (3, ""), true),
        ("::/0", (2, ""), true),
        ("203.0.113.0/26", (2, ""), true),
        ("0.0.0.0/0 !203.0.113.128/25", (2, ""), false),
        (
            "0.0.0.0/0 !203.0.113.128/25 !203.0.113.64/26",
            (2, ""),
            true,
        ),
    ] {
        let result = store(&mut state.clone(), &route("second", to, &[via]));
        match is_accepted {
            true => result.unwrap(),
            false => assert_refused(result, "route first already leads"),
        }
    }
}

#[test]
fn route_needs_a_manager_and_release_0_8_on_every_node() {
    let mut state = with_gateways();
    let write = Command::WriteRows(exit().to_row_write(rows(&state), vni(BLUE)));
    assert!(check_permission(node(2), Role::Worker, &write).is_err());
    store(&mut state, &exit()).unwrap();
    set_release(&mut state, 4, "0.7.0");
    assert_refused(store(&mut state, &exit()), "older release runs on node-4");
    let removal = Route::removal(rows(&state), vni(BLUE), "exit");
    propose(&mut state, Command::WriteRows(removal)).unwrap();
}

#[test]
fn full_cluster_can_still_change_its_routes() {
    let mut state = with_gateways();
    let numbered = |n: usize| route(&format!("r{n}"), "0.0.0.0/0", &[(2, "")]);
    for n in 0..MAX_ROUTES {
        let write = numbered(n).to_row_write(rows(&state), vni(BLUE));
        apply(&mut state, 0, Command::WriteRows(write));
    }
    assert_refused(store(&mut state, &exit()), "limit of 256 routes");
    store(&mut state, &numbered(0)).unwrap();
}

#[test]
fn route_outlives_its_router_and_its_network() {
    let mut state = with_gateways();
    store(&mut state, &exit()).unwrap();
    let (node, tokens) = (node(2), tokens(3));
    apply(&mut state, 0, Command::Evict { node, tokens });
    store(&mut state, &exit()).unwrap();

    let networks = state.cluster().unwrap().networks();
    let edit = Command::EditNetwork(Box::new(NetworkEditCommand {
        vni: vni(BLUE),
        created: networks.get(vni(BLUE)).unwrap().created,
        edit: NetworkEdit {
            labels: [("overlay.gateway".to_owned(), None)].into(),
            ..NetworkEdit::default()
        },
        rows: Default::default(),
    }));
    assert_refused(propose(&mut state, edit), "keep the gateways");

    let removal = Command::RemoveNetwork {
        vni: vni(BLUE),
        endpoints: 0,
        discard: 0,
    };
    propose(&mut state, removal).unwrap();
    let retained = Route::retained(rows(&state), None);
    assert_eq!(retained, [("blue".to_owned(), exit())]);
    assert!(retained_policies::tables(rows(&state), None).is_empty());
    let again = |options: &[(&str, &str)]| {
        Command::CreateNetwork(NetworkRequest {
            vni: Some(vni(BLUE + 1)),
            labels: labels(options),
            ..network("blue", "10.0.8.0/24")
        })
    };
    assert_refused(propose(&mut state, again(&[])), "left route exit");
    propose(&mut state, again(&[("overlay.gateway", "true")])).unwrap();
    let restored = Route::by_name(rows(&state), vni(BLUE + 1), "exit");
    assert_eq!(restored, Some(exit()));
}
