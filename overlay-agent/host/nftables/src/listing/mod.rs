//! Parses [`nftables`] and [`iptables`] listings into the model of [`overlay_dataplane::firewall`], and encodes the overlay's
//! accept rules for both tools.

pub mod iptables;
pub mod nftables;

#[cfg(test)]
mod tests;
