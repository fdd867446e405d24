//! Counts the packets that the overlay's rules drop, and records the connections that local senders lose.
//!
//! A rule that drops a received or forwarded packet puts its reason into the packet's mark, and ends in
//! the chain `dropped`. Packets that pass pay nothing for that.

use std::{net::IpAddr, time::Duration};

use overlay_dataplane::firewall::rule_drop::{LostConnection, RuleDrop};
use overlay_nftables::{
    self as wire, DataType, Expression, Header, MetaKey, Query, Register, RuleBuilder, Set,
    TableContents, TableId, Verdict,
};
use overlay_primitives::address::family::Family;

use super::{
    FirewallError, PacketCounter,
    conditions::{Conditions as _, any_gateway, rule},
    flows, gateway,
    nftables::{Nftables, NftablesSocket},
    subnets,
};

const DROPPED: &str = "dropped";
const RECORD: &str = "record_sender";
/// The key is `meta mark . ip saddr . ip daddr . th sport . th dport`.
const SETS: [(Family, &str); 2] = [(Family::V4, "lost4"), (Family::V6, "lost6")];
const RECORD_LIFETIME: Duration = Duration::from_secs(60);

pub(super) trait Drops {
    /// Counts and drops the packet.
    fn drop_as(self, reason: RuleDrop) -> Self;
    /// Also records the sender. The rule must be in the gateway table, and in the prerouting or the
    /// forward hook.
    fn drop_and_record(self, reason: RuleDrop) -> Self;
}

impl Drops for RuleBuilder {
    fn drop_as(self, reason: RuleDrop) -> Self {
        self.then(Expression::NamedCounter(reason.name().into()))
            .discard()
    }

    fn drop_and_record(self, reason: RuleDrop) -> Self {
        let counted = self.then(Expression::NamedCounter(reason.name().into()));
        counted
            .set_mark(reason as u32)
            .verdict(Verdict::Goto(DROPPED.into()))
    }
}

/// Adds the objects that [`Drops`] needs in the gateway table. It gets all counters at once, because
/// adding one would reset the others.
pub(super) fn add_to_gateway_table(contents: &mut TableContents) {
    let elsewhere = [RuleDrop::Diverted, RuleDrop::LoopbackCleartext];
    let reasons = RuleDrop::ALL.iter().filter(|it| !elsewhere.contains(it));
    contents
        .counters
        .extend(reasons.map(|it| it.name().to_owned()));

    // The reverse-path check keeps a sender on another bridge from using the address of a local one.
    let from_bridge = rule()
        .meta(MetaKey::IIFKIND)
        .equals(RuleBuilder::name("bridge"));
    let local = [
        rule().input(&any_gateway()),
        from_bridge.without_reverse_path().negated(),
    ];
    let recorded = local.map(|it| it.verdict(Verdict::Jump(RECORD.into())));
    // The drop has its own rule, because a full set ends the rule that updates it.
    contents.add_chain(
        DROPPED,
        None,
        recorded.into_iter().chain([rule().discard()]),
    );
    contents.add_chain(RECORD, None, SETS.map(|(family, set)| record(family, set)));
    for (family, name) in SETS {
        let address = address_type(family);
        contents.add_set(Set {
            name: name.to_owned(),
            flags: Set::DYNAMIC,
            key: DataType::concatenate(&[
                DataType::MARK,
                address,
                address,
                DataType::PORT,
                DataType::PORT,
            ]),
            value: None,
            elements: [].into(),
        });
    }
}

const fn address_type(family: Family) -> DataType {
    match family {
        Family::V4 => DataType::IPV4_ADDRESS,
        Family::V6 => DataType::IPV6_ADDRESS,
    }
}

/// For ICMP, the ports are the type and the checksum, so each echo request counts as a connection.
fn record(family: Family, set: &str) -> RuleBuilder {
    let len = address_type(family).len;
    let source = match family {
        Family::V4 => 12,
        Family::V6 => 8,
    };
    let fields = [
        (Header::NETWORK, source, len),
        (Header::NETWORK, source + len, len),
        (Header::TRANSPORT, 0, 2),
        (Header::TRANSPORT, 2, 2),
    ];
    let (mut loaded, mut word) = (rule().family(family).meta(MetaKey::MARK), 1);
    for (header, offset, len) in fields {
        let to = Register::word(word);
        loaded = loaded.then(Expression::Payload {
            header,
            offset,
            len,
            to,
        });
        word += len.div_ceil(4);
    }
    loaded.then(Expression::UpdateSet {
        from: Register::FIRST,
        set: set.to_owned(),
        timeout_millis: RECORD_LIFETIME.as_millis() as u64,
    })
}

fn parse_key(key: &[u8], expires_in: Duration) -> Option<LostConnection> {
    let (mark, rest) = key.split_first_chunk()?;
    let (addresses, _ports) = rest.split_last_chunk::<8>()?;
    let (source, destination) = addresses.split_at(addresses.len() / 2);
    let address = |octets: &[u8]| match <[u8; 4]>::try_from(octets) {
        Ok(octets) => Some(IpAddr::from(octets)),
        Err(_) => <[u8; 16]>::try_from(octets).ok().map(IpAddr::from),
    };
    let mut reasons = RuleDrop::ALL.iter().copied();
    Some(LostConnection {
        rule: reasons.find(|it| *it as u32 == u32::from_ne_bytes(*mark))?,
        source: address(source)?,
        destination: address(destination)?,
        expires_in,
    })
}

/// Returns the counter of each reason for which a rule has dropped a packet.
pub async fn counters() -> Result<Vec<(RuleDrop, PacketCounter)>, FirewallError> {
    let read = |socket: &NftablesSocket| {
        let mut objects = Vec::new();
        for table in [gateway::NAME, subnets::NAME, flows::NAME] {
            objects.extend(socket.list(&Query::objects(&TableId::new(wire::Family::INET, table)))?);
        }
        Ok(objects)
    };
    let objects = Nftables::default().run(read).await?;
    let counters = RuleDrop::ALL.iter().filter_map(|reason| {
        let (packets, bytes) = objects
            .iter()
            .find(|it| it.name == reason.name())?
            .counter?;
        (packets > 0).then_some((*reason, PacketCounter { packets, bytes }))
    });
    Ok(counters.collect())
}

/// Returns the kernel's record of the last minute. It is empty on a host without gateways.
pub async fn lost_connections() -> Result<Vec<LostConnection>, FirewallError> {
    let read = |socket: &NftablesSocket| {
        let (table, mut keys) = (TableId::new(wire::Family::INET, gateway::NAME), Vec::new());
        for (_, set) in SETS {
            match socket.list_despite_changes(&Query::expiring_keys(&table, set)) {
                Err(error) if error.is_not_found() => {}
                messages => keys.extend(messages?.into_iter().flat_map(|it| it.0)),
            }
        }
        Ok(keys)
    };
    let keys = Nftables::default().run(read).await?.into_iter();
    Ok(keys
        .filter_map(|(key, expires_in)| parse_key(&key, expires_in))
        .collect())
}
