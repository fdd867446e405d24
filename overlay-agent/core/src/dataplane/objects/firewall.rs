//! The firewall: the nftables table `inet overlay`, and what it needs to know of the firewalls of others.

use std::{collections::BTreeSet, fmt, net::IpAddr};

use super::{Change, Drift, REENTRY_DEVICE};
use crate::text::visible;

/// The nftables table `inet overlay`. It drops what local processes send from a VTEP to the port and
/// exempts the underlay from connection tracking. It comes with accept rules in the foreign chains
/// that could drop packets of the overlay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Firewall {
    pub port: u16,
    pub esp_in_udp_port: Option<u16>,
    pub local_vteps: BTreeSet<IpAddr>,
    /// How the table lets VXLAN of other software pass; `None` where that has another port.
    pub shared: Option<SharedFirewall>,
    /// VTEPs of the peers whose ESP is marked for the accept rules of [`AcceptedTraffic::Esp`]; empty where
    /// there is no such rule.
    pub esp_from: BTreeSet<IpAddr>,
    /// Foreign chains with a rule that accepts packets of the overlay, because an accept rule in the
    /// agent's own chain does not override a drop in another. [`AcceptedTraffic`] determines the rule's position.
    pub accepts: BTreeSet<ForeignChain>,
    /// Whether the table is as release 0.3 sets it, which is as safe and slower; `false` in wanted objects.
    pub is_v0_3_layout: bool,
    /// What others have changed in the table; `None` in wanted objects. Applying the firewall
    /// repairs it, and until then its rules count as missing.
    pub altered: Option<String>,
    /// Accept rules that are installed, but not at their position; empty in wanted objects.
    pub displaced: BTreeSet<ForeignChain>,
}

impl Firewall {
    /// The accept rules for gateways move whenever the administrator appends a rule, which is no reason for an alarm.
    fn without_gateway_accepts(&self) -> Self {
        let mut firewall = self.clone();
        for chains in [&mut firewall.accepts, &mut firewall.displaced] {
            chains.retain(|chain| !chain.traffic.is_gateway_traffic());
        }
        firewall
    }
}

impl fmt::Display for Change<(), Firewall> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Set(..) => "set firewall table inet overlay",
            Self::Remove(()) => "remove firewall table inet overlay",
        })
    }
}

pub fn alarm((): &(), drift: Drift<'_, Firewall>) -> Option<String> {
    Some(match drift {
        Drift::Removed(_) => "the firewall table inet overlay was removed".to_owned(),
        Drift::Appeared(_) => "a firewall table inet overlay appeared".to_owned(),
        Drift::Changed(before, now) => {
            let now = now.without_gateway_accepts();
            match (&now.altered, now.displaced.first()) {
                _ if now == before.without_gateway_accepts() => return None,
                (Some(reason), _) => format!("the firewall was changed: {reason}"),
                (None, Some(chain)) => format!(
                    "the firewall was changed: the overlay's accept rule is not the first rule \
                     of {}",
                    chain.name()
                ),
                (None, None) => "the firewall was changed".to_owned(),
            }
        }
    })
}

/// How the firewall tells the overlay's packets from VXLAN of other software on the same port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SharedFirewall {
    /// Of what local processes send, only packets with the mark of the overlay are dropped.
    pub mark: PacketMark,
    /// Whether what re-enters through [`REENTRY_DEVICE`] and is not about to be encrypted is dropped. It does
    /// what a block policy for the whole port does elsewhere (barrier 2).
    pub encrypted: bool,
}

/// The bits of a mark that all packets of the overlay have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PacketMark {
    pub value: u32,
    pub mask: u32,
}

/// A base chain of other software that filters at prerouting, forward or input.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForeignChain {
    pub family: ChainFamily,
    pub table: String,
    pub chain: String,
    pub traffic: AcceptedTraffic,
}

/// Which packets of the overlay pass a [`ForeignChain`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AcceptedTraffic {
    /// Those from [`REENTRY_DEVICE`], on their way to IPsec.
    Reentered,
    /// ESP from peers.
    Esp,
    /// What the host forwards from a gateway, or to one: the [`GatewayTable`](super::GatewayTable) judges that.
    FromGateway,
    ToGateway,
    /// Replies from endpoints to connections that came in through a gateway, such as those to published ports.
    ReplyFromGateway,
}

impl AcceptedTraffic {
    pub const fn is_gateway_traffic(self) -> bool {
        !matches!(self, Self::Reentered | Self::Esp)
    }
}

impl ForeignChain {
    /// The same chain, as the packets of gateways pass it.
    pub fn for_gateways(&self) -> [Self; 3] {
        [
            AcceptedTraffic::FromGateway,
            AcceptedTraffic::ToGateway,
            AcceptedTraffic::ReplyFromGateway,
        ]
        .map(|traffic| Self {
            traffic,
            ..self.clone()
        })
    }

    /// Whether forwarded packets with an address of this family pass the chain.
    pub fn filters_forwarded(&self, address: IpAddr) -> bool {
        let has_family = match self.family {
            ChainFamily::Ip | ChainFamily::LegacyIp => address.is_ipv4(),
            ChainFamily::Ip6 | ChainFamily::LegacyIp6 => address.is_ipv6(),
            ChainFamily::Inet => true,
        };
        has_family && self.traffic != AcceptedTraffic::Esp
    }

    pub fn name(&self) -> ChainName {
        ChainName {
            family: self.family,
            table: self.table.clone(),
            chain: self.chain.clone(),
        }
    }
}

/// Identifies any chain of other software, with or without a hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChainName {
    pub family: ChainFamily,
    pub table: String,
    pub chain: String,
}

impl fmt::Display for ChainName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.family {
            ChainFamily::Ip => "table ip",
            ChainFamily::Ip6 => "table ip6",
            ChainFamily::Inet => "table inet",
            ChainFamily::LegacyIp => "iptables-legacy table",
            ChainFamily::LegacyIp6 => "ip6tables-legacy table",
        };
        let (chain, table) = (
            visible::escape_line(&self.chain),
            visible::escape_line(&self.table),
        );
        write!(f, "chain {chain} of {kind} {table}")
    }
}

/// An nftables table with an owner, such as that of firewalld: the kernel lets nobody else change it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnedTable {
    pub name: String,
    /// Its chains that packets of the overlay pass.
    pub chains: BTreeSet<String>,
}

impl OwnedTable {
    /// What the operator can tell the owner.
    pub fn remedy(&self) -> String {
        if self.name == "firewalld" {
            return format!(
                "run `firewall-cmd --permanent --zone=trusted --add-interface={REENTRY_DEVICE}`, \
                 `firewall-cmd --permanent --add-protocol=esp`, and `firewall-cmd --reload`"
            );
        }
        format!(
            "configure the program that owns the table to accept traffic from device {REENTRY_DEVICE}, \
             and ESP (IP protocol 50) from the other nodes"
        )
    }
}

impl fmt::Display for OwnedTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let chains: Vec<&str> = self.chains.iter().map(String::as_str).collect();
        write!(
            f,
            "firewall table {} (chains {}) may drop packets of encrypted networks, and only the program that owns it can change it",
            self.name,
            chains.join(", ")
        )
    }
}

/// The kind of firewall that has a [`ForeignChain`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChainFamily {
    /// nftables (also those of `iptables-nft`).
    Ip,
    Ip6,
    Inet,
    /// Legacy iptables.
    LegacyIp,
    LegacyIp6,
}
