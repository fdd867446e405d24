//! Encodes XFRM policy requests and parses the kernel's policy messages.

use std::net::IpAddr;

use netlink_packet_core::Emitable;
use netlink_packet_xfrm::{
    Address, LifetimeConfig, Mark, Selector, UserPolicyId, UserPolicyInfo, UserTemplate,
    XFRM_USER_POLICY_INFO_LEN, XFRM_USER_TEMPLATE_LEN, constants as nl,
};
use overlay_dataplane::objects::{Policy, PolicyAction, PolicyKey};
use overlay_ebpf::abi::Spi;
use overlay_primitives::ownership::{self, Owned, Ownership as _};
use overlay_syscalls::netlink::wire::{Request, attributes, u32_at};

use super::{
    LabelledRequest, Ownership, XfrmError, malformed,
    socket::ACKNOWLEDGE,
    states::{host_prefix_len, to_ip_addr},
};

/// An XFRM policy as reported by the kernel, which may belong to any software.
#[derive(Debug, Clone)]
pub(super) struct KernelPolicy {
    pub(super) info: UserPolicyInfo,
    pub(super) mark: Mark,
    pub(super) if_id: u32,
    pub(super) templates: Vec<UserTemplate>,
}

impl KernelPolicy {
    pub(super) fn parse(body: &[u8]) -> Result<Self, XfrmError> {
        const OBJECT_KIND: &str = "an XFRM policy";
        let info = UserPolicyInfo::parse(body).map_err(|error| malformed(OBJECT_KIND, error))?;
        let rest = body
            .get(XFRM_USER_POLICY_INFO_LEN..)
            .ok_or_else(|| malformed(OBJECT_KIND, "the data is truncated"))?;
        let mut found = Self {
            info,
            mark: Mark::default(),
            if_id: 0,
            templates: Vec::new(),
        };
        for attribute in attributes(rest) {
            let (kind, value) = attribute?;
            match kind {
                nl::XFRMA_MARK => {
                    found.mark =
                        Mark::parse(value).map_err(|error| malformed(OBJECT_KIND, error))?;
                }
                nl::XFRMA_IF_ID => found.if_id = u32_at(value, 0).unwrap_or(0),
                nl::XFRMA_TMPL => {
                    found.templates = value
                        .as_chunks::<XFRM_USER_TEMPLATE_LEN>()
                        .0
                        .iter()
                        .map(|template| UserTemplate::parse(template))
                        .collect::<Result<_, _>>()
                        .map_err(|error| malformed(OBJECT_KIND, error))?;
                }
                _ => {}
            }
        }
        Ok(found)
    }

    /// Converts the policy to the reconciler's types if it belongs to the overlay.
    pub(super) fn to_own_policy(&self, ownership: &Ownership) -> Option<(PolicyKey, Policy)> {
        let key = self.key().filter(|_| self.is_ours(ownership))?;
        let block = self.is_block();
        let action = if !self.has_default_options() {
            PolicyAction::Other
        } else if block {
            PolicyAction::Block
        } else {
            self.encrypt_action(&key).unwrap_or(PolicyAction::Other)
        };
        Some((
            key,
            Policy {
                priority: self.info.priority,
                action,
            },
        ))
    }

    pub(super) fn has_reqid(&self, reqid: u32) -> bool {
        self.templates
            .iter()
            .any(|template| template.reqid == reqid)
    }

    fn is_block(&self) -> bool {
        self.info.action == nl::XFRM_POLICY_BLOCK && self.templates.is_empty()
    }

    /// Returns whether the policy has no `if_id`, flags, sharing mode or lifetime limits.
    fn has_default_options(&self) -> bool {
        self.if_id == 0
            && self.info.flags == 0
            && self.info.share == 0
            && self.info.lifetime_cfg == LifetimeConfig::default()
    }

    fn encrypt_action(&self, key: &PolicyKey) -> Option<PolicyAction> {
        let [template] = self.templates.as_slice() else {
            return None;
        };
        if self.info.action != nl::XFRM_POLICY_ALLOW {
            return None;
        }
        let spi = Spi::new(template.id.spi).ok()?;
        let expected = self::template(key.source, key.destination?, spi, template.reqid);
        (*template == expected).then_some(PolicyAction::Encrypt {
            spi,
            reqid: template.reqid,
        })
    }

