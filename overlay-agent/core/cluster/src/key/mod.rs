//! Key management: the cluster's epochs and the derivation of IPsec keys. The crate `key-rotation`
//! replaces the keys.

pub mod digest;
pub mod epochs;
pub mod schedule;
pub mod sealed;

use std::time::Duration;

/// The number of packets after which the kernel deletes an outbound SA. Nodes replace the SA long
/// before that, unless an agent is down.
pub const HARD_PACKET_LIMIT: u64 = (1 << 32) - (1 << 24);

/// The default time after which the kernel deletes an SA. Nodes replace the SA at half of that age,
/// unless an agent is down.
pub const DEFAULT_MAX_AGE: Duration = Duration::from_secs(7 * 24 * 3600);
