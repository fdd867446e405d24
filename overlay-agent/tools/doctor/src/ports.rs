//! Lists the ports and protocols that firewalls between the nodes must allow in both directions.

use overlay_cluster::{
    DEFAULT_PORT, log::settings::ClusterSettings, replicated::view::ClusterView,
};
use overlay_dataplane::desired::DataPlaneSettings;

/// The port numbers that a node uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    /// The port for control connections (TCP), and for gossip and ESP in UDP (UDP).
    pub control: u16,
    pub vxlan: u16,
    /// The port for ESP in UDP that a data-plane file sets, if any. A cluster uses the control port
    /// for ESP in UDP.
    pub esp_in_udp: Option<u16>,
}

impl Default for Ports {
    fn default() -> Self {
        let settings = ClusterSettings::default();
        Self {
            control: DEFAULT_PORT,
            vxlan: settings.port,
            esp_in_udp: settings.esp_in_udp_port,
        }
    }
}

impl From<&DataPlaneSettings> for Ports {
    fn from(settings: &DataPlaneSettings) -> Self {
        Self {
            vxlan: settings.port,
            esp_in_udp: settings.esp_in_udp_port,
            ..Self::default()
        }
    }
}

impl From<&ClusterView> for Ports {
    fn from(view: &ClusterView) -> Self {
        let own = view.peers.get(&view.node);
        Self {
            control: own.map_or(DEFAULT_PORT, |own| own.contact.control.port()),
            vxlan: view.settings.port,
            esp_in_udp: view.settings.esp_in_udp_port,
        }
    }
}

/// A port or protocol that firewalls must allow, and its purpose.
pub struct RequiredPort {
    describe: fn(&Ports) -> Option<String>,
    pub purpose: &'static str,
}

/// All ports and protocols that a node may need, including those that depend on its settings.
pub const REQUIRED_PORTS: [RequiredPort; 6] = [
    RequiredPort {
        describe: |ports| Some(format!("TCP {}", ports.control)),
        purpose: "control plane: joins, Raft and cluster state",
    },
    RequiredPort {
        describe: |ports| Some(format!("UDP {}", ports.control)),
        purpose: "gossip, and encrypted networks across NAT or where ESP is blocked",
    },
    RequiredPort {
        describe: |ports| match ports.esp_in_udp {
            None => Some("IP protocol 50 (ESP)".into()),
            Some(_) => None,
        },
        purpose: "encrypted networks (without it, a cluster uses UDP)",
    },
    RequiredPort {
        describe: |ports| Some(format!("UDP {} (ESP in UDP)", ports.esp_in_udp?)),
        purpose: "encrypted networks (the data-plane file sets `esp_in_udp_port`)",
    },
    RequiredPort {
        describe: |ports| Some(format!("UDP {} (VXLAN)", ports.vxlan)),
        purpose: "unencrypted networks",
    },
    RequiredPort {
        describe: |_| Some("ICMP \"fragmentation needed\", ICMPv6 \"packet too big\"".into()),
        purpose: "path MTU discovery",
    },
];

/// Returns the description and purpose of each port or protocol that a node with these settings
/// needs.
pub fn required_ports(ports: &Ports) -> impl Iterator<Item = (String, &'static str)> {
    REQUIRED_PORTS
        .iter()
        .filter_map(|port| Some(((port.describe)(ports)?, port.purpose)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documentation_lists_every_required_port() {
        let mut table = "| Port or protocol | Used for |\n|---|---|\n".to_owned();
        for (description, purpose) in required_ports(&Ports::default()) {
            table += &format!("| {description} | {purpose} |\n");
        }
        let guide = crate::docs::read("operation.md");
        let (_, section) = guide.split_once("\n## Ports to open\n").unwrap();
        let (section, _) = section.split_once("\n## ").unwrap();
        assert!(
            section.contains(&format!("\n\n{table}\n")),
            "\"Ports to open\" in docs/operation.md needs this table:\n{table}"
        );
    }

    #[test]
    fn required_ports_follow_node_settings() {
        let needed = |ports: &Ports| {
            let all = required_ports(ports).map(|(description, _)| description);
            all.collect::<Vec<_>>().join(", ")
        };
        let ports = Ports {
            control: 7791,
            vxlan: 4790,
            esp_in_udp: None,
        };
        let text = needed(&ports);
        assert!(
            text.starts_with("TCP 7791, UDP 7791, IP protocol 50 (ESP), UDP 4790"),
            "{text}"
        );
        let text = needed(&Ports {
            esp_in_udp: Some(4500),
            ..ports
        });
        assert!(
            text.starts_with("TCP 7791, UDP 7791, UDP 4500 (ESP in UDP), UDP 4790"),
            "{text}"
        );
    }
}
