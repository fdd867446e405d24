//! What must stand before a peer or a network may be open, and what an open one forbids.
//!
//! The order of `diff` keeps these rules by itself. They are checked again before every step against
//! what has been done so far, so that a step which failed keeps closed what depends on it.

use std::{cell::OnceCell, collections::BTreeMap, net::IpAddr};

use overlay_ebpf::abi::{NetworkFlags, PeerKey, Spi, VtepRole};

use super::{
    compile::routing::is_foreign_forwarding_sysctl,
    desired::NetnsRef,
    endpoint_name::gateway_name,
    objects::{
        Attachment, Change, Firewall, HOP_DEVICE, Link, Objects, PacketMark, PeerEntry,
        PolicyAction, PolicyKey, Program, REENTRY_DEVICE, StateKey, StateMode, XFRM_DEVICE,
        policies_between,
    },
    step::{Step, from_mapped_bytes},
};

/// The block policy of a VTEP (barrier 2).
pub fn block_policy_key(vtep: IpAddr, port: u16) -> PolicyKey {
    PolicyKey {
        source: vtep,
        destination: None,
        udp_port: Some(port),
        mark: 0,
        mark_mask: 0,
    }
}

/// The block policy of a VTEP on a port that other software has, too: of packets with the overlay's mark.
/// What has lost its mark is left to the firewall.
pub fn marked_block_policy_key(vtep: IpAddr, port: u16, mark: PacketMark) -> PolicyKey {
    PolicyKey {
        mark: mark.value,
        mark_mask: mark.mask,
        ..block_policy_key(vtep, port)
    }
}

fn has_block_policy(objects: &Objects, vtep: IpAddr, port: u16) -> bool {
    has_block_policy_with(objects, objects.firewall.as_ref(), None, vtep, port)
}

/// As [`has_block_policy`] with this firewall, and without a policy that is about to go.
fn has_block_policy_with(
    objects: &Objects,
    firewall: Option<&Firewall>,
    without: Option<&PolicyKey>,
    vtep: IpAddr,
    port: u16,
) -> bool {
    let is_installed = |key: PolicyKey| {
        let policy = objects.policies.get(&key);
        without != Some(&key) && policy.is_some_and(|policy| policy.action == PolicyAction::Block)
    };
    let shared = firewall
        .filter(|firewall| firewall_covers(firewall, vtep, port))
        .and_then(|firewall| firewall.shared)
        .filter(|shared| shared.encrypted);
    is_installed(block_policy_key(vtep, port))
        || shared
            .is_some_and(|shared| is_installed(marked_block_policy_key(vtep, port, shared.mark)))
}

fn is_attached(objects: &Objects, program: Program, device: &str) -> bool {
    objects.attachments.contains(&Attachment {
        program,
        device: device.to_owned(),
    })
}

/// The audits on a device: for a moment two, when it has changed its link layer.
fn attached_audits<'a>(
    objects: &'a Objects,
    device: &'a str,
) -> impl Iterator<Item = Program> + 'a {
    [Program::UnderlayAudit, Program::UnderlayAuditL3]
        .into_iter()
        .filter(move |program| is_attached(objects, *program, device))
}

