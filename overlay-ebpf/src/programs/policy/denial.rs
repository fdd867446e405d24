//! Counts denials in `policy_denials`, from which the agent reports them with names.

use overlay_ebpf::{
    abi::{PolicyConnection as Flags, PolicyDenialKey, PolicyPacket, PolicyTarget, ReportTable},
    packet::policy_tuple::PolicyTuple,
};

use super::eviction;
use crate::programs::{atomic, maps, report_quota, subprog::Bool, words};

#[inline(always)]
pub const fn is_audit(packet: &PolicyPacket) -> bool {
    packet.target.flags & PolicyTarget::AUDIT != 0
}

/// Global function that records the denial of a connection with these flags. Returns whether the
/// packet passes nevertheless, because the endpoint or the path to its host is only audited.
#[unsafe(export_name = "record_policy_denial")]
#[inline(never)]
pub extern "C" fn record(flags: u32) -> Bool {
    let is_evicted = eviction::is_evicted_reply(flags).is_true();
    let Some(packet) = maps::policy_packet(0) else {
        return Bool::False;
    };
    let is_audit = is_audit(packet) | (flags as u8 & (Flags::HOST_ONLY | Flags::AUDITED) != 0);
    let (ends, key) = (&packet.tuple.ends, &mut packet.denial);
    let (local, remote) = (&ends[PolicyTuple::LOCAL], &ends[PolicyTuple::REMOTE]);
    let (port, direction) = match flags as u8 & Flags::INBOUND {
        0 => (remote.port, 0),
        _ => (local.port, PolicyDenialKey::INGRESS),
    };
    words::copy(&local.address, &mut key.local);
    words::copy(&remote.address, &mut key.remote);
    // The port of an echo reply is an identifier, which would give each ping its own entry. The
    // port of any other reply is ephemeral.
    let is_reply = is_evicted | packet.tuple.has(PolicyTuple::ECHO_REPLY);
    key.port = port as u16 * u16::from(!is_reply);
    key.protocol = packet.tuple.protocol;
    key.flags = direction
        | u8::from(is_audit) * PolicyDenialKey::AUDIT
        | u8::from(is_evicted) * PolicyDenialKey::EVICTED;
    let count = maps::known_denial(key).or_else(|| {
        report_quota::charge(ReportTable::Denials, key.endpoint.vni, key.sender())?;
        maps::policy_denial(key)
    });
    if let Some(count) = count {
        atomic::add(count, 1);
    }
    is_audit.into()
}
