//! Tests of the control request handler and of the encoding of control messages.

use overlay_cluster::{
    id::{ClusterId, EpochName, Generation, NodeId},
    identity::{Role, certificate, token::JoinToken, trust::RootDigest},
    key::{epochs::RotationReason, schedule::PublicKey, sealed::UnsealRequest},
    log::tokens::JoinTokenError,
    member_list::MemberListError,
    names::NodeName,
    network::blocks::AddressReleaseRequest,
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        fixtures::{contact, now},
        view::ViewUpdate,
    },
};
use overlay_ebpf::abi::Vni;
use overlay_key_rotation::{Acknowledgement, RotationDigest};
use overlay_primitives::address::family::Family;
use proptest::prelude::*;

use super::{
    fixtures::{
        CLUSTER, ControlFixture, applicant, epoch, key, manager, node, request, rng, worker,
    },
    handler::{AcceptedJoin, RequestDecision},
    join::{JoinAdmissionError, JoinParams, JoinRequest, JoinResponse},
    member::{CommandProposalError, MemberRequest, MemberRequestError, MemberResponse},
    message::{self, ControlMessage, MessageError, decode, encode},
    permission::PermissionError,
    renew::{CertificateRenewalError, RenewRequest, RenewResponse},
    secrets::SecretsResponseError,
};

fn join_error(fixture: &ControlFixture, join: &JoinParams) -> JoinAdmissionError {
    let error = fixture
        .handler()
        .check_join(join)
        .expect_err("must be rejected");
    for message in [error.to_string(), error.manager_log_message(&join.name)] {
        assert!(message.len() > 20, "{message}");
    }
    error
}

/// Performs all of a manager's steps for a join: checks the request, applies the command, issues
/// the certificate and builds the response.
fn complete_join(fixture: &mut ControlFixture, n: u8, join: &JoinParams) -> super::join::JoinGrant {
    let AcceptedJoin { grant, command } = fixture.handler().check_join(join).expect("may join");
    if let Some(command) = command {
        fixture.apply(command);
    }
    let certificate = fixture.issue_certificate(n, grant.role);
    fixture
        .handler()
        .join_response(&grant, certificate)
        .expect("joined")
}

#[test]
fn join_returns_a_certificate_and_a_cluster_view() {
    let mut fixture = ControlFixture::new();
    let join = fixture.join_params(2);
    let joined = complete_join(&mut fixture, 2, &join);
    assert_eq!((joined.cluster, joined.role), (CLUSTER, Role::Worker));
    assert_eq!(joined.view.node, node(2));
    assert_eq!(joined.view.peers[&node(2)].index, joined.index);
    let identity =
        certificate::verify(&joined.certificate, &joined.trust, now(0)).expect("valid certificate");
    assert_eq!((identity.node, identity.role), (node(2), Role::Worker));

    let join = JoinParams {
        token: fixture.manager_token.clone(),
        ..fixture.join_params(3)
    };
    assert_eq!(complete_join(&mut fixture, 3, &join).role, Role::Manager);
}

#[test]
fn host_shares_an_address_only_with_a_running_member_behind_nat() {
    let mut fixture = ControlFixture::new();
    fixture.admit(2, &fixture.worker_token.clone());
    let join = JoinParams {
        contact: contact(2),
        ..fixture.join_params(3)
    };
    let (own, public) = (join.contact.control.ip(), [203, 0, 113, 9].into());
    for (from, is_up, is_behind_nat, is_accepted) in [
        (public, true, false, true),
        (own, true, true, true),
        (own, true, false, false),
        (public, false, true, false),
    ] {
        let result = (fixture.handler()).check_join_from(&join, from, |_| is_up, |_| is_behind_nat);
        let has_placeholder = result.is_ok_and(|it| match it.command {
            Some(Command::Join { applicant, .. }) => applicant.contact.is_placeholder(&node(3)),
            other => panic!("{other:?}"),
        });
        assert_eq!(has_placeholder, is_accepted, "from {from}");
    }
}

#[test]
fn host_with_an_incompatible_release_cannot_join() {
    let fixture = ControlFixture::new();
    let mut join = fixture.join_params(2);
    join.contact.software = "0.4.0".parse().unwrap();
    let error = fixture.handler().check_join(&join).unwrap_err();
    assert!(error.to_string().contains("needs release 0.5"), "{error}");
    assert!(!error.is_transient());
}

