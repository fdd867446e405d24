//! Maintains the list of the members that may relay, and reports the peers that need a relay.

use std::{collections::BTreeSet, sync::Arc};

use overlay_api::{ApiError, Code, node::AllowedRelays, status::Problem};
use overlay_cluster::replicated::row_error::check_min_release;
use overlay_control::member::CommandProposalError;
use overlay_node::NodeMachine;
use overlay_node_runtime::{NodeRuntime, api_errors as errors};
use overlay_paths::traversal::Relays;
use overlay_primitives::{
    diagnostic::{ProblemCode, Subject},
    text::name_list::abbreviate,
};

use crate::agent::cluster::{
    lookup::{visible_rows, write_rows},
    nodes::find_node,
};

/// Maximum number of node names listed in a message.
const MAX_LISTED_NODES: usize = 5;

/// Handles one API call about the relays.
pub struct RelayApi {
    pub(crate) runtime: Arc<NodeRuntime>,
}

impl RelayApi {
    pub(crate) fn allowed_relays(&self) -> Result<AllowedRelays, ApiError> {
        Ok(self.to_names(&Relays::from_rows(&visible_rows(&self.runtime))))
    }

    pub(crate) async fn set_allowed_relays(
        &self,
        request: AllowedRelays,
    ) -> Result<AllowedRelays, ApiError> {
        let runtime = &self.runtime;
        let names = BTreeSet::from_iter(request.nodes);
        if names.len() > Relays::MAX {
            return Err(ApiError::new(
                Code::BadRequest,
                format!(
                    "cannot allow {} relays, because the limit is {}",
                    names.len(),
                    Relays::MAX
                ),
                "list only a few nodes that all others can reach",
            ));
        }
        let nodes = names.iter().map(|name| Ok(find_node(runtime, name)?.id));
        let row = Relays {
            nodes: nodes.collect::<Result<_, ApiError>>()?,
        };
        let view = runtime.view();
        let members = row.nodes.iter().filter_map(|it| view.peers.get(it));
        check_min_release(
            members.map(|it| (&it.name, &it.contact.software)),
            Relays::MIN_RELEASE,
        )
        .map_err(|error| errors::from_proposal(&CommandProposalError::Log(error.into())))?;
        write_rows(
            runtime,
            row.to_row_write(&visible_rows(runtime)),
            visible_rows,
        )
        .await?;
        Ok(self.to_names(&row))
    }

    fn to_names(&self, row: &Relays) -> AllowedRelays {
        let view = self.runtime.view();
        let members = row.nodes.iter().filter_map(|it| view.peers.get(it));
        let names = BTreeSet::from_iter(members.map(|it| it.name.to_string()));
        AllowedRelays::new(names.into_iter().collect())
    }
}

/// Returns a warning if any peer is relayed, because the relay would otherwise hide a broken route.
pub(crate) fn problem(machine: &NodeMachine) -> Option<Problem> {
    let name = |node| machine.view().peers.get(node).map(|it| it.name.as_str());
    let routes = machine.reachability().relayed_routes();
    let peers = BTreeSet::from_iter(routes.keys().filter_map(name));
    let relays = BTreeSet::from_iter(routes.values().filter_map(|it| name(&it.relay)));
    let list = |names: &BTreeSet<&str>| {
        abbreviate(&Vec::from_iter(names.iter().copied()), MAX_LISTED_NODES)
    };
    peers.first()?;
    Some(
        Problem::of(
            ProblemCode::PEER_RELAYED,
            format!(
                "this node has no direct path to {}, so the encrypted traffic is relayed by {}",
                list(&peers),
                list(&relays)
            ),
        )
        .with_subjects(
            peers
                .iter()
                .take(MAX_LISTED_NODES)
                .map(|it| Subject::node(*it)),
        ),
    )
}