/// Why the peer may not transmit encrypted frames as `entry` says; `None` if it may, or does not.
pub fn peer_block_reason(objects: &Objects, entry: &PeerEntry) -> Option<String> {
    if entry.tx.lanes == 0 {
        return None;
    }
    let Some(config) = objects.maps.config else {
        return Some("the data plane is not configured".into());
    };
    let (local, remote) = (
        from_mapped_bytes(&entry.local_vtep),
        from_mapped_bytes(&entry.vtep),
    );
    if !has_block_policy(objects, local, config.port) {
        return Some(format!("the block policy of {local} is missing"));
    }
    if !is_firewall_installed(objects, local, config.port) {
        return Some("the firewall rules are missing".into());
    }
    if attached_audits(objects, &entry.underlay_device)
        .next()
        .is_none()
    {
        return Some(format!(
            "underlay_audit is not attached to {}",
            entry.underlay_device
        ));
    }
    if let Some(reason) = missing_device_reason(objects) {
        return Some(reason);
    }
    // It asks where a packet comes from, and for its segment count: without it XFRM takes what anybody
    // puts on the device, and nonces may repeat.
    if !is_attached(objects, Program::Reentry, REENTRY_DEVICE) {
        return Some(format!("reentry is not attached to {REENTRY_DEVICE}"));
    }
    for lane in 0..entry.tx.lanes {
        let key = PolicyKey {
            source: local,
            destination: Some(remote),
            udp_port: Some(config.port),
            mark: config.mark.mark(entry.tx.slot, lane),
            mark_mask: config.mark.mask,
        };
        let Some(PolicyAction::Encrypt { spi, .. }) =
            objects.policies.get(&key).map(|policy| policy.action)
        else {
            return Some(format!(
                "the policy of slot {} lane {lane} is missing",
                entry.tx.slot
            ));
        };
        if !has_outbound_sa(objects, local, remote, spi) {
            return Some(format!("outbound SA {spi} is missing"));
        }
    }
    None
}

/// Whether the rules are as we set them, for this port and VTEP.
fn firewall_covers(firewall: &Firewall, vtep: IpAddr, port: u16) -> bool {
    firewall.altered.is_none() && firewall.port == port && firewall.local_vteps.contains(&vtep)
}

fn is_firewall_installed(objects: &Objects, vtep: IpAddr, port: u16) -> bool {
    let firewall = objects.firewall.as_ref();
    firewall.is_some_and(|firewall| firewall_covers(firewall, vtep, port))
}

fn missing_device_reason(objects: &Objects) -> Option<String> {
    [HOP_DEVICE, XFRM_DEVICE]
        .into_iter()
        .find_map(|device| match objects.links.get(device) {
            None => Some(format!("device {device} is missing")),
            Some(Link::Altered(reason)) => Some(format!("device {device} was changed: {reason}")),
            Some(_) => None,
        })
}

fn has_outbound_sa(objects: &Objects, source: IpAddr, destination: IpAddr, spi: Spi) -> bool {
    let key = StateKey {
        source,
        destination,
        spi,
    };
    objects
        .states
        .get(&key)
        .is_some_and(|state| state.mode == StateMode::Transport)
}

/// Why an encrypted network may not have an entry in `networks`; `None` if it may.
pub fn encrypted_network_block_reason(objects: &Objects) -> Option<String> {
    let Some(config) = objects.maps.config else {
        return Some("the data plane is not configured".into());
    };
    for (key, vtep) in &objects.maps.vteps {
        let address = from_mapped_bytes(&key.address);
        if vtep.role == VtepRole::Local && !has_block_policy(objects, address, config.port) {
            return Some(format!("the block policy of {address} is missing"));
        }
    }
    if let Some(reason) = missing_device_reason(objects) {
        return Some(reason);
    }
    if !is_attached(objects, Program::DecryptedRx, XFRM_DEVICE) {
        return Some(format!("decrypted_rx is not attached to {XFRM_DEVICE}"));
    }
    None
}

/// Every rule that `objects` break. Empty in every state that the kernel may be in.
pub fn violations(objects: &Objects) -> Vec<String> {
    let mut broken: Vec<String> = objects
        .maps
        .peers
        .iter()
        .filter_map(|(key, entry)| {
            peer_block_reason(objects, entry)
                .map(|reason| format!("peer {} is open but {reason}", key.peer))
        })
        .collect();
    let encrypted = objects
        .maps
        .networks
        .values()
        .any(|network| network.flags & NetworkFlags::ENCRYPTED != 0);
    if encrypted && let Some(reason) = encrypted_network_block_reason(objects) {
        broken.push(format!("an encrypted network is open but {reason}"));
    }
    for (key, policy) in &objects.policies {
        if let (PolicyAction::Encrypt { spi, .. }, Some(destination)) =
            (policy.action, key.destination)
            && !has_outbound_sa(objects, key.source, destination, spi)
        {
            broken.push(format!("policy {key} refers to SA {spi}, which is missing"));
        }
    }
    broken
}

/// Why `step` must not be done in the state `objects`; `None` if it may.
pub fn step_block_reason(objects: &Objects, step: &Step) -> Option<String> {
    StepGuard::new(objects).step_blocked(step)
}

