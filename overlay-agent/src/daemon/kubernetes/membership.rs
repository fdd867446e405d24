//! Joins this host to the overlay cluster using the join Secret, or creates the cluster if none
//! exists.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use k8s_openapi::{api::core::v1::Node, jiff::Timestamp};
use kube::{Api, api::ListParams};
use overlay_core::{
    cluster::{
        id::ClusterId,
        names::{Labels, NodeName},
    },
    diagnostic::ProblemCode,
    kubernetes::members,
};
use overlay_ebpf::abi::PeerIndex;
use tokio::time::sleep;

use super::{
    Controller, RETRY_DELAY, api_request,
    join_secret::{JoinSecret, LeaseHolder, LeaseObserver},
    objects::LocalKubernetesNode,
    problem_error,
};
use crate::{
    api::{
        cluster::{InitRequest, JoinRequest, LeaveRequest},
        status::Severity,
    },
    daemon::{agent::MembershipState, api::Backend as _},
};

impl Controller {
    pub(super) async fn sync_membership(&self) {
        let mut lease = LeaseObserver::default();
        loop {
            let result = self.reconcile_membership(&mut lease).await;
            self.report_and_sleep("membership", result).await;
        }
    }

    async fn reconcile_membership(&self, lease: &mut LeaseObserver) -> Result<()> {
        let Some(own) = self.local_node() else {
            return self.local_node.check_health();
        };
        match self.agent.membership_state() {
            MembershipState::NotMember => self.join_or_init(&own, lease).await,
            MembershipState::Stopped => Ok(()),
            // The Kubernetes Node was deleted, which evicted this member, and has been recreated.
            // Leave in order to join again.
            MembershipState::Evicted => self.leave().await,
            MembershipState::Member { cluster, .. } => {
                sleep(RETRY_DELAY).await;
                if let Some(index) = self.agent.index_if_managers_lost() {
                    return self.rediscover_managers(cluster, index, &own, lease).await;
                }
                *lease = LeaseObserver::default();
                Ok(())
            }
        }
    }

    async fn join_or_init(
        &self,
        own: &LocalKubernetesNode,
        lease: &mut LeaseObserver,
    ) -> Result<()> {
        if let Some(secret) = self.read_join_secret().await? {
            let request = self.join_request(own, &secret)?;
            let Err(error) = self.api.join(request).await else {
                *lease = LeaseObserver::default();
                return Ok(());
            };
            if let LeaseHolder::Expired(since) = self.lease_holder(lease).await? {
                return match own.node.is_manager_eligible()
                    && self.are_all_nodes_newer(since).await?
                {
                    true => self.clear_join_secret(&secret).await,
                    false => Err(no_leader_error()),
                };
            }
            return Err(error).context("failed to join the overlay cluster");
        }
        if !own.node.is_manager_eligible() {
            return Err(problem_error(
                Severity::Warning,
                ProblemCode::KUBERNETES_CLUSTER_PENDING,
                "no manager has created the overlay cluster yet",
                "if this persists, check the pods in the namespace overlay-system",
            ));
        }
        let (advertise, name, labels) = self.identity(own)?;
        if self.try_acquire_lease(lease).await? && self.read_join_secret().await?.is_none() {
            let initialised = self.api.init(InitRequest {
                advertise,
                listen: None,
                name: Some(name),
                labels,
                autolock: false,
                key_rotation_interval_seconds: None,
                subnet_pools: Vec::new(),
                vxlan_port: self.settings.vxlan_port.map(u16::from),
            });
            initialised
                .await
                .context("failed to create the overlay cluster")?;
        }
        Ok(())
    }

    /// Handles a node that has lost its managers. If the Lease shows a live leader, the managers
    /// changed or this node was removed while it was offline, so it joins again using the Secret.
    async fn rediscover_managers(
        &self,
        cluster: ClusterId,
        index: PeerIndex,
        own: &LocalKubernetesNode,
        lease: &mut LeaseObserver,
    ) -> Result<()> {
        let secret = match self.lease_holder(lease).await? {
            LeaseHolder::Unknown => None,
            LeaseHolder::Expired(_) => return Err(no_leader_error()),
            LeaseHolder::Alive => self.read_join_secret().await?,
        };
        let Some(secret) = secret else {
            return Ok(());
        };
        if secret.cluster != cluster.to_string() {
            return self.leave().await;
        }
        match self.api.join(self.join_request(own, &secret)?).await {
            // A new peer index means that this node had been removed from the cluster, so its
            // overlay IP addresses are invalid.
            Ok(joined) if joined.index != index => self.leave().await,
            // Ignore a failed join: the status already reports that the managers are unreachable.
            _ => Ok(()),
        }
    }

    pub(super) async fn leave(&self) -> Result<()> {
        tracing::warn!(
            "this host is not a member of the overlay cluster recorded in Kubernetes; it will \
             rejoin, and its pods must be restarted"
        );
        self.api.leave(LeaveRequest { force: true }).await?;
        Ok(())
    }

    fn identity(&self, own: &LocalKubernetesNode) -> Result<(Vec<IpAddr>, NodeName, Labels)> {
        if own.addresses.is_empty() {
            let message = format!("Kubernetes Node {} has no IP address", self.node_name);
            return Err(problem_error(
                Severity::Error,
                ProblemCode::KUBERNETES_NODE_ADDRESS_MISSING,
                &message,
                "check kubelet's `--node-ip` option",
            ));
        }
        let labels =
            Labels::new([(members::NODE_NAME_LABEL.into(), self.node_name.clone())].into());
        let labels = labels.context("the name of this Node is too long")?;
        Ok((
            own.addresses.clone(),
            members::member_name(&self.node_name)?,
            labels,
        ))
    }

    fn join_request(&self, own: &LocalKubernetesNode, secret: &JoinSecret) -> Result<JoinRequest> {
        let (advertise, name, labels) = self.identity(own)?;
        Ok(JoinRequest {
            token: secret.token.clone(),
            managers: secret.managers.clone(),
            advertise,
            listen: None,
            name: Some(name),
            labels,
        })
    }

    /// Returns whether every Kubernetes Node was created after `than`. If so, no member of the old
    /// cluster remains, for example because an autoscaler removed all Nodes.
    async fn are_all_nodes_newer(&self, than: Option<Timestamp>) -> Result<bool> {
        let nodes = Api::<Node>::all(self.client.clone());
        let mut page = ListParams::default().limit(20);
        while let (Some(than), Some(found)) = (than, api_request(nodes.list_metadata(&page)).await?)
        {
            let mut created = found
                .items
                .iter()
                .map(|it| it.metadata.creation_timestamp.as_ref());
            if !created.all(|at| at.is_some_and(|at| at.0 > than)) {
                break;
            }
            match found.metadata.continue_.filter(|it| !it.is_empty()) {
                Some(token) => page = page.continue_token(&token),
                None => return Ok(true),
            }
        }
        Ok(false)
    }
}

fn no_leader_error() -> anyhow::Error {
    problem_error(
        Severity::Error,
        ProblemCode::KUBERNETES_NO_LEADER,
        "the overlay cluster has no leader",
        "start the manager nodes; if they are permanently lost, see \"Failures and recovery\" in \
         docs/kubernetes.md",
    )
}
