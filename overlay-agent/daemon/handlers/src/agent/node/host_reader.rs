//! Reads this host's addresses and default route for the supervisor, but only after a change.

use std::{
    net::IpAddr,
    sync::{Arc, Weak},
};

use overlay_cluster::{id::NodeId, member::Contact, replicated::view::ClusterView};
use overlay_kernel::{
    devices::links::LinkError, routing::routing_watch::RoutingWatch, rtnl::Handle,
};
use overlay_node::{failover::DefaultRoute, relocation::HostAddresses};
use overlay_paths::traversal::PeerRoute;
use overlay_primitives::shared_map::SharedMap;

use super::{default_route, host_addresses};

#[derive(Default)]
pub(crate) struct HostReader {
    watch: RoutingWatch,
    last: Option<Reading>,
}

/// A result of [`HostReader::read`], with its arguments.
struct Reading {
    view: Weak<ClusterView>,
    routes: SharedMap<NodeId, PeerRoute>,
    families: Contact,
    vtep: Option<IpAddr>,
    result: (HostAddresses, Option<DefaultRoute>),
}

impl HostReader {
    /// Returns the results of [`host_addresses::read_for_contact`] and [`default_route::read`].
    pub(crate) async fn read(
        &mut self,
        view: &Arc<ClusterView>,
        routes: &SharedMap<NodeId, PeerRoute>,
        families: &Contact,
        vtep: Option<IpAddr>,
    ) -> Result<(HostAddresses, Option<DefaultRoute>), LinkError> {
        let has_changed = self.watch.has_changed();
        self.last.take_if(|last| {
            has_changed
                || last.view.as_ptr() != Arc::as_ptr(view)
                || (&last.routes, &last.families, last.vtep) != (routes, families, vtep)
        });
        if let Some(last) = &self.last {
            return Ok(last.result.clone());
        }
        let handle = Handle::open()?;
        let host = host_addresses::read_for_contact(&handle, view, routes, families).await?;
        let route = match vtep.zip(view.peers.get(&view.node)) {
            Some((vtep, own)) => default_route::read(&handle, vtep, own.index).await,
            None => None,
        };
        self.last = Some(Reading {
            view: Arc::downgrade(view),
            routes: routes.clone(),
            families: families.clone(),
            vtep,
            result: (host.clone(), route),
        });
        Ok((host, route))
    }
}
