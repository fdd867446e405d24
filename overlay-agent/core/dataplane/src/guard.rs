//! Safety rules for the data plane: which objects must be installed before a peer or network may be
//! opened, and which changes are forbidden while it is open.
//!
//! The step order from `diff` already satisfies these rules. They are checked again before every
//! step, against the steps that have actually succeeded, so that a failed step leaves everything
//! that depends on it closed.
//!
//! No rule may read the maps `endpoints`, `addresses`, `memberships`, `services` and `backends`, or
//! a policy map other than `policy_targets`, because the reconciler updates its copies of them only
//! at the end of a pass. The [`PolicyGuard`] therefore tracks the failed steps of a pass instead.

mod network_policies;
mod routes;

use std::{collections::BTreeMap, net::IpAddr};

use overlay_ebpf::abi::{NetworkFlags, PeerKey, Spi, VtepRole};

pub use self::network_policies::PolicyGuard;
pub use self::routes::route_block_reason;
use super::{
    compile::routing::is_foreign_forwarding_sysctl,
    desired::NetnsRef,
    endpoint_name::{gateway_name, upper_device_name},
    objects::{
        Attachment, Change, Firewall, FlowTable, HOP_DEVICE, Link, Objects, PacketMark, PeerEntry,
        PolicyAction, PolicyKey, Program, REENTRY_DEVICE, StateKey, StateMode, XFRM_DEVICE,
        policies_between,
    },
    step::{Step, from_mapped_bytes, to_mapped_bytes},
};

/// Returns the key of the XFRM block policy for a local VTEP (barrier 2).
pub fn block_policy_key(vtep: IpAddr, port: u16) -> PolicyKey {
    PolicyKey {
        source: vtep,
        destination: None,
        udp_port: Some(port),
        mark: 0,
        mark_mask: 0,
    }
}

/// Returns the key of the XFRM block policy for a local VTEP whose UDP port is shared with other
/// software. This policy matches only packets with the overlay's mark. The firewall drops overlay
/// packets that have lost their mark.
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

/// Like [`has_block_policy`], but assumes that `firewall` is installed and that the XFRM policy
/// whose key is `without` has been removed.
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

/// Without its program, `lo` would let local processes inject packets into an encrypted network.
fn unguarded_loopback(objects: &Objects) -> Option<String> {
    (!objects.has_loopback_guard()).then(|| "loopback_rx is not attached to lo".into())
}

fn is_attached(objects: &Objects, program: Program, device: &str) -> bool {
    objects.attachments.contains(&Attachment {
        program,
        device: device.to_owned(),
    })
}

/// Returns the audit programs attached to a device. Both variants are attached briefly after the
/// device's link layer changes.
fn attached_audits<'a>(
    objects: &'a Objects,
    device: &'a str,
) -> impl Iterator<Item = Program> + 'a {
    [Program::UnderlayAudit, Program::UnderlayAuditL3]
        .into_iter()
        .filter(move |program| is_attached(objects, *program, device))
}

