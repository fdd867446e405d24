//! Checks the coverage of the BPF programs' test tables. Every drop reason must be produced by a
//! test case or be listed here with an explanation.

use std::collections::BTreeSet;

use overlay_ebpf::abi::{DropReason, program};

/// Source code of the tests whose packets have an XFRM security path, which `BPF_PROG_TEST_RUN`
/// cannot create.
const NEVER_ACCEPTED_SOURCE: &str = include_str!("../encrypted_never_accepted.rs");

/// Source code of the tests that populate the service maps and track connections.
const SERVICES_SOURCE: &str = concat!(
    include_str!("../plain_services.rs"),
    include_str!("../plain_service_ports/quota.rs"),
    include_str!("../plain_service_ports/udp.rs"),
    include_str!("../plain_mesh.rs"),
);

/// Drop reasons that no test case in the tables can produce. Each entry has an explanation and, if
/// another test covers the reason, that test's source code.
const TESTED_ELSEWHERE: [(DropReason, &str, Option<&str>); 14] = [
    (
        DropReason::GsoCopied,
        "needs an earlier packet",
        Some(include_str!("audit.rs")),
    ),
    (
        DropReason::NotRelayed,
        "needs a relay and two members",
        Some(include_str!("../../benchmarks/tests/kernel_relay.rs")),
    ),
    (
        DropReason::PolicyTableFull,
        "needs many connections",
        Some(include_str!("policy/connections.rs")),
    ),
    (
        DropReason::ServiceNoPort,
        "needs a service",
        Some(SERVICES_SOURCE),
    ),
    (
        DropReason::ServiceNoBackend,
        "needs a service",
        Some(SERVICES_SOURCE),
    ),
    (
        DropReason::ServiceNoConnection,
        "needs a service",
        Some(SERVICES_SOURCE),
    ),
    (
        DropReason::ServiceTableFull,
        "needs a service",
        Some(SERVICES_SOURCE),
    ),
    (
        DropReason::ServiceQuota,
        "needs a service",
        Some(SERVICES_SOURCE),
    ),
    (
        DropReason::ServicePortsExhausted,
        "needs a service",
        Some(SERVICES_SOURCE),
    ),
    (
        DropReason::ExternalTableFull,
        "needs a service",
        Some(SERVICES_SOURCE),
    ),
    (
        DropReason::PlainInEsp,
        "needs a security path",
        Some(NEVER_ACCEPTED_SOURCE),
    ),
    (
        DropReason::UnknownSa,
        "needs a security path",
        Some(NEVER_ACCEPTED_SOURCE),
    ),
    (
        DropReason::SpoofedSpi,
        "needs a security path",
        Some(NEVER_ACCEPTED_SOURCE),
    ),
    (
        DropReason::GsoOverIpv6,
        "BPF_PROG_TEST_RUN sets no GSO type, and `ovl-hop` segments such packets first",
        None,
    ),
];

#[test]
fn every_drop_reason_has_a_bpf_test_case_or_is_listed_as_tested_elsewhere() {
    let rows: BTreeSet<DropReason> = super::all_rows()
        .iter()
        .filter_map(|row| row.drop.map(|(reason, _)| reason))
        .collect();
    for reason in DropReason::ALL {
        let name = reason.name();
        let elsewhere = TESTED_ELSEWHERE.iter().find(|(known, ..)| known == reason);
        match (rows.contains(reason), elsewhere) {
            (false, None) => panic!("{name} has neither a row nor an entry in TESTED_ELSEWHERE"),
            (true, Some((_, explanation, _))) => {
                panic!("{name} has a row: \"{explanation}\" is wrong")
            }
            (false, Some((_, _, Some(test)))) => {
                let is_named = |end| test.contains(&format!("Reason::{name}{end}"));
                assert!(
                    [',', ')', '.'].into_iter().any(is_named),
                    "the listed test does not mention {name}"
                );
            }
            _ => {}
        }
    }
}

#[test]
fn every_bpf_program_has_test_cases_for_each_of_its_verdicts() {
    use overlay_tests::testrun::row::Verdict::{Drop, Pass, Redirect};
    let rows: BTreeSet<_> = super::all_rows()
        .iter()
        .map(|row| (row.program, format!("{:?}", row.verdict)))
        .collect();
    for (name, verdicts) in [
        (program::ENDPOINT_TX, &[Drop, Redirect][..]),
        (program::REENTRY, &[Pass, Drop, Redirect]),
        (program::UNDERLAY_RX_XDP, &[Pass, Drop, Redirect]),
        (program::UNDERLAY_RX, &[Pass, Drop, Redirect]),
        (program::DECRYPTED_RX, &[Drop]),
        (program::UNDERLAY_AUDIT, &[Pass, Drop]),
        (program::UNDERLAY_AUDIT_L3, &[Pass, Drop]),
        (program::LOOPBACK_RX, &[Pass, Drop]),
        (program::SINK, &[Drop]),
    ] {
        for verdict in verdicts {
            assert!(
                rows.contains(&(name, format!("{verdict:?}"))),
                "{name}: {verdict:?}"
            );
        }
    }
}

#[test]
fn bpf_test_cases_are_unique() {
    let mut names = BTreeSet::new();
    for row in super::all_rows() {
        assert!(
            names.insert((
                row.program,
                row.name.clone(),
                row.ifindex,
                row.packet.clone()
            )),
            "{}: {}",
            row.program,
            row.name
        );
    }
}
