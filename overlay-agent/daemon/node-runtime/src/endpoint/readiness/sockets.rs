//! Checks on which ports of its services a backend listens.

use std::{
    collections::BTreeSet,
    io,
    net::IpAddr,
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use overlay_kernel::namespaces::{interception::may_intercept, listeners::Listeners};
use overlay_node::LocalBackend;
use overlay_primitives::address::port::Protocol;
use overlay_service::readiness::{Faults, closed_targets};

/// How long the result of [`may_intercept`] is reused. It costs far more than a socket lookup.
const INTERCEPTION_TTL: Duration = Duration::from_secs(2);

/// The results of earlier checks of one backend that make the next check cheaper.
#[derive(Debug, Default)]
pub struct SocketCache {
    /// The open ports that were found in port ranges.
    open_ports: BTreeSet<(Protocol, u16)>,
    interception: Option<(bool, Instant)>,
}

impl SocketCache {
    /// Returns the closed targets for each of the backend's services, and any error that occurred.
    /// A port whose state is unknown counts as open. Must be called in the backend's network
    /// namespace.
    pub fn check(&mut self, backend: &LocalBackend) -> (Vec<Faults>, Option<io::Error>) {
        let all_open = || vec![Faults::new(); backend.services.len()];
        let mut listeners = match Listeners::open(&backend.interface) {
            Ok(listeners) => listeners,
            Err(error) => return (all_open(), Some(error)),
        };
        let hints = std::mem::take(&mut self.open_ports);
        let mut last_error = None;
        let closed = backend.services.iter().map(|service| {
            let ports = &service.attributes.ports;
            closed_targets(ports, &backend.addresses, |address, protocol, range| {
                let found = self.has_socket(&mut listeners, &hints, address, protocol, range);
                found.unwrap_or_else(|error| {
                    last_error = Some(error);
                    true
                })
            })
        });
        let closed: Vec<_> = closed.collect();
        let is_any_closed = closed.iter().any(|faults| !faults.is_empty());
        match is_any_closed && self.may_intercept(listeners.interface, &backend.addresses) {
            true => (all_open(), last_error),
            false => (closed, last_error),
        }
    }

    fn has_socket(
        &mut self,
        listeners: &mut Listeners,
        hints: &BTreeSet<(Protocol, u16)>,
        address: IpAddr,
        protocol: Protocol,
        ports: RangeInclusive<u16>,
    ) -> io::Result<bool> {
        let (first, last) = (*ports.start(), *ports.end());
        if first == last {
            return listeners.accepts(address, protocol, first);
        }
        let hint = hints.range((protocol, first)..=(protocol, last)).next();
        let open = match hint {
            Some(&(_, port)) if listeners.accepts(address, protocol, port)? => Some(port),
            _ => listeners.find(address, protocol, ports)?,
        };
        self.open_ports.extend(open.map(|port| (protocol, port)));
        Ok(open.is_some())
    }

    fn may_intercept(&mut self, interface: u32, addresses: &[IpAddr]) -> bool {
        self.interception
            .take_if(|(_, at)| at.elapsed() > INTERCEPTION_TTL);
        let detect = || (may_intercept(interface, addresses), Instant::now());
        self.interception.get_or_insert_with(detect).0
    }
}
