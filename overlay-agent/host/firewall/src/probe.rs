//! Tries the parts of nftables that a kernel can be built without.

use std::net::Ipv4Addr;

use overlay_nftables::{Batch, CtKey, Expression, Extension, Hook, Side, TableContents, TableId};
use overlay_primitives::address::family::Family;

use super::conditions::{Conditions as _, filter, nat, rule};
use crate::nftables::{NftablesError, NftablesSocket};

const NAME: &str = "probe";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NftFeature {
    InetFamily,
    Conntrack,
    ConntrackMark,
    NamedCounter,
    Fib,
    Nat,
    Masquerade,
    WildcardSocket,
    /// The match `mark` of iptables.
    MarkMatch,
}

impl NftFeature {
    /// Installs a rule that uses the feature. The calling thread must be in a temporary network
    /// namespace.
    pub fn probe(self) -> Result<(), NftablesError> {
        let mut table = TableContents::default();
        let prerouting = filter(Hook::PREROUTING, 0);
        let (chain, test) = match self {
            Self::InetFamily => (prerouting, rule().accept()),
            Self::Conntrack => (prerouting, rule().reply()),
            Self::ConntrackMark => (prerouting, rule().ct(CtKey::MARK).equals([0; 4])),
            Self::NamedCounter => {
                table.counters.insert(NAME.to_owned());
                let counter = Expression::NamedCounter(NAME.to_owned());
                (prerouting, rule().then(counter))
            }
            Self::Fib => (prerouting, rule().local(Side::Destination)),
            Self::Nat => {
                let ipv4 = rule().family(Family::V4);
                let dnat = ipv4.dnat(Ipv4Addr::LOCALHOST.into(), Vec::new());
                (nat(Hook::PREROUTING, 0), dnat)
            }
            Self::Masquerade => (
                nat(Hook::POSTROUTING, 0),
                rule().then(Expression::Masquerade),
            ),
            Self::WildcardSocket => (filter(Hook::INPUT, 0), rule().for_wildcard_socket()),
            Self::MarkMatch => {
                let mark = Expression::Match(Extension {
                    name: "mark".to_owned(),
                    revision: 1,
                    // A `struct xt_mark_mtinfo1`, padded to a multiple of 8 bytes.
                    info: vec![0; 16],
                });
                (prerouting, rule().then(mark))
            }
        };
        table.add_chain(NAME, chain, [test]);
        let mut batch = Batch::default();
        table.replace(
            &TableId::new(overlay_nftables::Family::INET, NAME),
            &mut batch,
        );
        NftablesSocket::open()?.commit(&batch)
    }
}
