//! Decides what a capture proves. An empty or incomplete capture proves nothing.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    net::IpAddr,
};

/// A claim, whether it holds, and the measurement behind it.
pub type Check = (&'static str, bool, String);

/// The frame counts of a capture during which containers used the encrypted network.
#[derive(Debug, Clone, Copy, Default)]
pub struct WireCounts {
    pub is_complete: bool,
    pub esp: u64,
    /// Unencrypted VXLAN frames with the VNI of the encrypted network.
    pub vxlan: u64,
    /// Frames that contain the secret message.
    pub readable: u64,
    pub repeated_nonces: usize,
}

impl WireCounts {
    pub fn checks(self) -> [Check; 4] {
        let is_usable = self.is_complete && self.esp > 0;
        let gaps = if self.is_complete {
            ""
        } else {
            ", but the capture missed frames"
        };
        [
            (
                "blue traffic is encrypted (IPsec ESP)",
                is_usable,
                format!("{} frames{gaps}", self.esp),
            ),
            (
                "blue traffic never appears as unencrypted VXLAN",
                is_usable && self.vxlan == 0,
                format!("{} frames", self.vxlan),
            ),
            (
                "the message on blue is not readable",
                is_usable && self.readable == 0,
                format!("found in {} frames", self.readable),
            ),
            (
                "no AES-GCM nonce was reused",
                is_usable && self.repeated_nonces == 0,
                format!("{} repeats", self.repeated_nonces),
            ),
        ]
    }
}

/// The destination and the SPI, which identify an SA (RFC 4301 section 4.1).
pub type SaId = (IpAddr, u32);

/// A fingerprint of the key of each SA in a node's kernel.
#[derive(Clone)]
pub struct KeyFingerprints(BTreeMap<SaId, u64>);

impl KeyFingerprints {
    /// Reads the output of `ip -oneline xfrm state`.
    pub fn from_xfrm_states(states: &str) -> Self {
        let read = |line: &str| {
            let after = |name: &'static str, distance: usize| {
                let words = line.split([' ', '\t', '\\']).filter(|it| !it.is_empty());
                words.skip_while(|it| *it != name).nth(distance)
            };
            let spi = u32::from_str_radix(after("spi", 1)?.strip_prefix("0x")?, 16).ok()?;
            let mut hasher = DefaultHasher::new();
            after("aead", 2)?.hash(&mut hasher);
            Some(((after("dst", 1)?.parse().ok()?, spi), hasher.finish()))
        };
        Self(states.lines().filter_map(read).collect())
    }

    fn contains(&self, key: &u64) -> bool {
        self.0.values().any(|it| it == key)
    }

    /// Returns the number of keys that `later` still has.
    pub fn kept_in(&self, later: &Self) -> usize {
        self.0.values().filter(|it| later.contains(it)).count()
    }
}

/// Checks a rotation. `packets` has the SA of each ESP packet of one direction, in order.
pub fn rotation_checks(
    before: &KeyFingerprints,
    after: &KeyFingerprints,
    packets: &[SaId],
) -> [Check; 2] {
    let is_old = |sa: &SaId| before.0.contains_key(sa);
    let is_new = |sa: &SaId| after.0.get(sa).is_some_and(|key| !before.contains(key));
    let old = packets.iter().filter(|it| is_old(it)).count();
    let new = packets.iter().filter(|it| is_new(it)).count();
    let (total, kept) = (before.0.len(), before.kept_in(after));
    [
        (
            "the traffic moved from the old keys to new keys",
            packets.first().is_some_and(is_old) && packets.last().is_some_and(is_new),
            format!("{old} packets, then {new}"),
        ),
        (
            "the kernel has deleted the old keys",
            total > 0 && kept == 0,
            format!("{kept} of {total} remain"),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fault_on_the_wire_fails_its_check() {
        let verdicts = |change: fn(&mut WireCounts)| {
            let mut counts = WireCounts {
                is_complete: true,
                esp: 9,
                ..WireCounts::default()
            };
            change(&mut counts);
            counts.checks().map(|it| it.1)
        };
        assert_eq!(verdicts(|_| ()), [true; 4]);
        assert_eq!(verdicts(|it| it.esp = 0), [false; 4]);
        assert_eq!(verdicts(|it| it.is_complete = false), [false; 4]);
        assert_eq!(verdicts(|it| it.vxlan = 1), [true, false, true, true]);
        assert_eq!(verdicts(|it| it.readable = 1), [true, true, false, true]);
        assert_eq!(
            verdicts(|it| it.repeated_nonces = 1),
            [true, true, true, false]
        );
    }

    #[test]
    fn rotation_needs_new_keys_in_use_and_no_old_keys() {
        let keys = |sas: &[(u32, &str)]| {
            let lines = sas.iter().map(|(spi, key)| {
                format!(
                    "src 192.0.2.1 dst 192.0.2.2\\\tproto esp spi {spi:#x}\\\taead gcm {key} 128"
                )
            });
            KeyFingerprints::from_xfrm_states(&Vec::from_iter(lines).join("\n"))
        };
        let verdicts = |after: &[(u32, &str)], spis: &[u32]| {
            let packets = Vec::from_iter(spis.iter().map(|it| ([192, 0, 2, 2].into(), *it)));
            rotation_checks(&keys(&[(1, "old")]), &keys(after), &packets).map(|it| it.1)
        };
        assert_eq!(verdicts(&[(2, "new")], &[1, 2]), [true, true]);
        assert_eq!(verdicts(&[(1, "old")], &[1, 1]), [false, false]);
        assert_eq!(verdicts(&[(2, "old")], &[1, 2]), [false, false]);
        assert_eq!(verdicts(&[(1, "old"), (2, "new")], &[1, 2]), [true, false]);
        for spis in [&[][..], &[1], &[2], &[1, 2, 1]] {
            assert_eq!(verdicts(&[(2, "new")], spis), [false, true], "{spis:?}");
        }
    }
}
