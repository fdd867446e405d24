//! Builds rules from the same expressions that `nft` generates, so that `nft` can print them.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_primitives::address::family::Family as IpFamily;

use super::{
    expression::{Comparison, CtKey, Expression, Header, MetaKey, Register, SetReference, Verdict},
    object::{Family, Rule},
    set::{DataType, Element, Set, Value},
};

pub const TCP: u8 = 6;
pub const UDP: u8 = 17;

/// `IFNAMSIZ`.
const NAME_LEN: usize = 16;
/// The register that conditions and assignments use.
const REGISTER: Register = Register::FIRST;

/// Selects one of the two addresses or ports of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Source,
    Destination,
}

impl From<IpFamily> for Family {
    fn from(family: IpFamily) -> Self {
        match family {
            IpFamily::V4 => Self::IPV4,
            IpFamily::V6 => Self::IPV6,
        }
    }
}

/// Returns an address in network byte order.
pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

/// Reverses [`octets`]. Returns `None` for a length that no address has.
pub fn address_from_octets(octets: &[u8]) -> Option<IpAddr> {
    match <[u8; 4]>::try_from(octets) {
        Ok(octets) => Some(octets.into()),
        Err(_) => <[u8; 16]>::try_from(octets).ok().map(IpAddr::from),
    }
}

/// A rule under construction. A condition consists of a method that loads a value, such as
/// [`Self::meta`], followed by a test, such as [`Self::equals`].
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct RuleBuilder {
    rule: Rule,
    /// The IP family and the transport protocol that earlier conditions have established.
    family: Option<IpFamily>,
    protocol: Option<u8>,
}

impl RuleBuilder {
    /// Starts a rule for a table that sees only one IP family.
    pub fn for_family(family: IpFamily) -> Self {
        Self {
            family: Some(family),
            ..Self::default()
        }
    }

    pub fn build(self, chain: &str) -> Rule {
        Rule {
            chain: chain.to_owned(),
            ..self.rule
        }
    }

    pub fn comment(mut self, comment: &str) -> Self {
        self.rule.comment = Some(comment.to_owned());
        self
    }

    pub fn then(mut self, expression: Expression) -> Self {
        self.rule.expressions.push(expression);
        self
    }

    pub fn verdict(self, verdict: Verdict) -> Self {
        self.then(Expression::verdict(verdict))
    }

    /// Matches the IP family.
    pub fn family(mut self, family: IpFamily) -> Self {
        if self.family.replace(family) == Some(family) {
            return self;
        }
        self.meta(MetaKey::NFPROTO).equals([Family::from(family).0])
    }

    /// Matches the transport protocol.
    pub fn protocol(mut self, protocol: u8) -> Self {
        if self.protocol.replace(protocol) == Some(protocol) {
            return self;
        }
        self.meta(MetaKey::L4PROTO).equals([protocol])
    }

    /// Matches the name of the input device. A final `*` matches any suffix.
    pub fn input(self, device: &str) -> Self {
        self.meta(MetaKey::IIFNAME).equals(Self::name(device))
    }

    /// Matches the name of the output device. A final `*` matches any suffix.
    pub fn output(self, device: &str) -> Self {
        self.meta(MetaKey::OIFNAME).equals(Self::name(device))
    }

    /// Returns the bytes to compare a name with. A final `*` matches any suffix.
    pub fn name(pattern: &str) -> Vec<u8> {
        if let Some(prefix) = pattern.strip_suffix('*') {
            return prefix.into();
        }
        let mut bytes = Vec::from(pattern);
        bytes.resize(NAME_LEN, 0);
        bytes
    }

    pub fn meta(self, key: MetaKey) -> Self {
        self.then(Expression::Meta { key, to: REGISTER })
    }

    pub fn ct(self, key: CtKey) -> Self {
        self.then(Expression::Ct {
            key,
            direction: None,
            to: REGISTER,
        })
    }

    pub fn payload(self, header: Header, offset: u32, len: u32) -> Self {
        self.then(Expression::Payload {
            header,
            offset,
            len,
            to: REGISTER,
        })
    }

