//! Encodes XFRM state (SA) requests and parses the kernel's SA messages.

use std::net::IpAddr;

use netlink_packet_xfrm::{
    Address, LifetimeConfig, Selector, UserSaId, UserSaInfo, XFRM_USER_SA_INFO_LEN, constants as nl,
};
use overlay_cluster::key::HARD_PACKET_LIMIT;
use overlay_dataplane::{
    desired::Keying,
    objects::{Encap, StateKey, StateMode, XfrmState},
};
use overlay_ebpf::abi::Spi;
use overlay_primitives::{
    ownership::{self, Owned, Ownership as _},
    secret::KeyMaterial,
};
use overlay_syscalls::netlink::wire::{Request, attributes, u32_at};

use super::{LabelledRequest, Ownership, XfrmError, malformed, socket::ACKNOWLEDGE};

/// Name of AES-GCM for ESP (RFC 4106) in the kernel's crypto API.
const AEAD: &[u8] = b"rfc4106(gcm(aes))";
/// Size of `alg_name` in `struct xfrm_algo_aead` (linux/xfrm.h). The name is followed by the key
/// length and the ICV length, both 32-bit counts of bits, and then by the key.
const AEAD_NAME_LEN: usize = 64;
const AEAD_KEY_OFFSET: usize = AEAD_NAME_LEN + 8;
const ICV_BITS: u32 = 128;
const KEY_BITS: u32 = KeyMaterial::LEN as u32 * 8;

/// Byte offsets into `struct xfrm_replay_state_esn` (linux/xfrm.h). It consists of the 32-bit
/// fields `bmp_len`, `oseq`, `seq`, `oseq_hi`, `seq_hi` and `replay_window`, followed by the
/// bitmap.
const ESN_OSEQ: usize = 4;
const ESN_SEQ: usize = 8;
const ESN_OSEQ_HI: usize = 12;
const ESN_SEQ_HI: usize = 16;
const ESN_WINDOW: usize = 20;

/// The kernel's maximum replay window in packets (`XFRMA_REPLAY_ESN_MAX`, linux/xfrm.h).
const MAX_REPLAY_WINDOW: u32 = 4096;

/// Attributes that change an SA's behaviour and that the agent never sets. An overlay SA that has
/// one of them was modified by other software.
const UNEXPECTED_ATTRIBUTES: [u16; 6] = [
    nl::XFRMA_COADDR,
    nl::XFRMA_MARK,
    nl::XFRMA_TFCPAD,
    nl::XFRMA_SA_EXTRA_FLAGS,
    nl::XFRMA_OFFLOAD_DEV,
    nl::XFRMA_SET_MARK,
];
const ALGORITHM_ATTRIBUTES: [u16; 5] = [
    nl::XFRMA_ALG_AEAD,
    nl::XFRMA_ALG_AUTH,
    nl::XFRMA_ALG_AUTH_TRUNC,
    nl::XFRMA_ALG_CRYPT,
    nl::XFRMA_ALG_COMP,
];

/// `UDP_ENCAP_ESPINUDP` (linux/udp.h).
const ESP_IN_UDP: u16 = 2;
/// Size of `struct xfrm_encap_tmpl` (linux/xfrm.h): the type in host byte order, the source and
/// destination ports in network byte order, 2 bytes of padding, and an unused address.
const ENCAP_LEN: usize = 24;

/// The traffic and error counters of an SA.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes processed, measured before encryption or after decryption.
    pub bytes: u64,
    pub packets: u64,
    /// Last sequence number sent (RFC 4303 section 2.2.1).
    pub sent_sequence: u64,
    /// Highest sequence number received.
    pub received_sequence: u64,
    /// Packets dropped because their sequence number was older than the replay window.
    pub outside_window: u32,
    /// Packets dropped because their sequence number had already been received.
    pub replayed: u32,
    /// Packets dropped because their ICV was wrong.
    pub integrity_failed: u32,
    /// Time at which the SA was installed, in seconds since the Unix epoch.
    pub installed_at: u64,
}

/// An SA as reported by the kernel, which may belong to any software. The key material is
/// discarded.
#[derive(Debug, Clone)]
pub(super) struct KernelSa {
    pub(super) source: IpAddr,
    pub(super) destination: IpAddr,
    /// The SPI, in host byte order.
    pub(super) spi: u32,
    /// IP protocol number.
    pub(super) protocol: u8,
    pub(super) reqid: u32,
    pub(super) if_id: u32,
    /// Whether the SA is a placeholder without algorithms, as created by ACQUIRE or ALLOCSPI.
    pub(super) larval: bool,
    /// The SA's identity, or `None` if its protocol is not ESP or its SPI is reserved.
    pub(super) key: Option<StateKey>,
    pub(super) state: XfrmState,
    pub(super) usage: Usage,
}

