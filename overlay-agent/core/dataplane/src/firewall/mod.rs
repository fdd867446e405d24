//! A model of the firewall rules of other software, used to decide where the overlay's accept rules
//! belong.
//!
//! `overlay_nftables::listing` parses nftables and iptables listings into a [`Table`] of
//! [`Chain`]s. [`placement`], [`egress`] and [`owned`] work only on this model, independently of the
//! listing format.

use std::{collections::BTreeMap, net::IpAddr, ops::RangeInclusive};

use overlay_primitives::address::family::Family;

pub mod accept;
pub mod egress;
pub mod owned;
pub mod placement;
pub mod rule_drop;

/// The chains of one firewall table that have been listed so far.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    pub chains: BTreeMap<String, Chain>,
    /// Whether all chains have been listed. If so, a missing chain is treated as empty.
    pub complete: bool,
}

/// The error returned when a decision needs a chain that has not been listed yet. The caller lists
/// the named chain, adds it to the [`Table`] and tries again.
///
/// Chains are listed on demand because a whole ruleset can hold tens of thousands of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnlistedChain(pub String);

impl Table {
    pub fn chain(&self, name: &str) -> Result<&Chain, UnlistedChain> {
        static EMPTY: Chain = Chain {
            is_forward_hook: false,
            policy_drops: false,
            rules: Vec::new(),
        };
        let chain = self.chains.get(name).or(self.complete.then_some(&EMPTY));
        chain.ok_or_else(|| UnlistedChain(name.to_owned()))
    }

    /// Returns the rules of a chain that another chain jumps to.
    ///
    /// kube-proxy's chains are treated as empty. They grow with the number of services, and only
    /// drop the packets of individual services.
    fn jump_target(&self, name: &str) -> Result<&[Rule], UnlistedChain> {
        if name.starts_with("KUBE-") {
            return Ok(&[]);
        }
        Ok(&self.chain(name)?.rules)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Chain {
    /// Whether this is a base chain at the forward hook.
    pub is_forward_hook: bool,
    /// Whether this is a base chain whose default policy is to drop.
    pub policy_drops: bool,
    pub rules: Vec<Rule>,
}

/// A rule, or one entry of a rule's verdict map.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rule {
    /// The nftables handle. Legacy iptables has none.
    pub handle: Option<u64>,
    pub comment: Option<String>,
    /// The rule applies if all conditions hold.
    pub conditions: Vec<Condition>,
    pub verdict: Verdict,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    /// Matches any of these input interface names. A trailing `*` matches any suffix.
    InputInterface(Vec<String>),
    OutputInterface(Vec<String>),
    Source(Vec<RangeInclusive<IpAddr>>),
    Destination(Vec<RangeInclusive<IpAddr>>),
    Family(Family),
    /// Matches any of these conntrack states, which are written in lower case.
    State(Vec<String>),
    Mark(u32),
    /// Matches any of these IP protocol numbers.
    Protocol(Vec<u8>),
    Not(Box<Self>),
    /// A condition that this model does not describe, such as a port or a named set.
    Unknown,
}

impl Condition {
    /// Wraps the condition in [`Self::Not`] if `negated` is set. An unknown condition stays
    /// unknown.
    #[must_use]
    pub fn negated_if(self, negated: bool) -> Self {
        if negated && self != Self::Unknown {
            Self::Not(Box::new(self))
        } else {
            self
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Verdict {
    /// The packet continues with the next rule.
    #[default]
    Continue,
    Accept,
    /// The packet is dropped or rejected.
    Drop,
    Return,
    Jump(String),
    Goto(String),
    /// A verdict that this model does not describe, such as a queue. It may drop the packet.
    Unknown,
}
