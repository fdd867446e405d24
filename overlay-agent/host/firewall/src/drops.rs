//! Counts the packets that the overlay's rules, routes and sysctls drop, and samples the losses of local
//! senders.
//!
//! A rule that matches a lost packet puts its reason into the packet's mark, and ends in a chain that
//! records the sender. Packets that pass pay nothing for the record.

use std::{collections::BTreeSet, time::Duration};

use overlay_dataplane::firewall::rule_drop::{LostPacket, RuleDrop};
use overlay_nftables::{
    self as wire, DataType, Expression, Header, MetaKey, NamedObject, Query, Register, RuleBuilder,
    Set, Side, TCP, TableContents, TableId, Verdict, address_from_octets,
};
use overlay_primitives::address::family::Family;

use super::{
    FirewallError, PacketCounter,
    conditions::{Conditions as _, any_gateway, rule},
    gateway,
    nftables::{Nftables, NftablesSocket},
    subnets,
};

/// The priority of the prerouting chains that predict the kernel's routing decision. They follow every
/// chain that translates or marks a packet.
pub(super) const BEFORE_ROUTING: i32 = 20_000;

const DROPPED: &str = "dropped";
const UNROUTED: &str = "unrouted";
const FIND_SENDER: &str = "find_sender";
const RECORD_SENDER: &str = "record_sender";
/// For each family, the set of the senders that have a recent sample, and the set of the samples. A
/// sample's key is `meta mark . ip saddr . ip daddr . meta l4proto . th sport`.
const SETS: [(Family, &str, &str); 2] = [
    (Family::V4, "sampled4", "lost4"),
    (Family::V6, "sampled6", "lost6"),
];
/// Minimum time between two samples of one sender, so that a scan cannot fill the set.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const SAMPLE_LIFETIME: Duration = Duration::from_secs(60);

pub(super) trait Drops: Sized {
    /// Counts a packet that the kernel or a later rule drops.
    fn count_as(self, reason: RuleDrop) -> Self;
    /// Counts and drops the packet.
    fn drop_as(self, reason: RuleDrop) -> Self;
    /// Also records the sender. The rule must be in the prerouting or the forward hook.
    fn drop_and_record(self, reason: RuleDrop) -> Self;
    /// Counts and records a packet that the kernel is about to discard, and leaves the packet to the
    /// kernel. A wrong prediction therefore breaks no traffic. The mark of other software stays intact,
    /// so a marked packet is only counted.
    fn record_unrouted(self, reason: RuleDrop) -> [Self; 2];
}

impl Drops for RuleBuilder {
    fn count_as(self, reason: RuleDrop) -> Self {
        count(self, reason)
    }

    fn drop_as(self, reason: RuleDrop) -> Self {
        count(self, reason).discard()
    }

    fn drop_and_record(self, reason: RuleDrop) -> Self {
        count_and_mark(self, reason).verdict(Verdict::Goto(DROPPED.into()))
    }

    fn record_unrouted(self, reason: RuleDrop) -> [Self; 2] {
        let unmarked = count_and_mark(self.clone().mark(0), reason);
        [
            unmarked.verdict(Verdict::Goto(UNROUTED.into())),
            count(self, reason).accept(),
        ]
    }
}

fn count(start: RuleBuilder, reason: RuleDrop) -> RuleBuilder {
    start.then(Expression::NamedCounter(reason.name().into()))
}

/// The mark's last byte is the reason. The other bytes are random, so that each sample of one flow gets
/// its own element.
fn count_and_mark(start: RuleBuilder, reason: RuleDrop) -> RuleBuilder {
    let random = count(start, reason).meta(MetaKey::RANDOM);
    let mark = random.bitwise([0xff, 0xff, 0xff, 0], [0, 0, 0, reason as u8]);
    mark.set_meta(MetaKey::MARK)
}

/// Adds the objects that [`Drops`] needs in the gateway table. It always has all counters, because
/// removing one would reset the others.
pub(super) fn add_to_gateway_table(contents: &mut TableContents, uplinks: &BTreeSet<String>) {
    let elsewhere = [
        RuleDrop::Diverted,
        RuleDrop::LoopbackCleartext,
        RuleDrop::Unreachable,
        RuleDrop::ShapedCopy,
    ];
    let reasons = RuleDrop::ALL.iter().filter(|it| !elsewhere.contains(it));
    contents
        .counters
        .extend(reasons.map(|it| it.name().to_owned()));
    contents.add_chain(DROPPED, None, [find_sender(), rule().discard()]);
    add_recorder(contents, uplinks);
}

fn find_sender() -> RuleBuilder {
    rule().verdict(Verdict::Jump(FIND_SENDER.into()))
}

/// Adds the chains and sets that [`Drops::record_unrouted`] needs. Packets from `uplinks` are not
/// recorded, even if an uplink is a bridge.
pub(super) fn add_recorder(contents: &mut TableContents, uplinks: &BTreeSet<String>) {
    contents.add_chain(UNROUTED, None, [find_sender(), rule().set_mark(0)]);

    let bridge = rule()
        .meta(MetaKey::IIFKIND)
        .equals(RuleBuilder::name("bridge"));
    let record = |start: RuleBuilder| start.verdict(Verdict::Goto(RECORD_SENDER.into()));
    let mut rules = vec![record(rule().input(&any_gateway()))];
    rules.extend((uplinks.iter()).map(|device| rule().input(device).verdict(Verdict::Return)));
    // The reverse-path check keeps a sender on another bridge from using the address of a local one.
    rules.push(record(bridge.without_reverse_path().negated()));
    contents.add_chain(FIND_SENDER, None, rules);

    let samples = SETS.map(|(family, sampled, lost)| sample(family, sampled, lost));
    contents.add_chain(RECORD_SENDER, None, samples);
    for (family, sampled, lost) in SETS {
        let address = DataType::address(family);
        let sample = DataType::concatenate(&[
            DataType::MARK,
            address,
            address,
            DataType::PROTOCOL,
            DataType::PORT,
        ]);
        for (name, key) in [(sampled, address), (lost, sample)] {
            contents.add_set(Set {
                name: name.to_owned(),
                flags: Set::DYNAMIC,
                key,
                value: None,
                elements: [].into(),
            });
        }
    }
}

