//! Runs the checks of `encrypted_underlays` on the underlays whose drivers only one user-mode
//! kernel has, Linux 6.12.

use anyhow::Result;
use overlay_tests::lab::Family;

use crate::encrypted_underlays::{check_underlays, kind::Kind};

const UNDERLAYS: [Kind; 3] = [Kind::Bond, Kind::WireGuard, Kind::Ppp];

#[test]
fn guarantees_hold_on_bond_wireguard_and_ppp_over_ipv4() -> Result<()> {
    check_underlays(Family::V4, &UNDERLAYS)
}

#[test]
fn guarantees_hold_on_bond_wireguard_and_ppp_over_ipv6() -> Result<()> {
    check_underlays(Family::V6, &UNDERLAYS)
}
