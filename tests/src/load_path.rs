//! The two ends of a generated load.

use std::net::{IpAddr, SocketAddr};

use crate::lab::Netns;

/// The port on which the backend of a service listens.
pub const BACKEND_PORT: u16 = 8080;

/// The client and the server between which a load runs.
#[derive(Debug, Clone, Copy)]
pub struct LoadPath<'a> {
    pub client: &'a Netns,
    pub server: &'a Netns,
    /// The server's IP address.
    pub address: IpAddr,
    /// A service address that the client uses instead of the server's address. If set, the server
    /// listens on [`BACKEND_PORT`].
    pub service: Option<SocketAddr>,
}

impl LoadPath<'_> {
    pub fn bind_address(self) -> (IpAddr, u16) {
        (self.address, self.service.map_or(0, |_| BACKEND_PORT))
    }
}