/// Returns the rules that suppress the samples of each sender that matches `start`, for as long as a
/// sample lasts.
pub(super) fn stop_sampling(start: &RuleBuilder) -> [RuleBuilder; 2] {
    SETS.map(|(family, sampled, _)| {
        let source = start.clone().address(family, Side::Source);
        source.then(update(sampled, SAMPLE_LIFETIME))
    })
}

pub(super) fn update(set: &str, timeout: Duration) -> Expression {
    Expression::UpdateSet {
        from: Register::FIRST,
        set: set.to_owned(),
        timeout_millis: timeout.as_millis() as u64,
    }
}

fn sample(family: Family, sampled: &str, lost: &str) -> RuleBuilder {
    let source = |start: RuleBuilder| start.address(family, Side::Source);
    let is_due = source(rule()).in_set(sampled).negated();
    let start = source(is_due).then(update(sampled, SAMPLE_INTERVAL));
    let words = DataType::address(family).len / 4;
    source(start.meta(MetaKey::MARK))
        .at_word(1)
        .address(family, Side::Destination)
        .at_word(1 + words)
        .meta(MetaKey::L4PROTO)
        .at_word(1 + 2 * words)
        .payload(Header::TRANSPORT, 0, 2)
        .at_word(2 + 2 * words)
        .then(update(lost, SAMPLE_LIFETIME))
}

fn parse_sample(key: &[u8], expires_in: Duration) -> Option<LostPacket> {
    let (&[.., reason], rest) = key.split_first_chunk::<4>()?;
    // Each part is padded to 4 bytes.
    let (addresses, &[protocol, _, _, _, high, low, _, _]) = rest.split_last_chunk()?;
    let (source, destination) = addresses.split_at(addresses.len() / 2);
    let mut reasons = RuleDrop::ALL.iter().copied();
    Some(LostPacket {
        rule: reasons.find(|it| *it as u8 == reason)?,
        source: address_from_octets(source)?,
        destination: address_from_octets(destination)?,
        tcp_port: (protocol == TCP).then_some(u16::from_be_bytes([high, low])),
        expires_in,
    })
}

/// Returns the counter of each reason for which a packet has been dropped.
pub(super) fn parse_counters(objects: &[NamedObject]) -> Vec<(RuleDrop, PacketCounter)> {
    let counters = RuleDrop::ALL.iter().filter_map(|reason| {
        let counter = PacketCounter::find(objects, reason.name())?;
        (counter.packets > 0).then_some((*reason, counter))
    });
    counters.collect()
}

/// Returns the kernel's samples of the last minute.
pub async fn lost_packets() -> Result<Vec<LostPacket>, FirewallError> {
    let read = |socket: &NftablesSocket| {
        let mut keys = Vec::new();
        for table in [gateway::NAME, subnets::NAME] {
            let table = TableId::new(wire::Family::INET, table);
            for (_, _, set) in SETS {
                match socket.list_despite_changes(&Query::expiring_keys(&table, set)) {
                    Err(error) if error.is_not_found() => {}
                    messages => keys.extend(messages?.into_iter().flat_map(|it| it.0)),
                }
            }
        }
        Ok(keys)
    };
    let keys = Nftables::default().run(read).await?.into_iter();
    Ok(keys
        .filter_map(|(key, expires_in)| parse_sample(&key, expires_in))
        .collect())
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use overlay_nftables::octets;
    use overlay_primitives::diagnostic::ProblemCode;

    use super::*;

    #[test]
    fn samples_expire_together_with_their_problem() {
        let retention = ProblemCode::SENDER_BLOCKED.kind().retention;
        assert_eq!(SAMPLE_LIFETIME, retention);
    }

    #[test]
    fn sample_is_decoded_only_with_a_known_reason_and_two_addresses() {
        for texts in [["10.0.0.1", "10.0.0.2"], ["fd00::1", "fd00::2"]] {
            let [source, destination] = texts.map(|it| it.parse::<IpAddr>().unwrap());
            let key = |reason| {
                let transport = vec![TCP, 0, 0, 0, 1, 2, 0, 0];
                [
                    vec![9, 9, 9, reason],
                    octets(source),
                    octets(destination),
                    transport,
                ]
                .concat()
            };
            let parse = |key: &[u8]| parse_sample(key, Duration::ZERO);
            for &rule in RuleDrop::ALL {
                let sample = parse(&key(rule as u8)).unwrap();
                assert_eq!(
                    (sample.rule, sample.source, sample.destination),
                    (rule, source, destination)
                );
            }
            assert_eq!(parse(&key(1)).unwrap().tcp_port, Some(0x102));
            assert_eq!(parse(&key(0)), None);
            assert_eq!((0..20).find_map(|length| parse(&key(1)[..length])), None);
        }
    }
}
