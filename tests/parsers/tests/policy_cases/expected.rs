//! Parses `expected.txt`, whose lines have the form `SOURCE => DESTINATION : PORTS`.

use std::{net::Ipv4Addr, ops::RangeInclusive};

use overlay_policy::PolicyProtocol;

pub const PROTOCOLS: [PolicyProtocol; 3] = [
    PolicyProtocol::Tcp,
    PolicyProtocol::Udp,
    PolicyProtocol::Sctp,
];

pub type Ports = Vec<(PolicyProtocol, RangeInclusive<u16>)>;

pub enum Party {
    /// All pods of a workload, in the form `NAMESPACE/NAME[KIND]`.
    Workload(String),
    /// IPv4 addresses outside the cluster. The ranges of different lines may overlap.
    External(RangeInclusive<u32>),
}

pub struct Line {
    pub source: Party,
    pub destination: Party,
    pub ports: Ports,
}

pub struct Expected(pub Vec<Line>);

impl Expected {
    pub fn parse(text: &str) -> Self {
        // `{ingress-controller}` stands for Ingress and Route objects, not for a pod.
        let lines = text
            .lines()
            .map(str::trim)
            .filter(|it| !it.is_empty() && !it.starts_with('{'));
        let parse =
            |line: &str| parse_line(line).unwrap_or_else(|| panic!("cannot parse `{line}`"));
        Self(lines.map(parse).collect())
    }
}

fn parse_line(line: &str) -> Option<Line> {
    let (source, rest) = line.split_once(" => ")?;
    let (destination, ports) = rest.split_once(" : ")?;
    Some(Line {
        source: parse_party(source)?,
        destination: parse_party(destination)?,
        ports: parse_ports(ports)?,
    })
}

fn parse_party(text: &str) -> Option<Party> {
    let Some(range) = text.strip_suffix("[External]") else {
        return Some(Party::Workload(text.to_owned()));
    };
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let parse = |address: &str| address.parse::<Ipv4Addr>().ok().map(u32::from);
    Some(Party::External(parse(first)?..=parse(last)?))
}

/// Parses `All Connections`, or a list such as `TCP 80,8000-8080,UDP 53`.
fn parse_ports(text: &str) -> Option<Ports> {
    if text == "All Connections" {
        return Some(PROTOCOLS.map(|it| (it, 1..=u16::MAX)).into());
    }
    let (mut ports, mut protocol) = (Ports::new(), None);
    for mut item in text.split(',') {
        if let Some((name, rest)) = item.split_once(' ') {
            protocol = parse_protocol(name);
            item = rest;
        }
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        ports.push((protocol?, first.parse().ok()?..=last.parse().ok()?));
    }
    Some(ports)
}

pub fn parse_protocol(name: &str) -> Option<PolicyProtocol> {
    PROTOCOLS
        .into_iter()
        .find(|it| it.to_string().eq_ignore_ascii_case(name))
}
