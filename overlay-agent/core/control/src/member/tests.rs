//! Tests of the evidence that a member sends to a manager.

use overlay_cluster::{
    names::SoftwareVersion,
    replicated::{
        command::Command,
        fixtures::{CLUSTER, apply, contact, initial_state, join, node},
        history::{BranchId, Evidence, Signed, ViewSigner},
        view::ViewUpdate,
    },
    testing::signing_key,
};
use rand::{SeedableRng as _, rngs::StdRng};

use super::MemberRequest;
use crate::message;

#[test]
fn evidence_with_any_flipped_bit_proves_nothing() {
    let mut state = initial_state();
    join(&mut state, 2);
    join(&mut state, 3);
    for n in 1..=3 {
        let (node, mut contact) = (node(n), contact(n));
        contact.software = SoftwareVersion::new("0.6.0").unwrap();
        apply(&mut state, 0, Command::SetContact { node, contact });
    }
    let branch = BranchId::random(&mut StdRng::seed_from_u64(0));
    let command = state.cluster().unwrap().start_branch_command(branch);
    apply(&mut state, 0, command);
    let log = state.cluster().unwrap();
    let mut update = log.view_update(&node(2), None).unwrap();
    ViewSigner::new(signing_key(1)).sign(log, &node(2), None, &mut update);
    let ViewUpdate::Full(view) = update else {
        panic!("the first view is not complete");
    };
    let proves = |bytes: &[u8]| match message::decode(bytes) {
        Ok(MemberRequest::Prove(Evidence::Position(it))) => it.verify(log).is_some(),
        Ok(MemberRequest::Prove(Evidence::Evictions(all))) => {
            all.iter().any(|it| it.verify(log).is_some())
        }
        _ => false,
    };
    let encode = |evidence| message::encode(&MemberRequest::Prove(evidence)).unwrap();
    let notices =
        |count| Evidence::Evictions(vec![Signed::new(CLUSTER, node(3), &signing_key(1)); count]);
    assert!(proves(&encode(notices(Evidence::MAX_EVICTIONS))));
    let position = Evidence::Position(view.signed_position().unwrap());
    for bytes in [position, notices(1)].map(encode) {
        assert!(proves(&bytes));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(!proves(&flipped), "bit {bit}");
        }
    }
}