#[test]
fn host_of_release_0_7_cannot_join_once_a_network_has_grown() {
    let mut fixture = ControlFixture::new();
    let mut join = fixture.join_params(2);
    join.contact.software = "0.7.0".parse().unwrap();
    fixture.handler().check_join(&join).unwrap();
    let mut grown = overlay_cluster::replicated::fixtures::network("blue", "10.0.9.0/24");
    let label = ("overlay.subnet.10.0.8.0/24".into(), "10.0.8.1,28".into());
    grown.labels = overlay_cluster::names::Labels::new([label].into()).unwrap();
    fixture.apply(Command::CreateNetwork(grown));
    let error = fixture.handler().check_join(&join).unwrap_err();
    assert!(error.to_string().contains("needs release 0.8"), "{error}");
    join.contact.software = "0.8.0".parse().unwrap();
    fixture.handler().check_join(&join).unwrap();
}

#[test]
fn host_of_release_0_7_cannot_join_a_cluster_with_a_route() {
    use overlay_cluster::replicated::{command::CommandOutcome, fixtures::network};
    let mut fixture = ControlFixture::new();
    let mut join = fixture.join_params(2);
    join.contact.software = "0.7.0".parse().unwrap();
    let created = fixture.apply(Command::CreateNetwork(network("blue", "10.0.9.0/24")));
    let CommandOutcome::Created { vni } = created else {
        panic!("{created:?}");
    };
    let route = overlay_endpoint::route::Route::default();
    let write = route.to_row_write(fixture.log().rows(), vni);
    fixture.apply(Command::WriteRows(write));
    let error = fixture.handler().check_join(&join).unwrap_err();
    assert!(error.to_string().contains("needs release 0.8"), "{error}");
}

#[test]
fn repeated_join_is_idempotent() {
    let mut fixture = ControlFixture::new();
    let join = fixture.join_params(2);
    let first = complete_join(&mut fixture, 2, &join);
    let revision = fixture.log().revision();
    let again = fixture.handler().check_join(&join).expect("may join");
    assert_eq!(again.command, None);
    assert_eq!(complete_join(&mut fixture, 2, &join), first);
    assert_eq!(fixture.log().revision(), revision);

    // Repeating the join from a new address updates the node's contact in the cluster state.
    let moved = JoinParams {
        contact: contact(9),
        ..join
    };
    let again = complete_join(&mut fixture, 2, &moved);
    assert_eq!(again.index, first.index);
    assert_eq!(again.view.peers[&node(2)].contact, contact(9));
}

#[test]
fn join_cannot_change_a_members_role() {
    let mut fixture = ControlFixture::new();
    fixture.admit(2, &fixture.worker_token.clone());
    let as_manager = JoinParams {
        token: fixture.manager_token.clone(),
        ..fixture.join_params(2)
    };
    assert!(matches!(
        join_error(&fixture, &as_manager),
        JoinAdmissionError::Log(LogCommandError::MemberList(
            MemberListError::OtherRole { .. }
        ))
    ));
    fixture.apply(Command::Leave { node: node(2) });
    let error = join_error(&fixture, &as_manager);
    assert!(
        matches!(
            error,
            JoinAdmissionError::RejoinRoleMismatch {
                role: Role::Worker,
                ..
            }
        ),
        "{error}"
    );
    // With a token for its original role, the node can rejoin.
    let join = fixture.join_params(2);
    assert!(
        fixture
            .handler()
            .check_join(&join)
            .expect("the node may rejoin")
            .command
            .is_some()
    );
    assert_eq!(complete_join(&mut fixture, 2, &join).role, Role::Worker);
}

#[test]
fn evicted_node_cannot_rejoin() {
    let mut fixture = ControlFixture::new();
    fixture.admit(2, &fixture.worker_token.clone());
    let tokens = overlay_cluster::replicated::fixtures::tokens(40);
    fixture.apply(Command::Evict {
        node: node(2),
        tokens,
    });
    // The eviction rotated the join tokens, so the old token is rejected. A valid new token must
    // not readmit the node either.
    assert_eq!(
        join_error(&fixture, &fixture.join_params(2)),
        JoinAdmissionError::Token(JoinTokenError::Unknown)
    );
    let root = fixture.authority.root().digest();
    let fresh = JoinToken::generate(Role::Worker, root, &mut rng(77));
    let token = overlay_cluster::log::tokens::Token {
        secret: fresh.secret.clone(),
        expires: None,
    };
    fixture.apply(Command::RotateToken {
        role: Role::Worker,
        token,
    });
    let join = JoinParams {
        token: fresh,
        ..fixture.join_params(2)
    };
    let error = join_error(&fixture, &join);
    assert!(
        matches!(
            &error,
            JoinAdmissionError::Log(LogCommandError::MemberList(MemberListError::Evicted { .. }))
        ),
        "{error}"
    );
}

