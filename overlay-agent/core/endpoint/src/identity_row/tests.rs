use std::net::IpAddr;

use ed25519_dalek::SigningKey;
use overlay_cluster::{
    id::Generation,
    testing::{CLUSTER, id, vni},
};
use overlay_gossip::record::{Record, RecordBody, RecordContent, RecordVersion, SignedRecord};
use overlay_policy::LabelSet;
use proptest::{collection::vec, prelude::*};

use super::*;

fn endpoint() -> EndpointRecord {
    EndpointRecord {
        vni: vni(Vni::MAX),
        mac: MacAddr([2; 6]),
        ips: [IpAddr::from([10, 0, 0, 1])].into(),
        name: "web".into(),
    }
}

fn read(endpoint: &EndpointRecord, rows: &[NodeRow]) -> Assembly {
    assemble(endpoint, |key| {
        rows.iter().find(|it| it.key == key).cloned()
    })
}

/// Returns an identity whose labels have the maximum length of Kubernetes.
fn with_longest_labels(count: usize) -> Identity {
    Identity::from_labels((0..count).map(|n| (format!("{n:0317}"), "v".repeat(63))))
}

/// Returns a single row with a correct digest.
fn row_with(text: &str, parts: usize) -> NodeRow {
    NodeRow {
        key: row_key(endpoint_key(&endpoint()), 0),
        fields: RowFields::from_value(&IdentityPart {
            digest: digest(&endpoint(), text),
            parts,
            text: text.to_owned(),
        }),
    }
}

fn any_identity() -> impl Strategy<Value = Identity> {
    let protocols = vec![
        PolicyProtocol::Tcp,
        PolicyProtocol::Udp,
        PolicyProtocol::Sctp,
    ];
    let port = (
        "[a-z-]{1,15}",
        prop::sample::select(protocols),
        any::<u16>(),
    );
    let port = port.prop_map(|(name, protocol, port)| NamedPort {
        name: name.into(),
        protocol,
        port,
    });
    let text = || prop_oneof!["[a-z./]{0,80}", ".{0,8}"];
    let fields = ("[a-z]{0,9}", vec((text(), text()), 0..60), vec(port, 0..4));
    fields.prop_map(|(namespace, labels, mut ports)| {
        ports.sort();
        Identity {
            namespace: namespace.into(),
            labels: LabelSet::new(labels),
            ports,
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn identity_round_trips_through_rows(identity in any_identity()) {
        let rows = to_rows(&identity, &endpoint()).unwrap();
        prop_assert_eq!(read(&endpoint(), &rows), Assembly::Complete(identity));
    }

    #[test]
    fn mixed_rows_of_two_versions_never_yield_a_third_identity(
        old in any_identity(),
        new in any_identity(),
        choices in vec(0..3_usize, 16),
    ) {
        let versions = [&old, &new].map(|it| to_rows(it, &endpoint()).unwrap());
        let chosen = choices.iter().enumerate();
        let rows = chosen.filter_map(|(part, choice)| versions.get(*choice)?.get(part).cloned());
        let rows: Vec<_> = rows.collect();
        let has_all = |version: &[NodeRow]| version.iter().all(|it| rows.contains(it));
        let expected = match (has_all(&versions[0]), has_all(&versions[1])) {
            (true, _) => Assembly::Complete(old),
            (_, true) => Assembly::Complete(new),
            _ if choices[0] == 2 => Assembly::Missing,
            _ => Assembly::Incomplete,
        };
        prop_assert_eq!(read(&endpoint(), &rows), expected);
    }
}

#[test]
fn rows_of_the_largest_identity_fit_in_gossip_records() {
    let rows = to_rows(&with_longest_labels(139), &endpoint()).unwrap();
    assert_eq!(rows.len(), MAX_PARTS);
    for row in rows {
        let record = Record {
            owner: id(1),
            version: RecordVersion {
                generation: Generation(RecordVersion::LIMIT),
                counter: RecordVersion::LIMIT,
            },
            content: RecordContent::Live(RecordBody::Row(row)),
        };
        SignedRecord::new(record, CLUSTER, &SigningKey::from_bytes(&[1; 32])).unwrap();
    }
}

#[test]
fn oversized_or_invalid_identity_is_refused_instead_of_truncated() {
    let refused = to_rows(&with_longest_labels(140), &endpoint());
    assert_eq!(refused, Err(IdentityRowError::TooLarge(7 + 140 * 382)));
    let with_separator = Identity {
        namespace: "shop role=admin".into(),
        ..with_longest_labels(0)
    };
    let refused = to_rows(&with_separator, &endpoint());
    assert_eq!(refused, Err(IdentityRowError::InvalidText));
}

#[test]
fn rows_do_not_describe_an_endpoint_with_another_name_or_address() {
    let rows = to_rows(&with_longest_labels(1), &endpoint()).unwrap();
    let renamed = EndpointRecord {
        name: "db".into(),
        ..endpoint()
    };
    let readdressed = EndpointRecord {
        ips: [IpAddr::from([10, 0, 0, 2])].into(),
        ..endpoint()
    };
    assert_eq!(read(&renamed, &rows), Assembly::Incomplete);
    assert_eq!(read(&readdressed, &rows), Assembly::Incomplete);
}

#[test]
fn malformed_rows_yield_no_identity() {
    let assembled = |text: &str, parts: usize| read(&endpoint(), &[row_with(text, parts)]);
    assert!(matches!(
        assembled("shop a=b http:tcp:80", 1),
        Assembly::Complete(_)
    ));
    for parts in [0, MAX_PARTS + 1, usize::MAX] {
        assert_eq!(assembled("shop a=b", parts), Assembly::Missing, "{parts}");
    }
    let long_value = format!("shop a={}", "b".repeat(64));
    for text in [
        "shop a",
        "shop a=b=c",
        "shop  a=b",
        "shop a=\u{1b}[2J",
        "shop a=#\n",
        "sh\u{f6}p",
        "shop http:icmp:80",
        "shop http:tcp:65536",
        long_value.as_str(),
    ] {
        assert_eq!(assembled(text, 1), Assembly::Missing, "{text:?}");
    }
}

#[test]
fn identity_with_sixty_long_labels_has_twelve_rows() {
    let identity = Identity::from_labels((0..60).map(|n| (format!("{n:0100}"), "v".repeat(63))));
    assert_eq!(to_rows(&identity, &endpoint()).unwrap().len(), 12);
}