/// The guard of many steps in one state.
pub struct StepGuard<'a> {
    objects: &'a Objects,
    /// The peers that are open, by their VTEP.
    open_peers: OnceCell<BTreeMap<IpAddr, Vec<(&'a PeerKey, &'a PeerEntry)>>>,
}

impl<'a> StepGuard<'a> {
    pub const fn new(objects: &'a Objects) -> Self {
        Self {
            objects,
            open_peers: OnceCell::new(),
        }
    }

    /// As [`step_blocked`].
    pub fn step_blocked(&self, step: &Step) -> Option<String> {
        match step {
            Step::Policy(Change::Remove(key)) => self.policy_in_use_reason(key),
            step => block_reason(self.objects, step),
        }
    }

    /// Those that send to `vtep`.
    fn open_peers_at(&self, vtep: IpAddr) -> &[(&'a PeerKey, &'a PeerEntry)] {
        let open = self.open_peers.get_or_init(|| {
            let mut open: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for (key, entry) in &self.objects.maps.peers {
                if entry.tx.lanes > 0 {
                    open.entry(from_mapped_bytes(&entry.vtep))
                        .or_default()
                        .push((key, entry));
                }
            }
            open
        });
        open.get(&vtep).map_or(&[], Vec::as_slice)
    }

    fn policy_in_use_reason(&self, key: &PolicyKey) -> Option<String> {
        let objects = self.objects;
        let config = objects.maps.config?;
        let Some(destination) = key.destination else {
            return lost_block_policy_reason(objects, objects.firewall.as_ref(), Some(key));
        };
        self.open_peers_at(destination)
            .iter()
            .find(|(_, entry)| {
                from_mapped_bytes(&entry.local_vtep) == key.source
                    && key.udp_port == Some(config.port)
                    && key.mark_mask == config.mark.mask
                    && (0..entry.tx.lanes)
                        .any(|lane| config.mark.mark(entry.tx.slot, lane) == key.mark)
            })
            .map(|(peer, _)| peer_open_message(peer))
    }
}

