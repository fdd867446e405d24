//! Collects the consequences of the route search until its caller acts on them.

use std::{collections::BTreeSet, mem::take};

use overlay_cluster::id::NodeId;

/// The changes that the caller of a [`Traversal`](super::Traversal) has not taken yet.
#[derive(Debug, Default)]
pub struct PathChanges {
    pub(super) stored: bool,
    routes: bool,
    pub(super) recovered: Vec<NodeId>,
    pub(super) moved: BTreeSet<NodeId>,
}

impl PathChanges {
    /// Records a change that affects the data plane, and therefore also the stored routes.
    pub(super) const fn mark_routes(&mut self) {
        (self.stored, self.routes) = (true, true);
    }

    /// Returns whether the routes, the relays or
    /// [`has_address_rows`](super::Traversal::has_address_rows) may have changed since the last call.
    /// The data plane depends on no other result of the search.
    pub fn take_routes(&mut self) -> bool {
        take(&mut self.routes)
    }

    /// Returns whether the [stored routes](super::Traversal::stored) or this node's
    /// [addresses](super::Traversal::own_addresses) may have changed since the last call.
    pub fn take_stored(&mut self) -> bool {
        take(&mut self.stored)
    }

    /// Removes and returns the peers whose earlier connections are probably dead: those that respond
    /// again after a failure, at another address, or from a new agent process.
    pub fn take_recovered(&mut self) -> Vec<NodeId> {
        take(&mut self.recovered)
    }

    /// Removes and returns the peers whose route has a new address, and the managers that see this
    /// node at a new address. Their connections are dead, although nothing has closed them.
    pub fn take_moved(&mut self) -> BTreeSet<NodeId> {
        take(&mut self.moved)
    }
}