impl ownership::Ownership for KernelSa {
    type Evidence<'a> = &'a Ownership;

    fn is_ours(&self, values: &Ownership) -> bool {
        self.reqid == values.reqid && self.key.is_some()
    }
}

impl KernelSa {
    pub(super) fn to_own_state(&self, ownership: &Ownership) -> Option<(StateKey, XfrmState)> {
        if self.larval || !self.is_ours(ownership) {
            return None;
        }
        Some((self.key?, self.state.clone()))
    }

    pub(super) fn parse(body: &[u8]) -> Result<Self, XfrmError> {
        const OBJECT_KIND: &str = "an XFRM state";
        let info = UserSaInfo::parse(body).map_err(|error| malformed(OBJECT_KIND, error))?;
        let rest = body
            .get(XFRM_USER_SA_INFO_LEN..)
            .ok_or_else(|| malformed(OBJECT_KIND, "the data is truncated"))?;
        let source = to_ip_addr(&info.saddr, info.family)
            .ok_or_else(|| malformed(OBJECT_KIND, "unknown address family"))?;
        let destination = to_ip_addr(&info.id.daddr, info.family)
            .ok_or_else(|| malformed(OBJECT_KIND, "unknown address family"))?;
        let key = Spi::new(info.id.spi)
            .ok()
            .filter(|_| info.id.proto == libc::IPPROTO_ESP as u8)
            .map(|spi| StateKey {
                source,
                destination,
                spi,
            });
        let mut usage = Usage {
            bytes: info.lifetime_cur.bytes,
            packets: info.lifetime_cur.packets,
            outside_window: info.stats.replay_window,
            replayed: info.stats.replay,
            integrity_failed: info.stats.integrity_failed,
            installed_at: info.lifetime_cur.add_time,
            ..Usage::default()
        };
        let mut larval = true;
        let mut cipher = false;
        let mut altered = false;
        let mut if_id = 0;
        let mut window = None;
        let mut encap = None;
        for attribute in attributes(rest) {
            let (kind, value) = attribute?;
            larval &= !ALGORITHM_ATTRIBUTES.contains(&kind);
            altered |= UNEXPECTED_ATTRIBUTES.contains(&kind) && !is_null_mark(kind, value);
            match kind {
                nl::XFRMA_ALG_AEAD => cipher = is_our_cipher(value),
                nl::XFRMA_ENCAP => {
                    encap = read_encap(value);
                    altered |= encap.is_none();
                }
                nl::XFRMA_IF_ID => if_id = u32_at(value, 0).unwrap_or(0),
                nl::XFRMA_REPLAY_ESN_VAL => {
                    let field = |offset| u32_at(value, offset).unwrap_or(0);
                    let sequence = |high, low| u64::from(field(high)) << 32 | u64::from(field(low));
                    window = Some(field(ESN_WINDOW));
                    usage.sent_sequence = sequence(ESN_OSEQ_HI, ESN_OSEQ);
                    usage.received_sequence = sequence(ESN_SEQ_HI, ESN_SEQ);
                }
                _ => {}
            }
        }
        let limits = info.lifetime_cfg;
        let plain = cipher
            && !altered
            && info.flags == nl::XFRM_STATE_ESN
            // Inbound SAs and the SAs of earlier releases have no packet limit.
            && matches!(limits.hard_packet_limit, HARD_PACKET_LIMIT | nl::XFRM_INF)
            && limits
                == LifetimeConfig {
                    hard_byte_limit: limits.hard_byte_limit,
                    hard_packet_limit: limits.hard_packet_limit,
                    hard_add_expires_seconds: limits.hard_add_expires_seconds,
                    ..LifetimeConfig::default()
                };
        let pair = selector(source, destination);
        let mode = match info.mode {
            nl::XFRM_MODE_TRANSPORT if plain && if_id == 0 && is_wildcard(&info.selector) => {
                StateMode::Transport
            }
            nl::XFRM_MODE_BEET if plain && encap.is_none() && info.selector == pair => {
                StateMode::Beet { if_id }
            }
            _ => StateMode::Other,
        };
        Ok(Self {
            source,
            destination,
            spi: info.id.spi,
            protocol: info.id.proto,
            reqid: info.reqid,
            if_id,
            larval,
            key,
            state: XfrmState {
                mode,
                reqid: info.reqid,
                replay_window: window.unwrap_or(0),
                hard_byte_limit: (limits.hard_byte_limit != nl::XFRM_INF)
                    .then_some(limits.hard_byte_limit),
                hard_age_limit: Some(limits.hard_add_expires_seconds).filter(|it| *it != 0),
                encap,
                keying: Keying::Adopted,
            },
            usage,
        })
    }
}

