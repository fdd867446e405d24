//! Fuzz targets for the host's firewall listings and modprobe rules.

use std::collections::BTreeSet;

use overlay_dataplane::{
    firewall::{
        Rule, Table, Verdict, accept,
        egress::{self, EgressPath},
        placement,
    },
    objects::AcceptedTraffic,
};
use overlay_kernel::modprobe;
use overlay_nftables::{
    self as wire, Decode as _,
    listing::{iptables, nftables},
};

pub fn iptables_listing(bytes: &[u8]) -> bool {
    check_decisions(iptables::parse(&String::from_utf8_lossy(bytes)))
}

/// Treats the messages in `bytes` as the rules of the chain `FORWARD`, and as the elements of every
/// set that the rules use.
pub fn nftables_listing(bytes: &[u8]) -> bool {
    let (mut rules, mut elements) = (Vec::new(), BTreeSet::new());
    for wire::Object {
        family, attributes, ..
    } in wire::objects(bytes).flatten()
    {
        let rule = wire::Rule::decode(family, attributes);
        rules.extend(rule.filter(|rule| !rule.expressions.is_empty()));
        let decoded = wire::Elements::decode(family, attributes);
        elements.extend(decoded.into_iter().flat_map(|it| it.0));
    }
    wire::notifications(bytes).for_each(drop);
    let base = wire::BaseChain {
        policy_drops: true,
        ..wire::BaseChain::new("filter", wire::Hook::FORWARD, 0)
    };
    let mut sets = SameElements(elements);
    let chain = nftables::parse(wire::Family::IPV4, Some(&base), &rules, &mut sets);
    check_decisions(Table {
        chains: [("FORWARD".to_owned(), chain)].into(),
        complete: true,
    })
}

struct SameElements(BTreeSet<wire::Element>);

impl nftables::Resolver for SameElements {
    fn set(&mut self, _: &str) -> Option<wire::Set> {
        Some(interval_set(self.0.clone()))
    }

    fn interface_name(&mut self, index: u32) -> Option<String> {
        Some(format!("ovlg{index}"))
    }
}

fn interval_set(elements: BTreeSet<wire::Element>) -> wire::Set {
    wire::Set {
        name: String::new(),
        flags: wire::Set::INTERVAL,
        key: wire::DataType::IPV4_ADDRESS,
        value: None,
        elements,
    }
}

fn nftables_seed() -> Vec<u8> {
    let end = wire::Element {
        is_member: false,
        ..wire::Element::new([10, 8, 0, 0])
    };
    let set = interval_set([wire::Element::new([10, 7, 0, 0]), end].into());
    let traffic = AcceptedTraffic::ReplyFromGateway;
    let mut rule = nftables::accept_rule("FORWARD", traffic, nftables::MarkSyntax::Xtables);
    let source = wire::Expression::Payload {
        header: wire::Header::NETWORK,
        offset: 12,
        len: 4,
        to: wire::Register::FIRST,
    };
    let lookup = wire::Expression::Lookup {
        from: wire::Register::FIRST,
        set: wire::SetReference::Anonymous(Box::new(set)),
        is_inverted: false,
        to: None,
    };
    rule.expressions.splice(..0, [source, lookup]);
    let mut batch = wire::Batch::default();
    let table = wire::TableId::new(wire::Family::IPV4, "filter");
    batch.add_rule(&table, &rule, wire::Position::Last);
    batch.encode()
}

/// Inserts the agent's accept rules at their computed positions, and checks that they then count as
/// correctly placed. Otherwise the agent would move them endlessly. Returns whether the chain
/// `FORWARD` has rules.
fn check_decisions(mut table: Table) -> bool {
    let path = EgressPath {
        gateway: "ovlg7".into(),
        subnet: "10.7.0.0/24".parse().unwrap(),
        uplink: Some("eth0".into()),
    };
    egress::find_drop(&table, "FORWARD", &path, true).unwrap();
    let chain = table.chains.entry("FORWARD".into()).or_default();
    chain.rules.retain(|rule| rule.as_agent_rule().is_none());
    let has_rules = !chain.rules.is_empty();
    for passing in [
        AcceptedTraffic::FromGateway,
        AcceptedTraffic::ReplyFromGateway,
    ] {
        let Some(index) = placement::position(&table, "FORWARD", passing).unwrap() else {
            continue;
        };
        let rule = Rule {
            handle: None,
            comment: Some(accept::comment(passing).into()),
            conditions: accept::conditions(passing),
            verdict: Verdict::Accept,
        };
        let chain = table.chains.get_mut("FORWARD").unwrap();
        chain.rules.insert(index, rule);
        assert_eq!(placement::is_in_place(&table, "FORWARD", passing), Ok(true));
    }
    has_rules
}

/// Returns whether the text forbids `esp4`, as a file or as the kernel command line.
pub fn modprobe_rules(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let rules = [
        modprobe::parse_file("file", &text),
        modprobe::parse_command_line(&text),
    ]
    .concat();
    assert!(rules.iter().all(|rule| !rule.text.contains('\n')));
    let mut rules = rules.iter();
    rules.any(|rule| rule.forbids("esp4", "xfrm-type-2-50"))
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let iptables = ":FORWARD DROP [0:0]\n:DOCKER-USER - [0:0]\n-A FORWARD -j DOCKER-USER\n\
        -A FORWARD -m conntrack --ctstate INVALID -m comment --comment \"a \\\"b\" -j DROP\n\
        -A FORWARD -g last\n-A DOCKER-USER -s 10.7.0.0/25 ! -o eth+ -j RETURN\n-A last -j REJECT\n";
    let modprobe =
        "alias a-* off\nblacklist rxrpc\ninstall esp[46] \\\n/bin/false\nmodule_blacklist=a,b\n";
    vec![
        ("iptables_listing", iptables.into()),
        ("nftables_listing", nftables_seed()),
        ("modprobe_rules", modprobe.into()),
    ]
}
