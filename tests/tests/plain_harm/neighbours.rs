//! The table of the other software on the host.
//!
//! Each row has a script in `neighbours/`, whose functions [`common.sh`](neighbours/common.sh)
//! describes.

use anyhow::Result;

use super::{steps, world::World};

/// The neighbours, in the order in which they start.
pub const NEIGHBOURS: &[Neighbour] = &[
    Neighbour::new("firewall"),
    Neighbour::new("hypervisor"),
    Neighbour::new("vpn"),
    Neighbour::new("ipsec"),
    Neighbour::new("vxlan_tunnel"),
    Neighbour::new("routing_daemon"),
    Neighbour::new("shared_lan"),
    Neighbour::new("static_next_hop").harmed_by("0.7"),
    Neighbour::new("router_advertisements").harmed_by("0.7"),
    Neighbour::new("traffic_control"),
    Neighbour::new("bpf_pins"),
    Neighbour::new("container_runtime"),
    Neighbour::new("resolver").harmed_by("0.7"),
    Neighbour::new("dns_server").harmed_by("0.7"),
    Neighbour::new("similar_links").harmed_by("0.7"),
    Neighbour::new("similar_routes"),
    Neighbour::new("similar_tables"),
    Neighbour::new("similar_files"),
    Neighbour::new("inventory"),
    Neighbour::new("shared_settings").borrowed(),
    Neighbour::new("vpn_container")
        .starts_after(steps::EGRESS)
        .harmed_by("0.7"),
    Neighbour::new("remote_lan")
        .starts_after(steps::REMOTE_LAN)
        .harmed_by("0.7"),
    Neighbour::new("routed_servers").starts_after(steps::ROUTES),
];

/// Other software's objects or traffic.
pub struct Neighbour {
    /// The name of the script.
    pub name: &'static str,
    /// For a neighbour that uses the overlay, the step that provides its prerequisites. Its observation
    /// only has to succeed.
    pub starts_after: Option<&'static str>,
    /// Whether the overlay may change the observation until it is uninstalled.
    pub is_borrowed: bool,
    /// A release that is known to harm the neighbour, without its patch number.
    harmed_by: Option<&'static str>,
}

impl Neighbour {
    const fn new(name: &'static str) -> Self {
        Self {
            name,
            starts_after: None,
            is_borrowed: false,
            harmed_by: None,
        }
    }

    const fn starts_after(mut self, step: &'static str) -> Self {
        self.starts_after = Some(step);
        self
    }

    const fn borrowed(mut self) -> Self {
        self.is_borrowed = true;
        self
    }

    const fn harmed_by(mut self, release: &'static str) -> Self {
        self.harmed_by = Some(release);
        self
    }

    /// `version` is a full version, such as `0.7.0`.
    pub fn is_harmed_by(&self, version: &str) -> bool {
        let release = version.rsplit_once('.').map(|(release, _patch)| release);
        release.is_some() && release == self.harmed_by
    }
}

/// Starts the neighbours that do not use the overlay.
pub fn start_at_boot(world: &World) -> Result<()> {
    let mut at_boot = NEIGHBOURS.iter().filter(|it| it.starts_after.is_none());
    at_boot.try_for_each(|it| world.call(it.name, "start").map(drop))
}