#[test]
fn token_errors_take_precedence_over_other_errors() {
    let fixture = ControlFixture::new();
    let mut rng = rng(50);
    let root = fixture.authority.root().digest();
    // The requested name is also taken, but a node without a valid token must not learn that.
    let taken = JoinParams {
        name: applicant(1).name,
        ..fixture.join_params(2)
    };

    let guessed = JoinToken::generate(Role::Worker, root, &mut rng);
    let join = JoinParams {
        token: guessed,
        ..taken.clone()
    };
    assert_eq!(
        join_error(&fixture, &join),
        JoinAdmissionError::Token(JoinTokenError::Unknown)
    );

    let foreign = JoinToken {
        root: RootDigest::from_bytes([9; 32]),
        ..fixture.worker_token.clone()
    };
    let join = JoinParams {
        token: foreign,
        ..taken.clone()
    };
    let error = join_error(&fixture, &join);
    assert_eq!(
        error,
        JoinAdmissionError::ForeignToken {
            cluster: CLUSTER,
            root: [9; 32]
        }
    );
    assert!(error.to_string().contains(&CLUSTER.to_string()));

    let relabelled = JoinToken {
        role: Role::Manager,
        ..fixture.worker_token.clone()
    };
    let join = JoinParams {
        token: relabelled,
        ..taken
    };
    assert_eq!(
        join_error(&fixture, &join),
        JoinAdmissionError::TokenRoleMismatch {
            actual: Role::Worker,
            claimed: Role::Manager
        }
    );

    let late = fixture.handler_at(now(3600));
    let join = JoinParams {
        clock: now(3600),
        ..fixture.join_params(2)
    };
    assert_eq!(
        late.check_join(&join),
        Err(JoinAdmissionError::Token(JoinTokenError::Expired {
            role: Role::Worker
        }))
    );
}

#[test]
fn clock_skew_error_reports_both_times() {
    let fixture = ControlFixture::new();
    for clock in [
        now(301),
        now(0).saturating_sub(std::time::Duration::from_secs(301)),
    ] {
        let error = join_error(
            &fixture,
            &JoinParams {
                clock,
                ..fixture.join_params(2)
            },
        );
        assert_eq!(
            error,
            JoinAdmissionError::ClockSkew {
                node: clock,
                manager: now(0)
            }
        );
        assert!(error.to_string().contains("301 s apart"), "{error}");
    }
    assert!(
        fixture
            .handler()
            .check_join(&JoinParams {
                clock: now(300),
                ..fixture.join_params(2)
            })
            .is_ok()
    );
}

#[test]
fn join_rejects_duplicate_name_or_address() {
    let fixture = ControlFixture::new();
    let join = JoinParams {
        name: NodeName::new("node-1").expect("a name"),
        ..fixture.join_params(2)
    };
    let error = join_error(&fixture, &join);
    assert!(
        matches!(
            &error,
            JoinAdmissionError::Log(LogCommandError::MemberList(
                MemberListError::NameTaken { .. }
            ))
        ),
        "{error}"
    );
    let error = join_error(
        &fixture,
        &JoinParams {
            contact: contact(1),
            ..fixture.join_params(2)
        },
    );
    assert!(
        matches!(
            &error,
            JoinAdmissionError::Log(LogCommandError::MemberList(
                MemberListError::AddressTaken { .. }
            ))
        ),
        "{error}"
    );
}

#[test]
fn invalid_csr_and_requests_to_workers_are_rejected() {
    let fixture = ControlFixture::new();
    let join = JoinParams {
        request: b"no request".to_vec(),
        ..fixture.join_params(2)
    };
    assert!(matches!(
        join_error(&fixture, &join),
        JoinAdmissionError::InvalidCsr(_)
    ));
    let mut at_worker = fixture.handler();
    at_worker.log = None;
    assert_eq!(
        at_worker.check_join(&fixture.join_params(2)),
        Err(JoinAdmissionError::NotManager)
    );
    let decision =
        at_worker.handle_member_request(worker(2), MemberRequest::PullView { have: None });
    assert_eq!(expect_rejected(decision), MemberRequestError::NotManager);
    let decision = at_worker.handle_member_request(worker(2), MemberRequest::PullSharedSecrets);
    assert_eq!(decision, RequestDecision::ShareSecrets(node(2)));
    let request = MemberRequest::PullUnsealKey(unseal_request());
    let decision = at_worker.handle_member_request(worker(2), request);
    assert_eq!(decision, RequestDecision::Unseal(node(2), unseal_request()));
}

