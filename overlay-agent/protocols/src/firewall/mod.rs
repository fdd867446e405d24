//! Parses [`nftables`] and [`iptables`] listings into the model of [`overlay_core::firewall`], and encodes the overlay's
//! accept rules for both tools.

use std::{net::IpAddr, ops::RangeInclusive};

pub mod iptables;
pub mod nftables;

/// Parses an address or a prefix in CIDR notation.
fn parse_address_range(text: &str) -> Option<RangeInclusive<IpAddr>> {
    match text.parse::<ipnet::IpNet>() {
        Ok(prefix) => Some(prefix.network()..=prefix.broadcast()),
        Err(_) => text.parse().ok().map(|address| address..=address),
    }
}

#[cfg(test)]
mod tests;
