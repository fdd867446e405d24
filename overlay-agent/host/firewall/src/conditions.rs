//! Conditions and statements that several of the overlay's tables use. Each comment gives `nft`'s
//! syntax.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_dataplane::endpoint_name::GATEWAY_PREFIX;
use overlay_nftables::{
    self as wire, BaseChain, CtKey, DataType, Expression, Hook, MetaKey, Register, RuleBuilder,
    Side, Verdict,
};
use overlay_primitives::address::family::Family;

/// `IPS_SEEN_REPLY`, `IPS_CONFIRMED` and `IPS_DST_NAT`.
pub(super) const REPLIED: u32 = 1 << 1;
pub(super) const CONFIRMED: u32 = 1 << 3;
pub(super) const DNAT: u32 = 1 << 5;
/// `RTN_UNICAST` and `RTN_LOCAL`.
pub(super) const UNICAST: u32 = 1;
pub(super) const LOCAL: u32 = 2;
/// The route types that the host delivers to itself: local, broadcast, anycast and multicast.
pub(super) const HOST_ADDRESS_TYPES: [u32; 4] = [LOCAL, 3, 4, 5];

pub(super) fn rule() -> RuleBuilder {
    RuleBuilder::default()
}

pub(super) fn filter(hook: Hook, priority: i32) -> Option<BaseChain> {
    Some(BaseChain::new("filter", hook, priority))
}

pub(super) fn nat(hook: Hook, priority: i32) -> Option<BaseChain> {
    Some(BaseChain::new("nat", hook, priority))
}

/// Returns an output chain after which the kernel routes a packet again if its mark has changed.
pub(super) fn reroute(priority: i32) -> Option<BaseChain> {
    Some(BaseChain::new("route", Hook::OUTPUT, priority))
}

/// Returns the pattern that matches the name of every gateway device.
pub(super) fn any_gateway() -> String {
    format!("{GATEWAY_PREFIX}*")
}

/// Returns `start`, followed by `ip saddr { … }` or its like, once for each IP family in `subnets`.
pub(super) fn with_subnets(
    start: RuleBuilder,
    side: Side,
    subnets: &BTreeSet<IpNet>,
) -> Vec<RuleBuilder> {
    let rules = [Family::V4, Family::V6].into_iter().filter_map(|family| {
        let subnets = subnets
            .iter()
            .filter(|it| Family::from_address(it.addr()) == family);
        let subnets: Vec<_> = subnets.copied().collect();
        (!subnets.is_empty()).then(|| start.clone().address(family, side).in_subnets(&subnets))
    });
    rules.collect()
}

pub(super) trait Conditions: Sized {
    fn accept(self) -> Self;
    fn discard(self) -> Self;
    /// `ct direction reply`
    fn reply(self) -> Self;
    /// `ct direction original`
    fn original(self) -> Self;
    /// `ct state related`
    fn related(self) -> Self;
    /// `ct status FLAG`
    fn with_status(self, flag: u32) -> Self;
    /// `ct status & FLAG == 0`
    fn without_status(self, flag: u32) -> Self;
    /// `meta mark MARK`
    fn mark(self, mark: u32) -> Self;
    /// `meta mark set MARK`
    fn set_mark(self, mark: u32) -> Self;
    /// `rt ipsec exists` or `rt ipsec missing`
    fn will_be_encrypted(self, expected: bool) -> Self;
    /// Loads `fib saddr type` or `fib daddr type`.
    fn address_type(self, side: Side) -> Self;
    /// `fib saddr type local` or `fib daddr type local`
    fn local(self, side: Side) -> Self;
    /// `fib saddr . iif oif missing`
    fn without_reverse_path(self) -> Self;
    /// `fib daddr . mark oif missing`. It also matches if the route is local.
    fn without_route(self) -> Self;
    /// `socket wildcard 1`
    fn for_wildcard_socket(self) -> Self;
    /// `tcp flags syn / syn,ack`
    fn opens_tcp(self) -> Self;
    /// `iif != lo` or `oif != lo`
    fn not_loopback(self, device: MetaKey) -> Self;
    /// Matches every packet in the rule that the agent installs, and no packet in a copy that `nft`
    /// has listed and loaded again. Such a copy can outlive the agent and the package, so every rule
    /// that drops or redirects packets without naming one of the overlay's devices needs this
    /// condition. It should be the last one, because it costs a set lookup.
    ///
    /// `meta nfproto . meta nfproto != { ipv4 . ipv4, ipv6 . ipv6 }` is never true as written. The
    /// agent's set elements have a bit set in their padding, so no packet equals them. The syntax
    /// of `nft` cannot express that bit.
    fn unless_restored(self) -> Self;
}