    /// Matches the IP family, and loads an address.
    pub fn address(self, family: IpFamily, side: Side) -> Self {
        let (offset, len) = match (family, side) {
            (IpFamily::V4, Side::Source) => (12, 4),
            (IpFamily::V4, Side::Destination) => (16, 4),
            (IpFamily::V6, Side::Source) => (8, 16),
            (IpFamily::V6, Side::Destination) => (24, 16),
        };
        self.family(family).payload(Header::NETWORK, offset, len)
    }

    /// Moves the preceding load of a header field or a [`MetaKey`] to a later part of a concatenation. The part starts `index`
    /// words of 4 bytes after the first one.
    ///
    /// # Panics
    ///
    /// Panics if the rule does not end with such a load.
    pub fn at_word(mut self, index: u32) -> Self {
        match self.rule.expressions.last_mut() {
            Some(Expression::Payload { to, .. } | Expression::Meta { to, .. }) => {
                *to = Register::word(index)
            }
            other => panic!("cannot move {other:?}"),
        }
        self
    }

    pub fn address_is(self, side: Side, address: IpAddr) -> Self {
        let loaded = self.address(IpFamily::from_address(address), side);
        loaded.equals(octets(address))
    }

    /// Matches the transport protocol, and loads a port.
    pub fn port(self, protocol: u8, side: Side) -> Self {
        let offset = if side == Side::Source { 0 } else { 2 };
        self.protocol(protocol)
            .payload(Header::TRANSPORT, offset, 2)
    }

    pub fn constant(self, value: impl Into<Vec<u8>>) -> Self {
        self.then(Expression::Immediate {
            value: Value::Bytes(value.into()),
            to: REGISTER,
        })
    }

    /// Clears the bits of the loaded value that are not in `mask`.
    pub fn and(self, mask: impl Into<Vec<u8>>) -> Self {
        let mask = mask.into();
        let xor = vec![0; mask.len()];
        self.bitwise(mask, xor)
    }

    /// Sets these bits in the loaded number, which is in host byte order.
    pub fn or(self, bits: u32) -> Self {
        self.bitwise((!bits).to_ne_bytes(), bits.to_ne_bytes())
    }

    /// Replaces the loaded value with `(value & mask) ^ xor`.
    pub fn bitwise(self, mask: impl Into<Vec<u8>>, xor: impl Into<Vec<u8>>) -> Self {
        self.then(Expression::Bitwise {
            from: REGISTER,
            mask: mask.into(),
            xor: xor.into(),
            to: REGISTER,
        })
    }

    pub fn equals(self, value: impl Into<Vec<u8>>) -> Self {
        self.compare(Comparison::EQUAL, value.into())
    }

    pub fn differs_from(self, value: impl Into<Vec<u8>>) -> Self {
        self.compare(Comparison::NOT_EQUAL, value.into())
    }

    /// Tests whether the loaded port is in the inclusive range.
    pub fn between(self, first: u16, last: u16) -> Self {
        if first == last {
            return self.equals(first.to_be_bytes());
        }
        self.compare(Comparison::AT_LEAST, first.to_be_bytes().into())
            .compare(Comparison::AT_MOST, last.to_be_bytes().into())
    }

    fn compare(self, comparison: Comparison, value: Vec<u8>) -> Self {
        self.then(Expression::Compare {
            from: REGISTER,
            comparison,
            value,
        })
    }

    pub fn in_set(self, name: &str) -> Self {
        self.lookup(SetReference::Named(name.to_owned()))
    }

    pub fn one_of(
        self,
        key: DataType,
        values: impl IntoIterator<Item = impl Into<Vec<u8>>>,
    ) -> Self {
        let elements: BTreeSet<_> = values.into_iter().map(Element::new).collect();
        match elements.first() {
            Some(only) if elements.len() == 1 => self.equals(only.key.clone()),
            _ => self.lookup(anonymous_set(key, 0, elements)),
        }
    }

    /// Tests whether the loaded address is in one of the subnets, which must be of its family.
    pub fn in_subnets(mut self, subnets: &[IpNet]) -> Self {
        let key = match subnets.first() {
            Some(IpNet::V6(_)) => DataType::IPV6_ADDRESS,
            _ => DataType::IPV4_ADDRESS,
        };
        if subnets
            .iter()
            .all(|it| it.prefix_len() == it.max_prefix_len())
        {
            return self.one_of(key, subnets.iter().map(|it| octets(it.addr())));
        }
        let [subnet] = subnets else {
            return self.lookup(anonymous_set(key, Set::INTERVAL, intervals(subnets)));
        };
        let mut network = octets(subnet.network());
        let prefix_len = subnet.prefix_len();
        if prefix_len == 0 || !prefix_len.is_multiple_of(8) {
            return self.and(octets(subnet.netmask())).equals(network);
        }
        network.truncate(usize::from(prefix_len / 8));
        if let Some(Expression::Payload { len, .. }) = self.rule.expressions.last_mut() {
            *len = u32::from(prefix_len / 8);
        }
        self.equals(network)
    }

