//! The parts of nftables that a kernel can be built without.

use super::expression::Expression;

/// An optional part of nftables. The kernel does not report which part a rejected request lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    Conntrack,
    Fib,
    Nat,
    Masquerade,
    NamedCounter,
    FlowOffload,
    /// Support for the matches and targets of iptables.
    Xtables,
    /// The match `mark` of iptables.
    MarkMatch,
    /// The chain type `nat`.
    NatChain,
    Flowtable,
}

impl Component {
    /// Returns the components that `expression` needs.
    pub(super) fn needed_by(expression: &Expression) -> &'static [Self] {
        match expression {
            Expression::Ct { .. } | Expression::SetCt { .. } | Expression::NoTrack => {
                &[Self::Conntrack]
            }
            Expression::Fib { .. } => &[Self::Fib],
            Expression::Nat { .. } => &[Self::Nat],
            Expression::Masquerade => &[Self::Masquerade],
            Expression::NamedCounter(_) => &[Self::NamedCounter],
            Expression::Offload(_) => &[Self::FlowOffload],
            Expression::Match(it) if it.name == "mark" => &[Self::Xtables, Self::MarkMatch],
            Expression::Match(_) | Expression::Target(_) => &[Self::Xtables],
            _ => &[],
        }
    }
}
