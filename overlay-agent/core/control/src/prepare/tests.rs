//! Tests of how the leader checks and rewrites proposed commands.

use overlay_cluster::{
    names::SoftwareVersion,
    replicated::{
        fixtures::{applicant, apply, contact, initial_state, network, node, now},
        state::LogState,
    },
};
use overlay_service::row::{ClusterService, ServiceAttributes};

use super::*;

const VNI: u32 = 4096;

fn vni() -> Vni {
    Vni::new(VNI).expect("a VNI")
}

fn net(text: &str) -> IpNet {
    text.parse().expect("a net")
}

/// Returns a cluster state with nodes 1 to `nodes` and a network named `blue`.
fn state(nodes: u8, subnet: &str) -> LogState {
    let mut state = initial_state();
    for n in 2..=nodes {
        overlay_cluster::replicated::fixtures::join(&mut state, n);
    }
    let created = apply(
        &mut state,
        0,
        Command::CreateNetwork(network("blue", subnet)),
    );
    assert_eq!(created, CommandOutcome::Created { vni: vni() });
    state
}

/// Prepares a command and applies the result, as the leader would. `used` lists the addresses that
/// gossip reports as in use.
fn propose(
    state: &mut LogState,
    command: Command,
    used: &[&str],
) -> Result<CommandOutcome, PrepareError> {
    let used = used.iter().map(|text| text.parse().expect("an address"));
    let observed = GossipObservations {
        used_addresses: used.collect(),
        ..GossipObservations::default()
    };
    let log = state.cluster().expect("a cluster");
    match prepare(log, command, &observed)? {
        PreparedCommand::AlreadyApplied(outcome) => Ok(outcome),
        PreparedCommand::Write(commands) => {
            let outcomes = commands
                .into_iter()
                .map(|command| apply(state, 0, command))
                .collect::<Vec<_>>();
            Ok(outcomes.last().expect("a command").clone())
        }
    }
}

fn lease(n: u8, known: u32) -> Command {
    Command::LeaseBlock {
        network: vni(),
        node: node(n),
        family: Family::V4,
        known,
    }
}

fn claim(n: u8, block: &str) -> Command {
    Command::ClaimBlock {
        network: vni(),
        node: node(n),
        block: net(block),
    }
}

fn leased_blocks(state: &LogState, n: u8) -> Vec<IpNet> {
    let log = state.cluster().expect("a cluster");
    log.blocks().held_in(vni(), Family::V4, &node(n))
}

fn leased(blocks: &[&str]) -> Result<CommandOutcome, PrepareError> {
    Ok(CommandOutcome::Leased {
        blocks: blocks.iter().map(|text| net(text)).collect(),
    })
}

#[test]
fn retried_lease_returns_the_same_block() {
    let mut state = state(3, "10.0.9.0/24");
    assert_eq!(
        propose(&mut state, lease(1, 0), &[]),
        leased(&["10.0.9.0/28"])
    );
    let revision = state.cluster().expect("a cluster").revision();
    assert_eq!(
        propose(&mut state, lease(1, 0), &[]),
        leased(&["10.0.9.0/28"])
    );
    assert_eq!(state.cluster().expect("a cluster").revision(), revision);
    assert_eq!(
        propose(&mut state, lease(1, 1), &[]),
        leased(&["10.0.9.16/28"])
    );
}

#[test]
fn address_observed_in_use_is_not_leased_although_no_node_holds_it() {
    let mut state = state(1, "10.0.9.0/30");
    let rejected = propose(&mut state, lease(1, 0), &["10.0.9.2"]).expect_err("none is free");
    assert!(!rejected.needs_rotation);
    assert_eq!(
        propose(&mut state, lease(1, 0), &[]),
        leased(&["10.0.9.2/32"])
    );
}

