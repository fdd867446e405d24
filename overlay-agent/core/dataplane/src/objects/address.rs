//! IP addresses assigned to the agent's own devices.

use std::{fmt, net::IpAddr};

use super::{Change, Drift};

/// An IP address on one of the agent's devices. It has host scope, so the kernel never selects it
/// as a source address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceAddress {
    pub device: String,
    pub address: IpAddr,
    pub prefix_length: u8,
}

impl fmt::Display for Change<DeviceAddress> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, preposition) = match self {
            Self::Set(..) => ("add", "to"),
            Self::Remove(_) => ("remove", "from"),
        };
        let DeviceAddress {
            device,
            address,
            prefix_length,
        } = self.key();
        write!(f, "{verb} {address}/{prefix_length} {preposition} {device}")
    }
}

pub fn alarm(it: &DeviceAddress, drift: Drift<'_, ()>) -> Option<String> {
    Some(format!(
        "address {}/{} of {} {drift}",
        it.address, it.prefix_length, it.device
    ))
}