    /// Returns the policy's key, or `None` if a [`PolicyKey`] cannot represent the selector.
    fn key(&self) -> Option<PolicyKey> {
        let found = &self.info.selector;
        let source = to_ip_addr(&found.saddr, found.family)?;
        let destination = (found.prefixlen_d != 0)
            .then(|| to_ip_addr(&found.daddr, found.family))
            .flatten();
        let udp_port = (found.proto == libc::IPPROTO_UDP as u8).then_some(found.dport);
        let key = PolicyKey {
            source,
            destination,
            udp_port,
            mark: self.mark.value,
            mark_mask: self.mark.mask,
        };
        (selector(&key) == *found).then_some(key)
    }
}

impl ownership::Ownership for KernelPolicy {
    type Evidence<'a> = &'a Ownership;

    /// An encryption policy has the overlay's reqid in a template. A block policy has no template, so
    /// it must have the overlay's priority and its whole selector: from one address to the VXLAN port
    /// of any address, on no XFRM interface.
    fn is_ours(&self, values: &Ownership) -> bool {
        let is_own_block = |key: PolicyKey| {
            self.info.action == nl::XFRM_POLICY_BLOCK
                && self.info.priority == values.block_priority
                && (key.destination, key.udp_port, self.if_id) == (None, Some(values.port), 0)
        };
        self.info.direction == nl::XFRM_POLICY_OUT
            && (self.key()).is_some_and(|key| self.has_reqid(values.reqid) || is_own_block(key))
    }
}

fn selector(key: &PolicyKey) -> Selector {
    let mut selector = Selector::default();
    selector.source_prefix(&key.source, host_prefix_len(key.source));
    if let Some(destination) = key.destination {
        selector.destination_prefix(&destination, host_prefix_len(destination));
    }
    if let Some(port) = key.udp_port {
        selector.proto = libc::IPPROTO_UDP as u8;
        selector.dport = port;
        selector.dport_mask = u16::MAX;
    }
    selector
}

/// Builds a template that requires transport-mode ESP with exactly this SA.
fn template(source: IpAddr, destination: IpAddr, spi: Spi, reqid: u32) -> UserTemplate {
    let mut template = UserTemplate::default();
    template.source(&source);
    template.destination(&destination);
    template.protocol(libc::IPPROTO_ESP as u8);
    template.mode(nl::XFRM_MODE_TRANSPORT);
    template.spi(spi.get());
    template.reqid(reqid);
    template.optional(false);
    template
}

/// Builds the request that adds an outbound policy. The kernel rejects it if the selector is in use.
pub(super) fn add_request(key: &PolicyKey, policy: &Policy) -> Result<LabelledRequest, XfrmError> {
    install_request(nl::XFRM_MSG_NEWPOLICY, key, policy)
}

/// Builds the request that overwrites `_existing`, which was found under `key`.
pub(super) fn replace_request(
    _existing: &Owned<KernelPolicy>,
    key: &PolicyKey,
    policy: &Policy,
) -> Result<LabelledRequest, XfrmError> {
    install_request(nl::XFRM_MSG_UPDPOLICY, key, policy)
}

fn install_request(
    kind: u16,
    key: &PolicyKey,
    policy: &Policy,
) -> Result<LabelledRequest, XfrmError> {
    let mut info = UserPolicyInfo {
        selector: selector(key),
        priority: policy.priority,
        direction: nl::XFRM_POLICY_OUT,
        action: nl::XFRM_POLICY_ALLOW,
        ..UserPolicyInfo::default()
    };
    let invalid_config = || XfrmError::InvalidConfig(format!("policy {key}"));
    let template = match policy.action {
        PolicyAction::Block => {
            info.action = nl::XFRM_POLICY_BLOCK;
            None
        }
        PolicyAction::Encrypt { spi, reqid } => {
            let destination = key.destination.ok_or_else(invalid_config)?;
            Some(template(key.source, destination, spi, reqid))
        }
        PolicyAction::Other => return Err(invalid_config()),
    };
    let mut request = with_mark(Request::new(kind, ACKNOWLEDGE, &info), key);
    if let Some(template) = template {
        request = request.attribute(nl::XFRMA_TMPL, &[&to_bytes(&template)]);
    }
    Ok(LabelledRequest {
        request,
        action: format!("install policy {key}"),
    })
}

/// Builds the request that deletes `_existing`, which was found under `key`.
pub(super) fn delete_request(_existing: &Owned<KernelPolicy>, key: &PolicyKey) -> LabelledRequest {
    LabelledRequest {
        request: with_mark(
            Request::new(nl::XFRM_MSG_DELPOLICY, ACKNOWLEDGE, &policy_id(key)),
            key,
        ),
        action: format!("delete policy {key}"),
    }
}

pub(super) fn get_request(key: &PolicyKey) -> Request {
    with_mark(
        Request::new(nl::XFRM_MSG_GETPOLICY, 0, &policy_id(key)),
        key,
    )
}