#[test]
fn address_block_is_split_when_its_holder_claims_part_of_it() {
    let mut state = state(2, "10.0.9.0/24");
    propose(&mut state, lease(1, 0), &[]).expect("leased");
    let part = claim(1, "10.0.9.9/32");
    assert_eq!(propose(&mut state, part, &[]), leased(&["10.0.9.9/32"]));
    let blocks = [
        "10.0.9.0/29",
        "10.0.9.8/32",
        "10.0.9.9/32",
        "10.0.9.10/31",
        "10.0.9.12/30",
    ];
    assert_eq!(leased_blocks(&state, 1), blocks.map(net));
    // The split drops 10.0.9.0/31, because that piece has no address that an endpoint could use.
    propose(&mut state, claim(1, "10.0.9.2/31"), &[]).expect("split");
    assert_eq!(
        leased_blocks(&state, 1)[..2],
        ["10.0.9.2/31", "10.0.9.4/30"].map(net)
    );
    // A claim of another node's block is passed on unchanged, for the state machine to reject.
    let others = prepare(
        state.cluster().expect("a cluster"),
        claim(2, "10.0.9.9/32"),
        &GossipObservations::default(),
    );
    assert_eq!(
        others,
        Ok(PreparedCommand::Write(vec![claim(2, "10.0.9.9/32")]))
    );
}

#[test]
fn blocks_of_a_drained_node_are_not_split() {
    let mut state = state(1, "10.0.9.0/24");
    propose(&mut state, lease(1, 0), &[]).expect("leased");
    let availability = Availability::Drain;
    let node = node(1);
    apply(
        &mut state,
        0,
        Command::SetAvailability { node, availability },
    );
    propose(&mut state, claim(1, "10.0.9.8/31"), &[]).expect("the node already holds the block");
    assert_eq!(leased_blocks(&state, 1), [net("10.0.9.0/28")]);
}

#[test]
fn graceful_leave_releases_addresses_immediately() {
    let mut state = state(2, "10.0.9.0/30");
    propose(&mut state, lease(2, 0), &[]).expect("leased");
    let mut removed = state.clone();
    propose(&mut state, Command::Leave { node: node(2) }, &[]).expect("left");
    assert_eq!(
        propose(&mut state, lease(1, 0), &[]),
        leased(&["10.0.9.2/32"])
    );

    apply(
        &mut removed,
        0,
        Command::Remove {
            node: node(2),
            down: true,
        },
    );
    let rejected = propose(&mut removed, lease(1, 0), &[])
        .expect_err("the removed node may still use the address");
    assert!(rejected.needs_rotation, "{}", rejected.error);
}

#[test]
fn two_nodes_can_swap_addresses() {
    let mut state = state(3, "10.0.9.0/24");
    let mut renew = |n, address, alive: &[u8]| {
        let observed = GossipObservations {
            live_nodes: Some(alive.iter().map(|n| node(*n)).collect()),
            ..GossipObservations::default()
        };
        let command = Command::SetContact {
            node: node(n),
            contact: contact(address),
        };
        let log = state.cluster().expect("a cluster");
        let Ok(PreparedCommand::Write(commands)) = prepare(log, command, &observed) else {
            panic!("expected commands to append");
        };
        for command in commands {
            state.apply(now(0), command)?;
        }
        let log = state.cluster().expect("a cluster");
        let all = log
            .member_list()
            .iter()
            .map(|(_, member)| member.contact.control);
        Ok::<_, LogCommandError>(all.collect::<Vec<_>>())
    };
    let rejected = renew(2, 3, &[1, 3]).expect_err("node 3 is up");
    assert!(
        rejected.to_string().contains("belongs to node node-3"),
        "{rejected}"
    );
    let between = renew(2, 3, &[1]).expect("node 3 is down");
    assert!(between.contains(&contact(3).control) && !between.contains(&contact(2).control));
    let after = renew(3, 2, &[1, 2]).expect("the address is free");
    assert!(
        [1, 2, 3]
            .iter()
            .all(|n| after.contains(&contact(*n).control)),
        "{after:?}"
    );
}