    fn lookup(self, set: SetReference) -> Self {
        self.then(Expression::Lookup {
            from: REGISTER,
            set,
            is_inverted: false,
            to: None,
        })
    }

    /// Inverts the preceding test for equality or membership.
    ///
    /// # Panics
    ///
    /// Panics if the rule does not end with such a test.
    pub fn negated(mut self) -> Self {
        match self.rule.expressions.last_mut() {
            Some(Expression::Compare { comparison, .. }) if *comparison == Comparison::EQUAL => {
                *comparison = Comparison::NOT_EQUAL;
            }
            Some(Expression::Lookup { is_inverted, .. }) => *is_inverted = !*is_inverted,
            other => panic!("cannot negate {other:?}"),
        }
        self
    }

    /// Assigns the loaded value to a property of the packet.
    pub fn set_meta(self, key: MetaKey) -> Self {
        self.then(Expression::SetMeta {
            key,
            from: REGISTER,
        })
    }

    /// Assigns the loaded value to a property of the connection.
    pub fn set_ct(self, key: CtKey) -> Self {
        self.then(Expression::SetCt {
            key,
            direction: None,
            from: REGISTER,
        })
    }

    /// Translates the destination. `port` holds the expressions that load the new port into
    /// [`Register::SECOND`]. If it is empty, the port stays the same.
    pub fn dnat(self, address: IpAddr, port: Vec<Expression>) -> Self {
        let nat = Expression::Nat {
            is_source: false,
            family: IpFamily::from_address(address).into(),
            address: REGISTER,
            port: (!port.is_empty()).then_some(Register::SECOND),
        };
        let loaded = port
            .into_iter()
            .fold(self.constant(octets(address)), Self::then);
        loaded.then(nat)
    }

    /// Matches the IP family of `address`, and translates the source to that address.
    pub fn snat(self, address: IpAddr) -> Self {
        let family = IpFamily::from_address(address);
        let nat = Expression::Nat {
            is_source: true,
            family: family.into(),
            address: REGISTER,
            port: None,
        };
        self.family(family).constant(octets(address)).then(nat)
    }

    pub fn dnat_to_port(self, address: IpAddr, port: u16) -> Self {
        let value = Value::Bytes(port.to_be_bytes().into());
        self.dnat(
            address,
            vec![Expression::Immediate {
                value,
                to: Register::SECOND,
            }],
        )
    }
}

fn anonymous_set(key: DataType, flags: u32, elements: BTreeSet<Element>) -> SetReference {
    SetReference::Anonymous(Box::new(Set {
        name: String::new(),
        flags: Set::ANONYMOUS | Set::CONSTANT | flags,
        key,
        value: None,
        elements,
    }))
}

/// Returns the elements of an interval set. The kernel rejects ranges that overlap, so subnets that
/// overlap or touch are merged.
fn intervals(subnets: &[IpNet]) -> BTreeSet<Element> {
    let end = |key: Vec<u8>| Element {
        is_member: false,
        ..Element::new(key)
    };
    let mut elements = BTreeSet::new();
    for subnet in IpNet::aggregate(&subnets.to_vec()) {
        let first = octets(subnet.network());
        if elements.is_empty() && first.iter().any(|byte| *byte != 0) {
            elements.insert(end(vec![0; first.len()]));
        }
        if !elements.remove(&end(first.clone())) {
            elements.insert(Element::new(first));
        }
        let next = match subnet {
            IpNet::V4(it) => it
                .broadcast()
                .to_bits()
                .checked_add(1)
                .map(|it| it.to_be_bytes().to_vec()),
            IpNet::V6(it) => it
                .broadcast()
                .to_bits()
                .checked_add(1)
                .map(|it| it.to_be_bytes().to_vec()),
        };
        elements.extend(next.map(end));
    }
    elements
}