/// Returns whether the SA message in `body` contains this key. Returns `false` if kernel lockdown
/// hides the keys.
pub(super) fn has_key(body: &[u8], material: &KeyMaterial) -> Result<bool, XfrmError> {
    let rest = body.get(XFRM_USER_SA_INFO_LEN..).unwrap_or(&[]);
    for attribute in attributes(rest) {
        let (kind, value) = attribute?;
        if kind == nl::XFRMA_ALG_AEAD && is_our_cipher(value) {
            let key = value.get(AEAD_KEY_OFFSET..).unwrap_or(&[]);
            let material = material.expose();
            // Compare all bytes without an early exit, so that the timing reveals nothing about the
            // key.
            let difference = key
                .iter()
                .zip(material)
                .fold(0, |difference, (a, b)| difference | (a ^ b));
            return Ok(key.len() == material.len() && difference == 0);
        }
    }
    Ok(false)
}

fn is_our_cipher(value: &[u8]) -> bool {
    let name = value.get(..AEAD_NAME_LEN).unwrap_or(&[]);
    let end = name.iter().position(|&byte| byte == 0);
    end.and_then(|end| name.get(..end)) == Some(AEAD)
        && u32_at(value, AEAD_NAME_LEN) == Some(KEY_BITS)
        && u32_at(value, AEAD_NAME_LEN + 4) == Some(ICV_BITS)
}

/// Parses an `XFRMA_ENCAP` attribute. Returns `None` unless it specifies ESP in UDP.
fn read_encap(value: &[u8]) -> Option<Encap> {
    let (kind, ports) = value.get(..6)?.split_at(2);
    if kind != ESP_IN_UDP.to_ne_bytes() {
        return None;
    }
    let port = |at: usize| Some(u16::from_be_bytes(ports.get(at..at + 2)?.try_into().ok()?));
    Some(Encap {
        source_port: port(0)?,
        destination_port: port(2)?,
    })
}

/// Returns whether the attribute is an all-zero mark. The kernel may report such a mark, which
/// matches every packet.
fn is_null_mark(kind: u16, value: &[u8]) -> bool {
    kind == nl::XFRMA_MARK && value.iter().all(|&byte| byte == 0)
}

fn is_wildcard(selector: &Selector) -> bool {
    *selector
        == Selector {
            family: selector.family,
            ..Selector::default()
        }
}

/// Builds a selector that matches exactly these two host addresses.
fn selector(source: IpAddr, destination: IpAddr) -> Selector {
    let mut selector = Selector::default();
    selector.source_prefix(&source, host_prefix_len(source));
    selector.destination_prefix(&destination, host_prefix_len(destination));
    selector
}