#[test]
fn network_names_are_unique_ignoring_case() {
    let mut state = state(1, "10.0.9.0/24");
    let other = Command::CreateNetwork(network("BLUE", "10.0.10.0/24"));
    let rejected = propose(&mut state, other.clone(), &[]).expect_err("blue exists");
    assert!(
        rejected
            .error
            .to_string()
            .contains("network blue already exists")
    );
    // Bypass `prepare` to create a clashing name, as an earlier release could. The clash must not
    // prevent creating other networks.
    apply(&mut state, 0, other);
    let third = Command::CreateNetwork(network("green", "10.0.11.0/24"));
    propose(&mut state, third, &[]).expect("another name");
}

#[test]
fn commands_independent_of_cluster_state_enter_the_raft_log_unchanged() {
    let state = state(1, "10.0.9.0/24");
    let log = state.cluster().expect("a cluster");
    for command in [
        Command::ConfirmTime,
        Command::Join {
            token: overlay_cluster::replicated::fixtures::worker_token_hash(1),
            applicant: applicant(2),
        },
    ] {
        assert!(!depends_on_log(&command));
        let prepared = prepare(log, command.clone(), &GossipObservations::default());
        assert_eq!(prepared, Ok(PreparedCommand::Write(vec![command])));
    }
}

/// Returns a cluster whose second node runs release 0.4.
fn mixed_cluster() -> LogState {
    let mut state = state(2, "10.0.0.0/16");
    set_release(&mut state, 1, "0.5.0");
    set_release(&mut state, 2, "0.4.0");
    state
}

fn set_release(state: &mut LogState, n: u8, release: &str) {
    let contact = Contact {
        software: SoftwareVersion::new(release).expect("a version"),
        ..contact(n)
    };
    let node = node(n);
    apply(state, 0, Command::SetContact { node, contact });
}

/// Returns a command that creates the services with these numbers, each with `ports` ports.
fn create_services(numbers: std::ops::Range<u32>, ports: u16) -> Command {
    let ports = (1..=ports).map(|port| port.to_string().parse().expect("a port"));
    let (ports, mut write) = (
        BTreeSet::from_iter(ports),
        overlay_cluster::rows::log::RowWrite::default(),
    );
    for number in numbers {
        let service = ClusterService {
            network: vni(),
            name: format!("s{number}"),
            attributes: ServiceAttributes {
                addresses: vec![std::net::Ipv4Addr::from_bits(0x0a00_0100 + number).into()],
                ports: ports.clone(),
                ..ServiceAttributes::default()
            },
        };
        let one = service.to_row_write(&Default::default());
        write.expected_versions.extend(one.expected_versions);
        write.rows.extend(one.rows);
    }
    Command::WriteRows(write)
}

#[test]
fn replay_rejects_the_rows_that_release_0_4_rejected() {
    // The commands are not prepared, because a leader with release 0.4 appends them unchecked.
    let mut state = mixed_cluster();
    apply(&mut state, 0, create_services(0..8192, 0));
    let more = create_services(8192..8193, 0);
    let rejected = state.apply(now(0), more.clone()).expect_err("too many");
    assert!(rejected.to_string().contains("needs release 0.5"));
    set_release(&mut state, 2, "0.5.0");
    apply(&mut state, 0, more);
}

#[test]
fn network_edit_waits_until_every_manager_can_decode_it() {
    let mut state = state(1, "10.0.0.0/16");
    let log = state.cluster().expect("a cluster");
    let edit = Command::EditNetwork(Box::new(edit::NetworkEditCommand {
        vni: vni(),
        created: log.networks().get(vni()).expect("a network").created,
        edit: edit::NetworkEdit {
            attachable: Some(false),
            ..Default::default()
        },
        rows: Default::default(),
    }));
    set_release(&mut state, 1, "0.6.0");
    let refusal = propose(&mut state, edit.clone(), &[]).expect_err("an old manager");
    assert!(refusal.error.to_string().contains("needs release 0.7"));
    set_release(&mut state, 1, "0.7.0");
    propose(&mut state, edit, &[]).expect("no old manager");
}

