//! The maps `device_flags`, `client_usage` and `total_usage`, which record how the local endpoints
//! use services.

use bytemuck::{Pod, Zeroable};

/// Value of `device_flags`: an interface index, and the kinds of connections that its endpoint has
/// had. The data path skips the connection tables for an endpoint without flags.
///
/// The map is an array, so devices can share an entry. A shared entry has the flags of all of them.
pub struct DeviceFlags;

impl DeviceFlags {
    /// Number of entries in `device_flags`.
    pub const SLOTS: usize = 1 << 12;
    /// The endpoint has had an entry in `connections`.
    pub const CLIENT: u64 = 1 << 0;
    /// The endpoint is a gateway that has forwarded connections of external clients.
    pub const INGRESS: u64 = 1 << 1;
    /// The endpoint is a backend that has received connections of external clients.
    pub const PUBLISHED: u64 = 1 << 2;
    /// The endpoint has had a direct connection whose source port was translated.
    pub const MOVED: u64 = 1 << 4;
    /// Several devices have used the entry at the same time, so its flags are never reset.
    pub const SHARED: u64 = 1 << 3;

    /// Returns the index of a device's entry.
    #[inline(always)]
    pub const fn slot(ifindex: u32) -> u32 {
        ifindex % Self::SLOTS as u32
    }

    /// Returns an entry for the device `ifindex` with these flags.
    #[inline(always)]
    pub const fn entry(ifindex: u32, flags: u64) -> u64 {
        (ifindex as u64) << 32 | flags
    }
}

/// Value of `total_usage`, which has one entry.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct TotalUsage {
    /// The sum of the counts in `client_usage`.
    pub held: u64,
    /// The next entry of `connections` to check for expiry.
    pub cursor: u64,
}

/// The per-endpoint quota for `connections`.
///
/// The `client_usage` map counts the entries of each endpoint. Its key is the interface index of
/// the endpoint's host-side device, and its value is a `u64`.
pub struct Quota;

impl Quota {
    /// Maximum number of entries in `client_usage`.
    pub const MOST_CLIENTS: usize = 65_536;
    /// An endpoint may hold this many entries for each entry that remains free.
    const HELD_PER_FREE: u64 = 3;

    /// Returns whether an endpoint that holds `held` entries may add one, when all endpoints
    /// together hold `total` of the `capacity` entries.
    ///
    /// The quota shrinks as the table fills. One endpoint can hold three quarters of the table, and
    /// the next one three quarters of the rest, so some entries always remain for the other endpoints.
    #[inline(always)]
    pub const fn admits(held: u64, total: u64, capacity: u64) -> bool {
        held < Self::HELD_PER_FREE * capacity.saturating_sub(total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_endpoints_leave_entries_for_a_new_endpoint() {
        for (greedy, expected_free) in [(1, 25_000), (2, 14_284), (10, 3_220)] {
            let mut held = 0;
            while Quota::admits(held, held * greedy, 100_000) {
                held += 1;
            }
            assert_eq!(100_000 - held * greedy, expected_free);
            assert!(Quota::admits(0, held * greedy, 100_000));
        }
    }
}
