//! Maintains the limits on owned subnets: the ranges that the managers allow for workers, the subnets
//! that this host reaches directly, and the blocks of LANs without a router.

use std::{sync::Arc, time::Duration};

use ipnet::IpNet;
use overlay_api::{ApiError, Code, node::OwnableSubnets};
use overlay_cluster::replicated::row_error::{OwnedSubnetError, check_min_release};
use overlay_control::member::CommandProposalError;
use overlay_endpoint::{owned_blocks, owned_limits::WorkerSubnets};
use overlay_environment::ticks::until_tick;
use overlay_kernel::routing::{
    direct_subnets,
    routing_watch::RoutingWatch,
    scan_pacer::{SCAN_INTERVAL, ScanPacer},
};
use overlay_node_runtime::{NodeRuntime, api_errors as errors};
use overlay_primitives::diagnostic::{Message, ProblemCode};
use tokio::time::Instant;

use crate::agent::cluster::lookup::{self, network_name, visible_rows, write_rows};

/// Handles one API call about the subnets that workers may own.
pub struct OwnableApi {
    pub(crate) runtime: Arc<NodeRuntime>,
}

impl OwnableApi {
    pub(crate) fn ownable_subnets(&self) -> Result<OwnableSubnets, ApiError> {
        let allowed = WorkerSubnets::from_rows(&visible_rows(&self.runtime)).allowed;
        Ok(OwnableSubnets { allowed })
    }

    pub(crate) async fn set_ownable_subnets(
        &self,
        OwnableSubnets { allowed }: OwnableSubnets,
    ) -> Result<OwnableSubnets, ApiError> {
        let runtime = &self.runtime;
        if let Some(ranges) = &allowed {
            if let Some(range) = ranges.iter().find(|it| **it != it.trunc()) {
                return Err(ApiError::bad_request(&OwnedSubnetError::HostBits(*range)));
            }
            let view = runtime.view();
            let releases = view
                .peers
                .values()
                .map(|it| (&it.name, &it.contact.software));
            check_min_release(releases, WorkerSubnets::MIN_RELEASE)
                .map_err(|error| errors::from_proposal(&CommandProposalError::Log(error.into())))?;
        }
        let rows = visible_rows(runtime);
        let row = WorkerSubnets {
            allowed: allowed.as_ref().map(IpNet::aggregate),
            ..WorkerSubnets::from_rows(&rows)
        };
        let write = row.to_row_write(&rows);
        write_rows(runtime, write, visible_rows).await?;
        Ok(OwnableSubnets {
            allowed: row.allowed,
        })
    }

    /// Stores the limits of a cluster that this host has just created.
    pub(crate) async fn limit_new_cluster(&self) -> Result<(), ApiError> {
        let write = WorkerSubnets::for_new_cluster().to_row_write(&visible_rows(&self.runtime));
        write_rows(&self.runtime, write, visible_rows).await
    }

    pub(crate) async fn release_lan(&self, network: String, range: String) -> Result<(), ApiError> {
        let runtime = &self.runtime;
        let vni = lookup::find_network(runtime, &network)?.vni;
        let range: IpNet = range
            .parse()
            .map_err(|error| ApiError::bad_request(&error))?;
        let write = owned_blocks::release(&visible_rows(runtime), vni, range).ok_or_else(|| {
            ApiError::new(
                Code::NotFound,
                format!("network {network} has no LAN without a router within {range}"),
                "run `overlay status` to list such LANs; if the LAN still has a router, detach it first",
            )
        })?;
        write_rows(runtime, write, visible_rows).await
    }
}

fn lan_without_router_problem(runtime: &NodeRuntime) -> Option<Message> {
    let lans = runtime.read(|machine| machine.lans_without_router());
    let &(vni, lan) = lans.first()?;
    let network = network_name(runtime, vni);
    let others = match lans.len() {
        1 => String::new(),
        count => format!(" ({count} LANs are blocked in total)"),
    };
    let text = format!(
        "the LAN {lan} in network {network} has lost its last router, so the members drop its \
         traffic{others}"
    );
    Some(Message::from(text).with_remedy(format!(
        "attach another host with `--owns {lan}`, or run `overlay network release-lan {network} {lan}` \
         on a manager to send the traffic along the default route, unencrypted"
    )))
}

/// Passes the host's direct subnets to the node, and reports an owned subnet that the node refuses.
pub(crate) async fn track_direct_subnets(runtime: Arc<NodeRuntime>) {
    let (mut watch, mut listed, mut published_for) = (RoutingWatch::default(), None, None);
    let mut pacer = ScanPacer::default();
    loop {
        let (mut pause, view) = (Duration::ZERO, Some(runtime.view().version));
        if watch.has_changed() || listed.is_none() {
            let started = Instant::now();
            let subnets = direct_subnets::list().await.inspect_err(|error| {
                tracing::warn!(%error, "failed to list the host's subnets; retrying");
            });
            listed = subnets.ok();
            (published_for, pause) = (None, pacer.pause_after(started.elapsed()));
        }
        // The published subnets also depend on this node's addresses in the view.
        if let Some(subnets) = listed.as_ref().filter(|_| published_for != view) {
            runtime.update(|it, now, rng| it.set_direct_subnets(subnets.clone(), now, rng));
            published_for = view;
        }
        let refused = runtime.read(|machine| machine.refused_grant());
        let problem = refused.map(|(grant, error)| {
            let reason = Message::from_display(&error);
            Message::from_display(&format_args!(
                "this node drops the traffic for a subnet of endpoint {}: {}",
                grant.endpoint,
                reason.description()
            ))
        });
        runtime.set_problem(ProblemCode::OWNED_SUBNET_REFUSED, problem);
        let blocked = lan_without_router_problem(&runtime);
        runtime.set_problem(ProblemCode::LAN_WITHOUT_ROUTER, blocked);
        tokio::time::sleep(pause.max(until_tick(SCAN_INTERVAL))).await;
    }
}