/// Returns the command that adds `subnet` to the network `blue`.
fn add_subnet(state: &LogState, subnet: &str) -> Command {
    let log = state.cluster().expect("a cluster");
    let blue = log.networks().get(vni()).expect("a network");
    let grown = blue.with_subnets(&network("blue", subnet).subnets);
    Command::EditNetwork(Box::new(edit::NetworkEditCommand {
        vni: vni(),
        created: blue.created,
        edit: edit::NetworkEdit::between(blue, &grown.expect("a valid subnet")),
        rows: Default::default(),
    }))
}

#[test]
fn network_grows_only_into_free_addresses_and_after_the_upgrade() {
    let mut state = state(2, "10.0.9.0/29");
    let refusal = |state: &mut LogState, command| {
        let refusal = propose(state, command, &[]).expect_err("a refusal");
        refusal.error.to_string()
    };
    let [separate, inner, wider, overlapping] =
        ["10.0.2.0/29", "10.0.9.16/29", "10.0.9.0/27", "10.0.0.0/16"]
            .map(|it| add_subnet(&state, it));
    set_release(&mut state, 1, "0.8.0");
    set_release(&mut state, 2, "0.7.0");
    assert!(refusal(&mut state, wider.clone()).contains("needs release 0.8"));
    set_release(&mut state, 2, "0.8.0");
    let with_node = IpNet::new(contact(2).control.ip(), 24).expect("a net");
    let with_node = add_subnet(&state, &with_node.trunc().to_string());
    assert!(refusal(&mut state, with_node).contains("the address of node"));

    let mut red = network("red", "10.0.3.0/24");
    red.subnets.extend(network("red", "10.0.4.0/24").subnets);
    propose(&mut state, Command::CreateNetwork(red), &[]).expect("two subnets");
    assert!(refusal(&mut state, overlapping).contains("of network red"));
    for command in [wider, separate] {
        propose(&mut state, command, &[]).expect("free addresses");
    }
    // This command was built before the subnet was widened.
    assert!(refusal(&mut state, inner).contains("cannot shrink"));
    for subnet in ["10.0.2.0/24", "10.0.4.0/25"] {
        let command = Command::CreateNetwork(network("green", subnet));
        assert!(state.apply(now(0), command).is_err(), "{subnet}");
    }

    let leases = (0..64).take_while(|known| propose(&mut state, lease(1, *known), &[]).is_ok());
    assert!(leases.count() < 64);
    assert_eq!(state.find_inconsistency(), None);
    let log = state.cluster().expect("a cluster");
    let blue = log.networks().get(vni()).expect("a network");
    let subnets = blue.family_subnets(Family::V4).expect("IPv4");
    let blocks = log.blocks().held_in(vni(), Family::V4, &node(1));
    let bounds = blocks
        .iter()
        .map(overlay_primitives::address::family::bounds);
    let leased: u128 = bounds.map(|it| subnets.usable_count(it.0, it.1)).sum();
    assert_eq!(leased, (32 - 4) + (8 - 3));
}

#[test]
fn member_cannot_claim_an_incompatible_release() {
    let mut state = state(2, "10.0.0.0/16");
    let (node, mut contact) = (node(2), contact(2));
    contact.software = SoftwareVersion::new("0.4.0").expect("a version");
    propose(&mut state, Command::SetContact { node, contact }, &[]).expect("a valid address");
    let peers = state.cluster().expect("a cluster").peers();
    assert!(peers[&node].contact.software.is_compatible());
}