/// The bit of `ct state related`.
const RELATED: u32 = 1 << 2;
/// `NFTA_FIB_F_*` and `NFT_FIB_RESULT_*`.
const FIB_SOURCE: u32 = 1;
const FIB_DESTINATION: u32 = 1 << 1;
const FIB_MARK: u32 = 1 << 2;
const FIB_INPUT_DEVICE: u32 = 1 << 3;
const FIB_PRESENT: u32 = 1 << 5;
const FIB_RESULT_DEVICE: u32 = 1;
const FIB_RESULT_TYPE: u32 = 3;
/// The loopback device has this index in every network namespace. No rule may match another device
/// by index: `nft` lists the index as a name, and rejects the whole ruleset if that device is missing.
const LOOPBACK_INDEX: u32 = 1;
/// `NFT_RT_XFRM`.
const ROUTE_HAS_XFRM: u32 = 4;

/// Matches if the route lookup by the fields in `flags` finds no output device.
fn without_output_device(start: RuleBuilder, flags: u32) -> RuleBuilder {
    let load = Expression::Fib {
        flags: flags | FIB_PRESENT,
        result: FIB_RESULT_DEVICE,
        to: Register::FIRST,
    };
    start.then(load).equals([0; 4])
}

impl Conditions for RuleBuilder {
    fn accept(self) -> Self {
        self.verdict(Verdict::Accept)
    }

    fn discard(self) -> Self {
        self.verdict(Verdict::Drop)
    }

    fn related(self) -> Self {
        let state = self.ct(CtKey::STATE).and(RELATED.to_ne_bytes());
        state.differs_from([0; 4])
    }

    fn reply(self) -> Self {
        self.ct(CtKey::DIRECTION).equals([1])
    }

    fn original(self) -> Self {
        self.ct(CtKey::DIRECTION).equals([0])
    }

    fn with_status(self, flag: u32) -> Self {
        self.without_status(flag).negated()
    }

    fn without_status(self, flag: u32) -> Self {
        self.ct(CtKey::STATUS)
            .and(flag.to_ne_bytes())
            .equals([0; 4])
    }

    fn mark(self, mark: u32) -> Self {
        self.meta(MetaKey::MARK).equals(mark.to_ne_bytes())
    }

    fn set_mark(self, mark: u32) -> Self {
        self.constant(mark.to_ne_bytes()).set_meta(MetaKey::MARK)
    }

    fn will_be_encrypted(self, expected: bool) -> Self {
        let load = Expression::Route {
            key: ROUTE_HAS_XFRM,
            to: Register::FIRST,
        };
        self.then(load).equals([u8::from(expected)])
    }

    fn address_type(self, side: Side) -> Self {
        let flags = match side {
            Side::Source => FIB_SOURCE,
            Side::Destination => FIB_DESTINATION,
        };
        self.then(Expression::Fib {
            flags,
            result: FIB_RESULT_TYPE,
            to: Register::FIRST,
        })
    }

    fn local(self, side: Side) -> Self {
        self.address_type(side).equals(LOCAL.to_ne_bytes())
    }

    fn without_reverse_path(self) -> Self {
        without_output_device(self, FIB_SOURCE | FIB_INPUT_DEVICE)
    }

    fn without_route(self) -> Self {
        without_output_device(self, FIB_DESTINATION | FIB_MARK)
    }

    fn for_wildcard_socket(self) -> Self {
        let to = Register::FIRST;
        self.then(Expression::WildcardSocket { to }).equals([1])
    }

    fn opens_tcp(self) -> Self {
        const FLAGS_OFFSET: u32 = 13;
        const SYN: u8 = 0x02;
        const ACK: u8 = 0x10;
        let tcp = self.protocol(wire::TCP);
        let flags = tcp.payload(wire::Header::TRANSPORT, FLAGS_OFFSET, 1);
        flags.and([SYN | ACK]).equals([SYN])
    }

    fn not_loopback(self, device: MetaKey) -> Self {
        self.meta(device).differs_from(LOOPBACK_INDEX.to_ne_bytes())
    }

    fn unless_restored(self) -> Self {
        let second = Expression::Meta {
            key: MetaKey::NFPROTO,
            to: Register::SECOND_WORD,
        };
        let families = [wire::Family::IPV4, wire::Family::IPV6];
        let elements = families.map(|it| [it.0, 0, 0, 0, it.0, 0, 0, 1]);
        let pair = self.meta(MetaKey::NFPROTO).then(second);
        pair.one_of(DataType::FAMILY_PAIR, elements).negated()
    }
}
