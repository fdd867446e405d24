//! Sets up a node's TLS from its stored membership.

use std::sync::Arc;

use overlay_paths::traversal::StoredRoutes;
use overlay_storage::membership::StoredMembership;
use overlay_transport::{
    control::{client::ControlClient, limits::ClientLimits},
    members::LiveMembers,
    tls::{Tls, TlsIdentity},
};

use crate::error::StartError;

/// A control client, and the parts of its TLS configuration that change while the node runs.
pub(crate) struct NodeTls {
    pub identity: Arc<TlsIdentity>,
    pub members: Arc<LiveMembers>,
    pub client: ControlClient,
}

impl NodeTls {
    pub fn new(stored: &StoredMembership, routes: StoredRoutes) -> Result<Self, StartError> {
        let identity = Arc::new(TlsIdentity::new(stored.key.clone(), &stored.certificate)?);
        let members = Arc::new(LiveMembers::new(&stored.view));
        let clock = Arc::new(crate::clock::TlsClock);
        let tls = Tls::new(identity.clone(), members.clone(), clock);
        let client = ControlClient::new(tls, ClientLimits::default())?;
        client.dialer.set_routes(routes);
        Ok(Self {
            identity,
            members,
            client,
        })
    }
}