/// Returns the request with the longest encoding.
fn unseal_request() -> UnsealRequest {
    UnsealRequest {
        epoch: epoch(1).secrets.name(u32::MAX, u32::MAX),
        public: PublicKey::from_bytes([9; 32]),
    }
}

#[test]
fn renewal_requires_own_key_and_uses_current_role() {
    let mut fixture = ControlFixture::new();
    fixture.admit(2, &fixture.worker_token.clone());
    fixture.apply(Command::SetRole {
        node: node(2),
        role: Role::Manager,
    });
    let grant = fixture
        .handler()
        .check_renewal(worker(2), &request(2))
        .expect("renews");
    assert_eq!((grant.role, grant.key), (Role::Manager, key(2).public()));
    assert_eq!(
        fixture.handler().check_renewal(worker(2), &request(3)),
        Err(CertificateRenewalError::KeyMismatch {
            node: node(2),
            other: node(3)
        })
    );
    assert_eq!(
        fixture.handler().check_renewal(worker(3), &request(3)),
        Err(CertificateRenewalError::MemberList(
            MemberListError::Unknown(node(3))
        ))
    );
}

fn expect_rejected(decision: RequestDecision) -> MemberRequestError {
    match decision {
        RequestDecision::Respond(MemberResponse::Rejected(error)) => *error,
        other => panic!("{other:?}"),
    }
}

#[test]
fn pulling_the_cluster_view_returns_it_in_full_or_as_a_delta() {
    let mut fixture = ControlFixture::new();
    fixture.admit(2, &fixture.worker_token.clone());
    let pull = |fixture: &ControlFixture, have| match fixture
        .handler()
        .handle_member_request(worker(2), MemberRequest::PullView { have })
    {
        RequestDecision::Respond(MemberResponse::View(update)) => update,
        other => panic!("{other:?}"),
    };
    let ViewUpdate::Full(view) = pull(&fixture, None) else {
        panic!("expected a full view")
    };
    fixture.admit(3, &fixture.worker_token.clone());
    assert!(matches!(
        pull(&fixture, Some(view.version)),
        ViewUpdate::Delta(_)
    ));
}

#[test]
fn only_members_get_secrets_and_only_of_live_epochs() {
    let mut fixture = ControlFixture::new();
    fixture.admit(2, &fixture.worker_token.clone());
    let (first, unknown) = (
        fixture.current_epoch(),
        EpochName {
            hash: [0; 8],
            ..fixture.current_epoch()
        },
    );
    let pull = |fixture: &ControlFixture, epochs: &[EpochName]| {
        let epochs = epochs.to_vec();
        fixture
            .handler()
            .handle_member_request(worker(2), MemberRequest::PullSecrets { epochs })
    };
    let RequestDecision::Respond(MemberResponse::Secrets(response)) =
        pull(&fixture, &[first, unknown])
    else {
        panic!("no secrets")
    };
    assert_eq!(format!("{response:?}"), "SecretsResponse(…)");
    assert_eq!(
        response.clone().into_verified(&[]),
        Err(SecretsResponseError::Unrequested(first))
    );
    let opened = response
        .into_verified(&[first, unknown])
        .expect("the secrets match the request");
    assert_eq!(opened.len(), 1);
    assert_eq!(opened[0].1.check(first), Ok(()));
    assert!(matches!(
        expect_rejected(pull(&fixture, &[unknown])),
        MemberRequestError::Epoch(_)
    ));

    // An evicted node must not get any secrets.
    let tokens = overlay_cluster::replicated::fixtures::tokens(40);
    fixture.apply(Command::Evict {
        node: node(2),
        tokens,
    });
    assert!(matches!(
        expect_rejected(pull(&fixture, &[first])),
        MemberRequestError::MemberList(MemberListError::Evicted { .. })
    ));
    let non_member = fixture.handler().handle_member_request(
        worker(9),
        MemberRequest::PullSecrets {
            epochs: vec![first],
        },
    );
    assert_eq!(
        expect_rejected(non_member),
        MemberRequestError::MemberList(MemberListError::Unknown(node(9)))
    );
}