fn policy_id(key: &PolicyKey) -> UserPolicyId {
    UserPolicyId {
        selector: selector(key),
        index: 0,
        direction: nl::XFRM_POLICY_OUT,
    }
}

/// Adds the mark, which is part of a policy's identity. Without the attribute, the kernel assumes
/// mark 0 and mask 0.
fn with_mark(request: Request, key: &PolicyKey) -> Request {
    if key.mark == 0 && key.mark_mask == 0 {
        return request;
    }
    let mark = Mark {
        value: key.mark,
        mask: key.mark_mask,
    };
    request.attribute(nl::XFRMA_MARK, &[&to_bytes(&mark)])
}

fn to_bytes(value: &impl Emitable) -> Vec<u8> {
    let mut bytes = vec![0; value.buffer_len()];
    value.emit(&mut bytes);
    bytes
}

/// Returns whether `address` is inside the prefix `network/length`.
pub(super) fn prefix_contains(network: &Address, length: u8, address: IpAddr) -> bool {
    let (network, address) = match address {
        IpAddr::V4(address) => (
            u128::from(u32::from(network.to_ipv4())) << 96,
            u128::from(u32::from(address)) << 96,
        ),
        IpAddr::V6(address) => (u128::from(network.to_ipv6()), u128::from(address)),
    };
    let mask = u128::MAX.checked_shl(128 - u32::from(length)).unwrap_or(0);
    network & mask == address & mask
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNERSHIP: Ownership = Ownership {
        reqid: 7,
        block_priority: 9000,
        policy_priority: 1000,
        port: 4789,
        if_id: 3,
    };

    fn round_trip(key: &PolicyKey, policy: &Policy) -> KernelPolicy {
        let Ok(labelled) = install_request(nl::XFRM_MSG_NEWPOLICY, key, policy) else {
            panic!("cannot build the install request");
        };
        let mut request = labelled.request;
        let bytes = request.bytes_with_sequence(0);
        KernelPolicy::parse(&bytes[overlay_syscalls::netlink::wire::HEADER_LEN..]).unwrap()
    }

    fn encrypt_policy() -> (PolicyKey, Policy) {
        let key = PolicyKey {
            source: "2001:db8::1".parse().unwrap(),
            destination: Some("2001:db8::2".parse().unwrap()),
            udp_port: None,
            mark: 0x10_0000,
            mark_mask: 0xff_0000,
        };
        let spi = Spi::new(0x3001).unwrap();
        let action = PolicyAction::Encrypt { spi, reqid: 7 };
        let policy = Policy {
            priority: 1000,
            action,
        };
        (key, policy)
    }

    fn block_policy() -> (PolicyKey, Policy) {
        let key = PolicyKey {
            source: "192.0.2.1".parse().unwrap(),
            destination: None,
            udp_port: Some(4789),
            mark: 0,
            mark_mask: 0,
        };
        let policy = Policy {
            priority: 9000,
            action: PolicyAction::Block,
        };
        (key, policy)
    }

    #[test]
    fn xfrm_policies_round_trip() {
        for (key, policy) in [encrypt_policy(), block_policy()] {
            assert_eq!(
                round_trip(&key, &policy).to_own_policy(&OWNERSHIP),
                Some((key, policy))
            );
        }
    }

    #[test]
    fn xfrm_policy_with_optional_template_is_detected_as_altered() {
        let (key, policy) = encrypt_policy();
        let mut found = round_trip(&key, &policy);
        found.templates[0].optional = 1;
        let (_, policy) = found.to_own_policy(&OWNERSHIP).unwrap();
        assert_eq!(policy.action, PolicyAction::Other);
    }

    #[test]
    fn foreign_xfrm_block_policy_is_not_recognized_as_own() {
        let (key, mut policy) = block_policy();
        policy.priority = 10;
        assert_eq!(round_trip(&key, &policy).to_own_policy(&OWNERSHIP), None);
    }

    #[test]
    fn prefix_contains_handles_both_families_and_zero_length() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let net = |text: &str| Address::from_ip(&ip(text));
        assert!(prefix_contains(&net("10.0.0.0"), 8, ip("10.9.9.9")));
        assert!(!prefix_contains(&net("10.0.0.0"), 8, ip("11.0.0.0")));
        assert!(prefix_contains(&net("0.0.0.0"), 0, ip("11.0.0.0")));
        assert!(prefix_contains(&net("2001:db8::"), 32, ip("2001:db8:1::1")));
        assert!(prefix_contains(&net("2001:db8::1"), 128, ip("2001:db8::1")));
        assert!(!prefix_contains(
            &net("2001:db8::1"),
            128,
            ip("2001:db8::2")
        ));
    }
}