pub(super) const fn host_prefix_len(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

pub(super) fn to_ip_addr(address: &Address, family: u16) -> Option<IpAddr> {
    match i32::from(family) {
        libc::AF_INET => Some(address.to_ipv4().into()),
        libc::AF_INET6 => Some(address.to_ipv6().into()),
        _ => None,
    }
}

/// Builds the request that adds an SA. The kernel rejects it if the SPI is in use.
pub(super) fn add_request(key: &StateKey, state: &XfrmState) -> Result<LabelledRequest, XfrmError> {
    install_request(nl::XFRM_MSG_NEWSA, key, state)
}

/// Builds the request that overwrites `_larval`, which was found under `key`. `XFRM_MSG_UPDSA` sets
/// the key only on a larval SA (`xfrm_state_update`).
pub(super) fn complete_request(
    _larval: &Owned<KernelSa>,
    key: &StateKey,
    state: &XfrmState,
) -> Result<LabelledRequest, XfrmError> {
    install_request(nl::XFRM_MSG_UPDSA, key, state)
}

fn install_request(
    kind: u16,
    key: &StateKey,
    state: &XfrmState,
) -> Result<LabelledRequest, XfrmError> {
    let Keying::Keyed(material) = &state.keying else {
        return Err(XfrmError::KeyUnknown(*key));
    };
    let mut info = UserSaInfo::default();
    info.source(&key.source);
    info.destination(&key.destination);
    info.id.spi = key.spi.get();
    info.id.proto = libc::IPPROTO_ESP as u8;
    info.reqid = state.reqid;
    info.flags = nl::XFRM_STATE_ESN;
    info.selector.family = info.family;
    if let Some(limit) = state.hard_byte_limit {
        info.lifetime_cfg.hard_byte_limit = limit;
    }
    info.lifetime_cfg.hard_add_expires_seconds = state.hard_age_limit.unwrap_or(0);
    let if_id = match state.mode {
        StateMode::Transport => {
            info.mode = nl::XFRM_MODE_TRANSPORT;
            info.lifetime_cfg.hard_packet_limit = HARD_PACKET_LIMIT;
            None
        }
        StateMode::Beet { if_id } => {
            info.mode = nl::XFRM_MODE_BEET;
            info.selector = selector(key.source, key.destination);
            Some(if_id)
        }
        StateMode::Other => return Err(XfrmError::InvalidConfig(format!("SA {key}"))),
    };

    if !(1..=MAX_REPLAY_WINDOW).contains(&state.replay_window) {
        return Err(XfrmError::ReplayWindow(state.replay_window));
    }
    let mut name = [0; AEAD_NAME_LEN];
    name[..AEAD.len()].copy_from_slice(AEAD);
    let words = state.replay_window.div_ceil(32);
    let mut replay = vec![0; 24 + words as usize * 4];
    replay[..4].copy_from_slice(&words.to_ne_bytes());
    replay[ESN_WINDOW..ESN_WINDOW + 4].copy_from_slice(&state.replay_window.to_ne_bytes());

    let mut request = Request::new(kind, ACKNOWLEDGE, &info)
        .attribute(
            nl::XFRMA_ALG_AEAD,
            &[
                &name,
                &KEY_BITS.to_ne_bytes(),
                &ICV_BITS.to_ne_bytes(),
                material.expose(),
            ],
        )
        .attribute(nl::XFRMA_REPLAY_ESN_VAL, &[&replay]);
    if let Some(if_id) = if_id {
        request = request.attribute(nl::XFRMA_IF_ID, &[&if_id.to_ne_bytes()]);
    }
    if let Some(encap) = state.encap {
        request = request.attribute(
            nl::XFRMA_ENCAP,
            &[
                &ESP_IN_UDP.to_ne_bytes(),
                &encap.source_port.to_be_bytes(),
                &encap.destination_port.to_be_bytes(),
                &[0; ENCAP_LEN - 6],
            ],
        );
    }
    Ok(LabelledRequest {
        request,
        action: format!("install SA {key}"),
    })
}

/// Builds the request that deletes `_existing`, which was found under `key`.
pub(super) fn delete_request(_existing: &Owned<KernelSa>, key: &StateKey) -> LabelledRequest {
    LabelledRequest {
        request: Request::new(nl::XFRM_MSG_DELSA, ACKNOWLEDGE, &sa_id(key)),
        action: format!("delete SA {key}"),
    }
}

pub(super) fn get_request(key: &StateKey) -> Request {
    Request::new(nl::XFRM_MSG_GETSA, 0, &sa_id(key))
}

fn sa_id(key: &StateKey) -> UserSaId {
    let mut id = UserSaId::default();
    id.destination(&key.destination);
    id.spi = key.spi.get();
    id.proto = libc::IPPROTO_ESP as u8;
    id
}

#[cfg(test)]
mod tests {
    use overlay_syscalls::netlink::wire::HEADER_LEN;

    use super::*;

    const OWNERSHIP: Ownership = Ownership {
        reqid: 7,
        block_priority: 9000,
        policy_priority: 1000,
        port: 4789,
        if_id: 3,
    };

    fn key() -> StateKey {
        StateKey {
            source: "10.0.0.1".parse().unwrap(),
            destination: "10.0.0.2".parse().unwrap(),
            spi: Spi::new(0x1002).unwrap(),
        }
    }

    fn desired_state(mode: StateMode) -> XfrmState {
        XfrmState {
            mode,
            reqid: 7,
            replay_window: 1000,
            hard_byte_limit: Some(1 << 40),
            hard_age_limit: Some(3600),
            encap: None,
            keying: Keying::Keyed(KeyMaterial::new([0x5a; KeyMaterial::LEN])),
        }
    }

    fn body(state: &XfrmState) -> Vec<u8> {
        let Ok(labelled) = install_request(nl::XFRM_MSG_NEWSA, &key(), state) else {
            panic!("cannot build the install request");
        };
        let mut request = labelled.request;
        request.bytes_with_sequence(0)[HEADER_LEN..].to_vec()
    }

    #[test]
    fn xfrm_states_round_trip_without_key_material() {
        for mode in [StateMode::Transport, StateMode::Beet { if_id: 3 }] {
            let desired = desired_state(mode);
            let (found_key, found) = KernelSa::parse(&body(&desired))
                .unwrap()
                .to_own_state(&OWNERSHIP)
                .unwrap();
            assert_eq!(found_key, key());
            assert!(found.eq_ignoring_key(&desired), "{found:?}");
            assert_eq!(found.keying, Keying::Adopted);
        }
    }

    #[test]
    fn esp_in_udp_ports_round_trip_and_are_compared() {
        let mut state = desired_state(StateMode::Transport);
        state.encap = Some(Encap::new(key().spi, 4500));
        assert_eq!(state.encap.map(|encap| encap.source_port), Some(0xc002));
        let mut bytes = body(&state);
        let found = KernelSa::parse(&bytes).unwrap().state;
        assert!(found.eq_ignoring_key(&state), "{found:?}");
        assert!(!found.eq_ignoring_key(&desired_state(StateMode::Transport)));

        // `XFRMA_ENCAP` is the last attribute, and its value starts with the encapsulation type.
        let kind = bytes.len() - ENCAP_LEN;
        bytes[kind] = 7;
        let found = KernelSa::parse(&bytes).unwrap().state;
        assert_eq!((found.mode, found.encap), (StateMode::Other, None));
    }

    #[test]
    fn inbound_sa_with_esp_in_udp_is_detected_as_altered() {
        let mut state = desired_state(StateMode::Beet { if_id: 3 });
        state.encap = Some(Encap::new(key().spi, 4500));
        let found = KernelSa::parse(&body(&state)).unwrap().state;
        assert_eq!(found.mode, StateMode::Other);
    }

    #[test]
    fn sa_key_comparison_detects_difference_in_last_byte() {
        let bytes = body(&desired_state(StateMode::Transport));
        let mut other = [0x5a; KeyMaterial::LEN];
        assert!(has_key(&bytes, &KeyMaterial::new(other)).unwrap());
        other[KeyMaterial::LEN - 1] ^= 1;
        assert!(!has_key(&bytes, &KeyMaterial::new(other)).unwrap());
    }

    #[test]
    fn sa_with_changed_flags_mark_or_selector_is_detected_as_altered() {
        let offset_of_flags = 224 - 8;
        let mut bytes = body(&desired_state(StateMode::Transport));
        bytes[offset_of_flags] = 0;
        let mode = |bytes: &[u8]| KernelSa::parse(bytes).unwrap().state.mode;
        assert_eq!(mode(&bytes), StateMode::Other);

        let mut bytes = body(&desired_state(StateMode::Transport));
        bytes.extend([12, 0, nl::XFRMA_MARK as u8, 0, 1, 0, 0, 0, 1, 0, 0, 0]);
        assert_eq!(mode(&bytes), StateMode::Other);

        let mut bytes = body(&desired_state(StateMode::Beet { if_id: 3 }));
        bytes[0] ^= 1;
        assert_eq!(mode(&bytes), StateMode::Other);
    }

    #[test]
    fn sa_without_algorithm_is_larval_and_not_observed() {
        let bytes = &body(&desired_state(StateMode::Transport))[..XFRM_USER_SA_INFO_LEN];
        let found = KernelSa::parse(bytes).unwrap();
        assert!(found.larval);
        assert!(found.to_own_state(&OWNERSHIP).is_none());
    }

    #[test]
    fn sa_left_by_previous_agent_cannot_be_reinstalled_without_its_key() {
        let mut state = desired_state(StateMode::Transport);
        state.keying = Keying::Adopted;
        let result = install_request(nl::XFRM_MSG_NEWSA, &key(), &state);
        assert!(matches!(result, Err(XfrmError::KeyUnknown(_))));
    }
}