#[test]
fn mismatched_or_duplicate_secrets_are_rejected() {
    let (first, second) = (epoch(1), epoch(2));
    let secrets = |epoch: &overlay_cluster::key::epochs::NewEpoch| epoch.secrets.clone();
    let swapped = super::secrets::SecretsResponse(vec![(first.name, secrets(&second))]);
    assert!(matches!(
        swapped.into_verified(&[first.name]),
        Err(SecretsResponseError::Mismatch(_))
    ));
    let twice = super::secrets::SecretsResponse(vec![(first.name, secrets(&first)); 2]);
    assert_eq!(
        twice.into_verified(&[first.name]),
        Err(SecretsResponseError::Duplicate(first.name))
    );
}

#[test]
fn caller_has_the_lower_of_certificate_and_member_role() {
    let mut fixture = ControlFixture::new();
    fixture.admit(2, &fixture.manager_token.clone());
    let propose = |fixture: &ControlFixture, caller| {
        let command = Box::new(Command::Remove {
            node: node(1),
            down: true,
        });
        let request = MemberRequest::Propose {
            command,
            forwarded: false,
        };
        fixture.handler().handle_member_request(caller, request)
    };
    assert!(matches!(
        propose(&fixture, manager(2)),
        RequestDecision::Propose {
            forwarded: false,
            ..
        }
    ));
    // A manager whose certificate still has the worker role must renew it before it gets a
    // manager's permissions.
    assert!(matches!(
        expect_rejected(propose(&fixture, worker(2))),
        MemberRequestError::Proposal(CommandProposalError::Denied(
            PermissionError::ManagersOnly { .. }
        ))
    ));
    fixture.apply(Command::SetRole {
        node: node(2),
        role: Role::Worker,
    });
    assert!(matches!(
        expect_rejected(propose(&fixture, manager(2))),
        MemberRequestError::Proposal(CommandProposalError::Denied(
            PermissionError::ManagersOnly { .. }
        ))
    ));
}

#[test]
fn workers_propose_only_for_themselves_and_restore_is_local_only() {
    use super::permission::check_permission;
    let own = Command::Leave { node: node(2) };
    assert_eq!(check_permission(node(2), Role::Worker, &own), Ok(()));
    assert!(matches!(
        check_permission(node(3), Role::Worker, &own),
        Err(PermissionError::OtherNode { .. })
    ));
    assert_eq!(check_permission(node(3), Role::Manager, &own), Ok(()));
    let restore = Command::Restore {
        next: epoch(2),
        tokens: overlay_cluster::replicated::fixtures::tokens(9),
    };
    for role in Role::ALL {
        assert!(matches!(
            check_permission(node(2), role, &restore),
            Err(PermissionError::LocalOnly { .. })
        ));
    }
    let tokens = overlay_cluster::replicated::fixtures::tokens(9);
    for command in [
        Command::SetRole {
            node: node(2),
            role: Role::Manager,
        },
        Command::SetLabels {
            node: node(2),
            labels: Default::default(),
        },
        Command::CreateNetwork(overlay_cluster::replicated::fixtures::network(
            "a",
            "10.0.0.0/24",
        )),
        Command::RotateToken {
            role: Role::Manager,
            token: tokens.manager.clone(),
        },
        Command::Evict {
            node: node(3),
            tokens,
        },
    ] {
        let result = check_permission(node(2), Role::Worker, &command);
        assert!(
            matches!(result, Err(PermissionError::ManagersOnly { .. })),
            "{command:?}"
        );
    }
    let stage = Command::StageEpoch {
        expected: epoch(1).name,
        next: epoch(2),
        reason: RotationReason::Operator,
    };
    let denied = check_permission(node(2), Role::Worker, &stage).expect_err("denied");
    assert!(
        denied.to_string().contains("may not rotate keys"),
        "{denied}"
    );
}

fn acknowledgement(from: NodeId, to: NodeId) -> Acknowledgement {
    Acknowledgement {
        cluster: CLUSTER,
        from,
        to,
        index: overlay_ebpf::abi::PeerIndex::new(2).expect("an index"),
        generation: Generation(1),
        sequence: 1,
        seen: None,
        wants_reply: false,
        epochs: Vec::new(),
        outbound_slots: Vec::new(),
        transmit: None,
    }
}