/// Returns why encrypted transmission with this peer entry would be unsafe. Returns `None` if it is
/// safe, or if the entry does not enable encrypted transmission.
pub fn peer_block_reason(objects: &Objects, entry: &PeerEntry) -> Option<String> {
    if entry.tx.lanes == 0 {
        return None;
    }
    let Some(config) = &objects.maps.config else {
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
    // The `reentry` program checks each packet's origin and segment count. Without it, XFRM would
    // encrypt any packet injected into the device, and nonces could repeat.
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

/// Whether the firewall rules are unaltered and apply to this VTEP and port.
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

pub(crate) fn has_outbound_sa(
    objects: &Objects,
    source: IpAddr,
    destination: IpAddr,
    spi: Spi,
) -> bool {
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

/// Returns why it is unsafe to open an encrypted network by adding it to the `networks` BPF map, or
/// `None` if it is safe.
pub fn encrypted_network_block_reason(objects: &Objects) -> Option<String> {
    let Some(config) = &objects.maps.config else {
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

/// Whether a network may carry traffic while its flags change from `old` to `new`. If the write
/// fails, the old flags remain, so they must not allow cleartext that the new flags forbid.
pub const fn may_stay_open(old: u32, new: u32) -> bool {
    let starts_encrypting = NetworkFlags::ENCRYPTED | NetworkFlags::MIXED;
    (old ^ new) & NetworkFlags::ENCRYPTED == 0 || new & starts_encrypting == starts_encrypting
}

/// Checks a batch of steps against one kernel state.
pub struct StepGuard<'a> {
    objects: &'a Objects,
    /// The open peers at each VTEP address to which the batch removes a policy.
    open_peers: BTreeMap<[u8; 16], Vec<(&'a PeerKey, &'a PeerEntry)>>,
}

impl<'a> StepGuard<'a> {
    /// Creates a guard that can check only the steps in `batch`.
    pub fn new(objects: &'a Objects, batch: &[Step]) -> Self {
        let destinations = batch.iter().filter_map(|step| match step {
            Step::Policy(Change::Remove(key)) => key.destination,
            _ => None,
        });
        let mut open_peers: BTreeMap<_, Vec<_>> = destinations
            .map(|vtep| (to_mapped_bytes(vtep), Vec::new()))
            .collect();
        if !open_peers.is_empty() {
            // The `vteps` map cannot serve as an index, because it may disagree with `peers` after
            // a failed step.
            for (key, entry) in objects.maps.peers.iter().filter(|it| it.1.tx.lanes > 0) {
                if let Some(peers) = open_peers.get_mut(&entry.vtep) {
                    peers.push((key, entry));
                }
            }
        }
        Self {
            objects,
            open_peers,
        }
    }

    /// Returns why `step` is unsafe in this guard's kernel state, or `None` if it may be executed.
    pub fn block_reason(&self, step: &Step) -> Option<String> {
        match step {
            Step::Policy(Change::Remove(key)) => self.policy_in_use_reason(key),
            step => block_reason(self.objects, step),
        }
    }

    fn policy_in_use_reason(&self, key: &PolicyKey) -> Option<String> {
        let objects = self.objects;
        let config = objects.maps.config.as_ref()?;
        let Some(destination) = key.destination else {
            return lost_block_policy_reason(objects, objects.firewall.as_ref(), Some(key));
        };
        self.open_peers[&to_mapped_bytes(destination)]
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
        Step::EndpointLink(change) if change.value().is_some_and(|it| it.has_upper_device) => {
            let is_guarded = (objects.firewall.as_ref()).is_some_and(|it| it.guards_endpoints);
            (!is_guarded).then(|| "the firewall rule for shaped endpoints is missing".into())
        }
        Step::EndpointLink(change) => {
            let link = change.value().filter(|link| link.netns == NetnsRef::Host)?;
            let mut gateways = objects
                .gateway_table
                .iter()
                .flat_map(|table| &table.gateways);
            let is_installed = gateways.any(|gateway| gateway_name(gateway.vni) == link.interface);
            (!is_installed).then(|| {
                "a gateway needs the nftables table inet overlay_gateway, which requires a \
                 kernel with nftables and NAT support"
                    .into()
            })
        }
        Step::FlowTable(Change::Set((), FlowTable::OnLoopback(_))) => unguarded_loopback(objects),
        Step::Sysctl(Change::Set(..)) if step.may_concern_loopback() => unguarded_loopback(objects),
        Step::Attachment(Change::Remove(_)) if step.may_concern_loopback() => {
            let mut sysctls = crate::loopback::LOOPBACK_SYSCTLS.into_iter();
            (objects.has_flow_table_on_loopback()
                || sysctls.any(|it| objects.sysctls.contains_key(it)))
            .then(|| "lo still has the flowtable or its sysctls".into())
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
            let encrypted = network.flags & NetworkFlags::ENCRYPTED != 0;
            match objects.maps.networks.get(key) {
                Some(known) if !may_stay_open(known.flags, network.flags) => Some(
                    "the encryption setting of a network cannot change while the network is \
                     open (carrying traffic)"
                        .into(),
                ),
                _ if encrypted => encrypted_network_block_reason(objects),
                _ => None,
            }
        }
        // If an encrypted network is already open, a local VTEP may be added only after its XFRM
        // block policy has been installed.
        Step::Vtep(Change::Set(key, vtep)) if vtep.role == VtepRole::Local => {
            let (address, port) = (
                from_mapped_bytes(&key.address),
                objects.maps.config.as_ref()?.port,
            );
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
            Program::EndpointTx if objects.endpoints.contains_key(&attachment.device) => {
                let upper = upper_device_name(&attachment.device);
                (!is_attached(objects, Program::EndpointTx, &upper))
                    .then(|| format!("endpoint_tx is not attached to {upper} instead"))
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
                .as_ref()
                .is_some_and(|config| covers(config.port))
        })
        .or_else(|| lost_block_policy_reason(objects, new.value(), None)),
        Step::Programs(Change::Remove(())) => open_peer_reason(objects, |_| true),
        Step::Config(new) => {
            let rekeyed = match (&objects.maps.config, new.value()) {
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

/// Returns a message about an open peer or network that would lose its XFRM block policy if
/// `firewall` were installed and the policy whose key is `without` were removed. Returns `None` if
/// there is no such peer or network.
fn lost_block_policy_reason(
    objects: &Objects,
    firewall: Option<&Firewall>,
    without: Option<&PolicyKey>,
) -> Option<String> {
    let port = objects.maps.config.as_ref()?.port;
    let opens = |vtep| {
        has_block_policy(objects, vtep, port)
            && !has_block_policy_with(objects, firewall, without, vtep, port)
    };
    open_peer_reason(objects, |entry| opens(from_mapped_bytes(&entry.local_vtep))).or_else(|| {
        // An open encrypted network requires a block policy for every local VTEP in the `vteps`
        // map.
        let mut vteps = objects.maps.vteps.iter();
        vteps
            .any(|(key, vtep)| {
                vtep.role == VtepRole::Local && opens(from_mapped_bytes(&key.address))
            })
            .then(|| open_network_reason(objects))
            .flatten()
    })
}
