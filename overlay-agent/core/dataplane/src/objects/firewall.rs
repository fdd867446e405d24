//! The agent's nftables table `inet overlay`, and the types that describe the firewall chains of
//! other software.

use std::{collections::BTreeSet, fmt, net::IpAddr};

use overlay_primitives::{shared_map::SharedSet, text::visible};

use super::{Change, Drift, REENTRY_DEVICE};

/// The packet mark of ESP packets from peers. The table `inet overlay_esp` sets it, and so does
/// `underlay_rx` for peers behind NAT.
pub const ESP_MARK: u32 = 0x006f_766c;

/// The nftables table `inet overlay`, plus the accept rules in foreign chains that could otherwise
/// drop overlay packets.
///
/// The table drops packets that local processes send from a VTEP address to the VXLAN port. It also
/// exempts the overlay's underlay traffic from connection tracking.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Firewall {
    pub port: u16,
    pub esp_in_udp_port: Option<u16>,
    pub local_vteps: BTreeSet<IpAddr>,
    /// The settings that let VXLAN traffic of other software pass. `None` if no other software uses
    /// the same UDP port.
    pub shared: Option<SharedFirewall>,
    /// The VTEPs of the peers whose ESP packets are marked, so that the [`AcceptedTraffic::Esp`]
    /// accept rules match them. Empty if there is no such rule.
    pub esp_from: SharedSet<IpAddr>,
    /// The foreign chains that get a rule to accept overlay packets. These rules are needed because
    /// an accept in the agent's own chain does not override a drop in another chain.
    /// [`AcceptedTraffic`] determines each rule's position.
    pub accepts: BTreeSet<ForeignChain>,
    /// Whether the table drops the packets that reach the host's IP stack from an endpoint's
    /// host-side device. Only an endpoint with an upper device needs this rule.
    pub guards_endpoints: bool,
    /// Always [`FirewallLayout::Current`] in desired objects.
    pub layout: FirewallLayout,
    /// A description of how other software has changed the table, or `None` if it is intact. Always
    /// `None` in desired objects. An altered table counts as missing until the firewall is applied
    /// again.
    pub altered: Option<String>,
    /// Accept rules that are installed at the wrong position in their chain. Always empty in
    /// desired objects.
    pub displaced: BTreeSet<ForeignChain>,
}

/// The arrangement of the rules in `inet overlay`. The layouts of earlier releases are equally safe,
/// but are slower, are harmful in a saved ruleset, or lack a counter. Later layouts compare as greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum FirewallLayout {
    V0_3,
    V0_4,
    /// Releases 0.5 and 0.6.
    V0_6,
    V0_7,
    #[default]
    Current,
}

impl Firewall {
    /// Returns a copy without the accept rules for gateways, for drift detection. Those rules are
    /// displaced whenever the administrator appends a rule, which should not raise an alarm.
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

/// How the firewall distinguishes overlay packets from the VXLAN traffic of other software on the
/// same UDP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SharedFirewall {
    /// The overlay's packet mark. Packets from local processes to the port are dropped only if they
    /// carry this mark.
    pub mark: PacketMark,
    /// Whether the firewall drops packets that re-enter through [`REENTRY_DEVICE`] and are not
    /// about to be encrypted. On a shared port, this rule replaces the XFRM block policy for the
    /// whole port (barrier 2).
    pub encrypted: bool,
}

/// The packet mark bits that all overlay packets have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PacketMark {
    pub value: u32,
    pub mask: u32,
}

/// A base chain of other software at the prerouting, forward or input hook, and the overlay traffic
/// that it must accept.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForeignChain {
    pub family: ChainFamily,
    pub table: String,
    pub chain: String,
    pub traffic: AcceptedTraffic,
}

/// The kind of overlay traffic that an accept rule lets through a [`ForeignChain`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AcceptedTraffic {
    /// Packets that re-enter through [`REENTRY_DEVICE`] in order to be encrypted.
    Reentered,
    /// Like [`Self::Reentered`], for the loopback device. Only forward chains get this rule, because it
    /// would exempt the host's own packets from a prerouting chain.
    ReenteredOnLoopback,
    /// ESP from peers.
    Esp,
    /// Packets that the host forwards from a gateway. The [`GatewayTable`](super::GatewayTable)
    /// filters this traffic, as well as [`Self::ToGateway`].
    FromGateway,
    ToGateway,
    /// Replies from endpoints to connections that came in through a gateway, such as those to
    /// published ports.
    ReplyFromGateway,
}

impl AcceptedTraffic {
    pub const fn is_gateway_traffic(self) -> bool {
        !matches!(
            self,
            Self::Reentered | Self::ReenteredOnLoopback | Self::Esp
        )
    }
}

impl ForeignChain {
    /// Returns a copy of this chain for each kind of gateway traffic.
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

    /// Whether the chain filters forwarded packets in the IP family of `address`.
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

/// An nftables table with the owner flag, such as firewalld's. The kernel allows only the owning
/// process to change it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnedTable {
    pub name: String,
    /// The table's chains that overlay packets traverse.
    pub chains: BTreeSet<String>,
}

impl OwnedTable {
    /// Returns instructions for configuring the table's owner to accept overlay traffic.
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

/// The nftables family or legacy iptables variant that a [`ForeignChain`] belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChainFamily {
    /// The nftables family `ip`, which also holds the tables of `iptables-nft`.
    Ip,
    Ip6,
    Inet,
    /// An IPv4 table of legacy iptables.
    LegacyIp,
    LegacyIp6,
}