fn digest() -> RotationDigest {
    RotationDigest {
        generation: Generation(1),
        sequence: 1,
        epoch: epoch(1).name,
        has_secrets: true,
        peers: 0,
        ready: 0,
        laggards: Vec::new(),
        oldest: None,
        exhausted: None,
    }
}

#[test]
fn key_rotation_acknowledgement_must_match_sender_and_recipient() {
    let mut fixture = ControlFixture::new();
    fixture.admit(2, &fixture.worker_token.clone());
    let send = |message| {
        fixture
            .handler()
            .handle_member_request(worker(2), MemberRequest::Acknowledge(message))
    };
    let good = acknowledgement(node(2), node(1));
    assert_eq!(
        send(good.clone()),
        RequestDecision::Acknowledge(good.clone())
    );
    for bad in [
        acknowledgement(node(3), node(1)),
        acknowledgement(node(2), node(3)),
        Acknowledgement {
            cluster: ClusterId::from_bytes([1; 16]),
            ..good
        },
    ] {
        assert!(matches!(
            expect_rejected(send(bad)),
            MemberRequestError::Misdirected { .. }
        ));
    }
    let report = fixture
        .handler()
        .handle_member_request(worker(2), MemberRequest::ReportDigest(digest()));
    assert_eq!(report, RequestDecision::ReportDigest(node(2), digest()));
    let sync = fixture
        .handler()
        .handle_member_request(worker(2), MemberRequest::Sync(vec![1]));
    assert_eq!(sync, RequestDecision::Sync(node(2), vec![1]));
}

fn assert_round_trip<M: ControlMessage + PartialEq + std::fmt::Debug>(message: &M) {
    let bytes = encode(message).expect("short enough");
    let limit = message::max_len::<M>([bytes[0], bytes[1]]).expect("a known kind");
    assert!(bytes.len() <= limit);
    assert_eq!(decode::<M>(&bytes).as_ref(), Ok(message));
    for len in 0..bytes.len().min(2000) {
        assert!(decode::<M>(&bytes[..len]).is_err(), "{len} bytes");
    }
    let mut longer = bytes.to_vec();
    longer.push(0);
    assert!(decode::<M>(&longer).is_err());
}

#[test]
fn all_control_messages_round_trip() {
    let mut fixture = ControlFixture::new();
    assert_round_trip(&JoinRequest::Join(Box::new(fixture.join_params(2))));
    let identity = "S3CR3T".to_owned().into();
    let identified = JoinRequest::JoinWithIdentity(Box::new(fixture.join_params(2)), identity);
    assert_round_trip(&identified);
    assert!(!format!("{identified:?}").contains("S3CR3T"));
    let join = fixture.join_params(2);
    assert_round_trip(&JoinResponse::Joined(Box::new(complete_join(
        &mut fixture,
        2,
        &join,
    ))));
    assert_round_trip(&JoinResponse::Rejected(Box::new(JoinAdmissionError::Busy)));
    assert_round_trip(&RenewRequest::Renew {
        request: request(2),
    });
    let grant = fixture
        .handler()
        .check_renewal(worker(2), &request(2))
        .expect("renews");
    let renewed = fixture
        .handler()
        .renewal_response(&grant, fixture.issue_certificate(2, Role::Worker));
    assert_round_trip(&RenewResponse::Renewed(Box::new(renewed.clone())));
    assert_round_trip(&RenewResponse::Rejected(
        CertificateRenewalError::NotManager,
    ));

    let have = Some(fixture.log().version());
    let command = Box::new(Command::StageEpoch {
        expected: epoch(1).name,
        next: epoch(2),
        reason: RotationReason::Operator,
    });
    for request in [
        MemberRequest::PullView { have },
        MemberRequest::PullSecrets {
            epochs: vec![epoch(1).name; 3],
        },
        MemberRequest::Renew {
            request: request(2),
        },
        MemberRequest::Acknowledge(acknowledgement(node(2), node(1))),
        MemberRequest::ReportDigest(digest()),
        MemberRequest::Sync(vec![7; 300]),
        MemberRequest::Propose {
            command,
            forwarded: true,
        },
        MemberRequest::WatchView {
            have: fixture.log().version(),
        },
        MemberRequest::Overview(vec![7; 300]),
        MemberRequest::PullSharedSecrets,
        MemberRequest::PullUnsealKey(unseal_request()),
        MemberRequest::ReleaseAddress(AddressReleaseRequest {
            network: Vni::new(Vni::MAX).expect("a VNI"),
            family: Family::V6,
            address: Some([0xff; 16].into()),
        }),
    ] {
        assert_round_trip(&request);
    }
    let respond = |request| match fixture.handler().handle_member_request(worker(2), request) {
        RequestDecision::Respond(respond) => respond,
        other => panic!("{other:?}"),
    };
    let holder = overlay_cluster::testing::signing_key(1);
    let unseal_key = unseal_request().derive_key(fixture.log().id(), node(2), &holder);
    for response in [
        MemberResponse::UnsealKey(Some(Box::new(unseal_key.expect("a key")))),
        respond(MemberRequest::PullView { have: None }),
        respond(MemberRequest::PullSecrets {
            epochs: vec![fixture.current_epoch()],
        }),
        MemberResponse::Renewed(Box::new(renewed)),
        MemberResponse::Overview(vec![7; 300]),
        MemberResponse::SharedSecrets(Box::default()),
        MemberResponse::Accepted,
        MemberResponse::Sync(vec![7; 300]),
        MemberResponse::Outcome(Box::new(CommandOutcome::Done)),
        MemberResponse::Rejected(Box::new(MemberRequestError::NotManager)),
        MemberResponse::Rejected(Box::new(MemberRequestError::NoAddress)),
    ] {
        assert_round_trip(&response);
    }
}