/// Returns a cluster state whose only network is a placeholder, and the request that names it `web`.
fn state_with_placeholder() -> (LogState, NetworkRequest) {
    let mut unnamed = network("engine-a", "10.0.0.0/24");
    let label = (placeholder::UNNAMED_LABEL.to_owned(), "a".to_owned());
    unnamed.labels = overlay_cluster::names::Labels::new([label].into()).expect("labels");
    let mut state = initial_state();
    apply(&mut state, 0, Command::CreateNetwork(unnamed));
    let mut named = network("web", "10.0.0.0/24");
    named.vni = Some(vni());
    let unnamed = state.cluster().expect("a cluster").networks().get(vni());
    let named = placeholder::replacing(named, unnamed.expect("a network")).expect("a request");
    (state, named)
}

#[test]
fn one_proposal_replaces_a_placeholder_network() {
    for has_gateway in [false, true] {
        let (mut state, named) = state_with_placeholder();
        if has_gateway {
            propose(&mut state, lease(1, 0), &[]).expect("a block");
        }
        let command = Command::CreateNetwork(named);
        assert!(depends_on_log(&command), "the leader must hold its lock");
        let outcome = propose(&mut state, command, &[]).expect("accepted");
        let networks = Vec::from_iter(state.cluster().expect("a cluster").networks().iter());
        let [web] = networks[..] else {
            panic!("{networks:?}")
        };
        assert_eq!(outcome, CommandOutcome::Created { vni: web.vni });
        assert_eq!(web.name.as_str(), "web");
        assert!(web.labels.is_empty(), "{:?}", web.labels);
        assert_eq!(web.vni == vni(), !has_gateway);
    }
}

#[test]
fn only_a_placeholder_is_replaced_and_only_on_request() {
    let is_only_created = |state: &LogState, request| {
        let commands = placeholder::creation_commands(state.cluster().expect("a cluster"), request);
        matches!(commands[..], [Command::CreateNetwork(_)])
    };
    let (mut with_placeholder, named) = state_with_placeholder();
    assert!(is_only_created(
        &with_placeholder,
        network("other", "10.0.0.0/24")
    ));
    // A leader of release 0.5 appends the request unchanged.
    assert!(
        with_placeholder
            .apply(now(0), Command::CreateNetwork(named.clone()))
            .is_err()
    );

    let mut with_namesake = initial_state();
    let namesake = network("engine-a", "10.0.0.0/24");
    apply(&mut with_namesake, 0, Command::CreateNetwork(namesake));
    assert!(is_only_created(&with_namesake, named));
}

#[test]
fn assigned_address_is_taken_only_from_an_absent_holder() {
    use overlay_cluster::{names::Labels, network::origin::SWARM_LABEL};

    for (label, absent, is_moved) in [
        (SWARM_LABEL, 1, true),
        (SWARM_LABEL, 3, false),
        ("tier", 1, false),
    ] {
        let mut state = initial_state();
        overlay_cluster::replicated::fixtures::join(&mut state, 2);
        let mut request = network("blue", "10.0.9.0/24");
        request.labels = Labels::new([(label.into(), "true".into())].into()).expect("labels");
        apply(&mut state, 0, Command::CreateNetwork(request));
        propose(&mut state, claim(1, "10.0.9.8/31"), &[]).expect("a block");
        let observed = GossipObservations {
            absent_nodes: [node(absent)].into(),
            ..GossipObservations::default()
        };
        // The first address needs a split, and the second is a block by then.
        for address in ["10.0.9.8/32", "10.0.9.9/32"] {
            let log = state.cluster().expect("a cluster");
            let Ok(PreparedCommand::Write(commands)) = prepare(log, claim(2, address), &observed)
            else {
                panic!("the claim was not passed on");
            };
            assert_eq!(commands.len() > 1, is_moved, "{commands:?}");
            for command in commands.into_iter().filter(|_| is_moved) {
                apply(&mut state, 0, command);
            }
            assert_eq!(leased_blocks(&state, 2).contains(&net(address)), is_moved);
        }
    }
}
