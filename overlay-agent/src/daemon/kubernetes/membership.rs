//! Makes this host a member: it joins by the Secret, or begins the cluster.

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
    Door, RETRY, ask,
    invitation::{Holder, Invitation, SeenLease},
    objects::OwnNode,
    trouble,
};
use crate::{
    api::{
        cluster::{InitRequest, JoinRequest, LeaveRequest},
        status::Severity,
    },
    daemon::{agent::MembershipState, api::Backend as _},
};

impl Door {
    pub(super) async fn keep_membership(&self) {
        let mut lease = SeenLease::default();
        loop {
            let done = self.look_at_membership(&mut lease).await;
            self.pause_after("membership", done).await;
        }
    }

    async fn look_at_membership(&self, lease: &mut SeenLease) -> Result<()> {
        let Some(own) = self.own() else {
            return self.own.check();
        };
        match self.agent.membership_state() {
            MembershipState::NotMember => self.enter(&own, lease).await,
            MembershipState::Stopped => Ok(()),
            // Its Node was deleted, and is back.
            MembershipState::Evicted => self.leave().await,
            MembershipState::Member { cluster, .. } => {
                sleep(RETRY).await;
                if let Some(index) = self.agent.index_if_managers_lost() {
                    return self.find_managers(cluster, index, &own, lease).await;
                }
                *lease = SeenLease::default();
                Ok(())
            }
        }
    }

    async fn enter(&self, own: &OwnNode, lease: &mut SeenLease) -> Result<()> {
        if let Some(invitation) = self.invitation().await? {
            let request = self.join_request(own, &invitation)?;
            let Err(error) = self.api.join(request).await else {
                *lease = SeenLease::default();
                return Ok(());
            };
            if let Holder::Silent(since) = self.lease_holder(lease).await? {
                return match own.machine.is_manager_eligible()
                    && self.are_all_nodes_newer(since).await?
                {
                    true => self.withdraw(&invitation).await,
                    false => Err(without_leader()),
                };
            }
            return Err(error).context("failed to join the overlay cluster");
        }
        if !own.machine.is_manager_eligible() {
            return Err(trouble(
                Severity::Warning,
                ProblemCode::KUBERNETES_CLUSTER_PENDING,
                "no manager has created the overlay cluster yet",
                "if this persists, check the pods in the namespace overlay-system",
            ));
        }
        let (advertise, name, labels) = self.identity(own)?;
        if self.claim_lease(lease).await? && self.invitation().await?.is_none() {
            let begun = self.api.init(InitRequest {
                advertise,
                listen: None,
                name: Some(name),
                labels,
                autolock: false,
                key_rotation_interval_seconds: None,
                subnet_pools: Vec::new(),
                vxlan_port: None,
            });
            begun
                .await
                .context("failed to create the overlay cluster")?;
        }
        Ok(())
    }

    /// The managers that it knows do not answer. If others lead, it was away while they changed, or while it was removed.
    async fn find_managers(
        &self,
        cluster: ClusterId,
        index: PeerIndex,
        own: &OwnNode,
        lease: &mut SeenLease,
    ) -> Result<()> {
        let invitation = match self.lease_holder(lease).await? {
            Holder::Unknown => None,
            Holder::Silent(_) => return Err(without_leader()),
            Holder::Alive => self.invitation().await?,
        };
        let Some(invitation) = invitation else {
            return Ok(());
        };
        if invitation.cluster != cluster.to_string() {
            return self.leave().await;
        }
        match self.api.join(self.join_request(own, &invitation)?).await {
            // It was removed, and its addresses are not its own any more.
            Ok(joined) if joined.index != index => self.leave().await,
            // The status says already that no manager answers.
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

    fn identity(&self, own: &OwnNode) -> Result<(Vec<IpAddr>, NodeName, Labels)> {
        if own.addresses.is_empty() {
            let message = format!("Kubernetes Node {} has no IP address", self.node);
            return Err(trouble(
                Severity::Error,
                ProblemCode::KUBERNETES_NODE_ADDRESS_MISSING,
                &message,
                "check kubelet's `--node-ip` option",
            ));
        }
        let labels = Labels::new([(members::NODE_NAME_LABEL.into(), self.node.clone())].into());
        let labels = labels.context("the name of this Node is too long")?;
        Ok((
            own.addresses.clone(),
            members::member_name(&self.node)?,
            labels,
        ))
    }

    fn join_request(&self, own: &OwnNode, invitation: &Invitation) -> Result<JoinRequest> {
        let (advertise, name, labels) = self.identity(own)?;
        Ok(JoinRequest {
            token: invitation.token.clone(),
            managers: invitation.managers.clone(),
            advertise,
            listen: None,
            name: Some(name),
            labels,
        })
    }

    /// Then nothing is left of the cluster: an autoscaler has taken all Nodes away.
    async fn are_all_nodes_newer(&self, than: Option<Timestamp>) -> Result<bool> {
        let nodes = Api::<Node>::all(self.client.clone());
        let mut page = ListParams::default().limit(20);
        while let (Some(than), Some(found)) = (than, ask(nodes.list_metadata(&page)).await?) {
            let mut made = found
                .items
                .iter()
                .map(|it| it.metadata.creation_timestamp.as_ref());
            if !made.all(|at| at.is_some_and(|at| at.0 > than)) {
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

fn without_leader() -> anyhow::Error {
    trouble(
        Severity::Error,
        ProblemCode::KUBERNETES_NO_LEADER,
        "the overlay cluster has no leader",
        "start the manager nodes; if they are permanently lost, see \"Failures and recovery\" in \
         docs/kubernetes.md",
    )
}