#[test]
fn message_limits_and_validation_are_enforced() {
    let long = MemberRequest::Renew {
        request: vec![0; 2000],
    };
    assert!(matches!(
        encode(&long),
        Err(MessageError::TooLong { limit: 1024, .. })
    ));
    let many = MemberRequest::PullSecrets {
        epochs: vec![epoch(1).name; 4],
    };
    let none = MemberRequest::PullSecrets { epochs: Vec::new() };
    assert!(matches!(
        decode::<MemberRequest>(&encode(&none).expect("within the size limit")),
        Err(MessageError::Invalid { .. })
    ));
    assert!(encode(&many).map_or(true, |bytes| decode::<MemberRequest>(&bytes).is_err()));
    let kinds = MemberRequest::MAX_LEN_BY_KIND.len() as u8;
    assert!(matches!(
        message::max_len::<MemberRequest>([1, kinds]),
        Err(MessageError::UnknownKind { .. })
    ));
    assert!(matches!(
        message::max_len::<MemberRequest>([2, 0]),
        Err(MessageError::Version {
            found: 2,
            known: 1,
            ..
        })
    ));
}

#[test]
fn key_rotation_acknowledgement_inside_a_member_request_is_validated() {
    let bad = Acknowledgement {
        transmit: Some((
            overlay_ebpf::abi::Slot::new(1),
            overlay_ebpf::abi::Epoch::new(1),
        )),
        ..acknowledgement(node(2), node(1))
    };
    let bytes = encode(&MemberRequest::Acknowledge(bad)).expect("within the size limit");
    assert!(matches!(
        decode::<MemberRequest>(&bytes),
        Err(MessageError::Decode(_))
    ));
}

#[test]
fn debug_redacts_secrets() {
    let fixture = ControlFixture::new();
    let printed = format!("{:?}", JoinRequest::Join(Box::new(fixture.join_params(2))));
    assert!(printed.contains("TokenSecret(…)"), "{printed}");
    let request = MemberRequest::PullSecrets {
        epochs: vec![fixture.current_epoch()],
    };
    let decision = fixture.handler().handle_member_request(manager(1), request);
    assert!(format!("{decision:?}").contains("SecretsResponse(…)"));
}

proptest! {
    #[test]
    fn control_message_decoders_never_panic_on_random_input(mut bytes in proptest::collection::vec(any::<u8>(), 0..400), kind in 0u8..8) {
        for known in [false, true] {
            if known && bytes.len() > 1 {
                bytes[..2].copy_from_slice(&[1, kind]);
            }
            let _ = decode::<JoinRequest>(&bytes);
            let _ = decode::<JoinResponse>(&bytes);
            let _ = decode::<RenewRequest>(&bytes);
            let _ = decode::<RenewResponse>(&bytes);
            let _ = decode::<MemberRequest>(&bytes);
            let _ = decode::<MemberResponse>(&bytes);
        }
    }
}