fn block_reason(objects: &Objects, step: &Step) -> Option<String> {
    match step {
        Step::EndpointLink(change) => {
            let link = change.value().filter(|link| link.netns == NetnsRef::Host)?;
            let mut gateways = objects
                .gateway_table
                .iter()
                .flat_map(|table| &table.gateways);
            let is_installed = gateways.any(|gateway| gateway_name(gateway.vni) == link.interface);
            (!is_installed).then(|| {
                "a gateway needs the nftables table inet overlay_gateway, which requires `nft` \
                 and a kernel with NAT support"
                    .into()
            })
        }
        Step::Sysctl(Change::Set(path, _)) if is_foreign_forwarding_sysctl(path) => {
            let table = objects.gateway_table.as_ref();
            let is_filtered = table.is_some_and(|table| !table.forwarding_devices.is_empty());
            (!is_filtered).then(|| {
                "without the nftables table inet overlay_gateway, the host would forward packets \
                 from any source"
                    .into()
            })
        }
        Step::Peer(Change::Set(_, entry)) => peer_block_reason(objects, entry),
        Step::Network(Change::Set(key, network)) => {
            let known = objects.maps.networks.get(key).map(|network| network.flags);
            let was = known.map(|flags| flags & NetworkFlags::ENCRYPTED != 0);
            let encrypted = network.flags & NetworkFlags::ENCRYPTED != 0;
            match was {
                Some(was) if was != encrypted => Some(
                    "the encryption setting of a network cannot change while the network is \
                     open (carrying traffic)"
                        .into(),
                ),
                _ if encrypted => encrypted_network_block_reason(objects),
                _ => None,
            }
        }
        // A network that opened while this VTEP was unknown relies on its block policy from now on.
        Step::Vtep(Change::Set(key, vtep)) if vtep.role == VtepRole::Local => {
            let (address, port) = (from_mapped_bytes(&key.address), objects.maps.config?.port);
            (open_network_reason(objects).is_some() && !has_block_policy(objects, address, port))
                .then(|| format!("the block policy of {address} is missing"))
        }
        Step::Policy(Change::Set(key, policy)) => match (policy.action, key.destination) {
            (PolicyAction::Encrypt { spi, .. }, Some(destination)) => {
                (!has_outbound_sa(objects, key.source, destination, spi))
                    .then(|| format!("outbound SA {spi} is missing"))
            }
            _ => None,
        },
        Step::State(Change::Set(key, _)) if objects.states.contains_key(key) => {
            Some("the SA already exists, and the key of an SA is never replaced".into())
        }
        Step::State(Change::Remove(key)) => {
            let mut policies = policies_between(&objects.policies, key.source, key.destination);
            policies
                .find(|(_, policy)| {
                    matches!(policy.action, PolicyAction::Encrypt { spi, .. } if spi == key.spi)
                })
                .map(|(policy, _)| format!("policy {policy} still uses the SA"))
        }
        Step::Attachment(Change::Remove(attachment)) => match attachment.program {
            program if program.is_audit() => {
                if attached_audits(objects, &attachment.device).any(|other| other != program) {
                    return None;
                }
                open_peer_reason(objects, |entry| entry.underlay_device == attachment.device)
            }
            Program::Reentry => open_peer_reason(objects, |_| true),
            Program::DecryptedRx => open_network_reason(objects),
            _ => None,
        },
        Step::Firewall(new) => open_peer_reason(objects, |entry| {
            let local = from_mapped_bytes(&entry.local_vtep);
            let covers = |port| {
                new.value()
                    .is_some_and(|new| firewall_covers(new, local, port))
            };
            !objects
                .maps
                .config
                .is_some_and(|config| covers(config.port))
        })
        .or_else(|| lost_block_policy_reason(objects, new.value(), None)),
        Step::Programs(Change::Remove(())) => open_peer_reason(objects, |_| true),
        Step::Config(new) => {
            let rekeyed = match (objects.maps.config, new.value()) {
                (Some(old), Some(new)) => (old.port, old.mark) != (new.port, new.mark),
                (Some(_), None) => true,
                (None, _) => false,
            };
            if rekeyed {
                open_peer_reason(objects, |_| true).or_else(|| open_network_reason(objects))
            } else {
                None
            }
        }
        Step::Link(Change::Remove(name)) if [HOP_DEVICE, XFRM_DEVICE].contains(&name.as_str()) => {
            open_peer_reason(objects, |_| true).or_else(|| open_network_reason(objects))
        }
        _ => None,
    }
}

fn open_peer_reason(objects: &Objects, is_affected: impl Fn(&PeerEntry) -> bool) -> Option<String> {
    objects
        .maps
        .peers
        .iter()
        .find(|(_, entry)| entry.tx.lanes > 0 && is_affected(entry))
        .map(|(key, _)| peer_open_message(key))
}

fn peer_open_message(peer: &PeerKey) -> String {
    format!("peer {} is still open", peer.peer)
}

fn open_network_reason(objects: &Objects) -> Option<String> {
    objects
        .maps
        .networks
        .iter()
        .find(|(_, network)| network.flags & NetworkFlags::ENCRYPTED != 0)
        .map(|(key, _)| format!("encrypted network {} is still open", key.vni))
}

/// What is open and relies on block policies that would not stand with this firewall and without this
/// policy, although they do now.
fn lost_block_policy_reason(
    objects: &Objects,
    firewall: Option<&Firewall>,
    without: Option<&PolicyKey>,
) -> Option<String> {
    let port = objects.maps.config?.port;
    let opens = |vtep| {
        has_block_policy(objects, vtep, port)
            && !has_block_policy_with(objects, firewall, without, vtep, port)
    };
    open_peer_reason(objects, |entry| opens(from_mapped_bytes(&entry.local_vtep))).or_else(|| {
        // An encrypted network is open only behind the block policies of the VTEPs it knows.
        let mut vteps = objects.maps.vteps.iter();
        vteps
            .any(|(key, vtep)| {
                vtep.role == VtepRole::Local && opens(from_mapped_bytes(&key.address))
            })
            .then(|| open_network_reason(objects))
            .flatten()
    })
}
