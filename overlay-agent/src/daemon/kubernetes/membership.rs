//! Makes this host a member: it joins by the Secret, or begins the cluster.

use anyhow::{Context as _, Result};
use k8s_openapi::{api::core::v1::Node, jiff::Timestamp};
use kube::{
    Api,
    api::{ListParams, Patch, PatchParams},
};
use overlay_core::cluster::log::names::Labels;
use overlay_protocols::kubernetes::members;
use serde_json::json;

use super::{
    Door, ask,
    invitation::SeenLease,
    objects::{CONTROL_PLANE, OwnNode, REFUSED, UNAVAILABLE},
    trouble,
};
use crate::{
    api::{
        Code,
        cluster::{InitRequest, JoinRequest, LeaveRequest},
        status::Severity,
    },
    daemon::{agent::Standing, api::Backend as _},
};

impl Door {
    pub(super) async fn keep_membership(&self) {
        let mut lease = None;
        loop {
            let done = self.look_at_membership(&mut lease).await;
            self.pause_after("membership", done).await;
        }
    }

    async fn look_at_membership(&self, lease: &mut SeenLease) -> Result<()> {
        let Some(own) = self.own() else {
            return self.own.check();
        };
        match self.agent.standing() {
            Standing::Outside => self.enter(&own, lease).await,
            // Its Node was deleted, and is back.
            Standing::PutOut => {
                self.api.leave(LeaveRequest { force: true }).await?;
                Ok(())
            }
            // A cloud says so until there is a network, and a former network when it ends.
            Standing::Member { .. } if own.is_unavailable => self.say_available(true).await,
            Standing::Member { .. } | Standing::Stopped => Ok(()),
        }
    }

    async fn enter(&self, own: &OwnNode, lease: &mut SeenLease) -> Result<()> {
        if own.addresses.is_empty() {
            let message = format!("the Node {} has no address", self.node);
            return Err(trouble(
                Severity::Error,
                &message,
                "see kubelet's `--node-ip`",
            ));
        }
        let (advertise, name) = (own.addresses.clone(), Some(members::name(&self.node)?));
        let labels = Labels::new([(members::NODE.into(), self.node.clone())].into());
        let labels = labels.context("the name of this Node is too long")?;
        if let Some(invitation) = self.invitation().await? {
            let joined = self.api.join(JoinRequest {
                token: invitation.token,
                managers: invitation.managers,
                advertise,
                listen: None,
                name,
                labels,
            });
            let joined = joined.await;
            // The leader removes what was a member under this name before.
            if joined.as_ref().is_err_and(|it| it.code == Code::Forbidden)
                && !own.machine.is_refused
            {
                self.say_available(false).await?;
            }
            joined.context("this host cannot join")?;
        } else if !own.machine.is_control_plane && self.has_control_plane().await? {
            return Err(trouble(
                Severity::Warning,
                "no node of the control plane has begun the cluster yet",
                "if that lasts, look at the pods of the overlay there",
            ));
        } else if self.claim_lease(lease).await? && self.invitation().await?.is_none() {
            let begun = self.api.init(InitRequest {
                advertise,
                listen: None,
                name,
                labels,
                autolock: false,
                key_rotation_interval_seconds: None,
                subnet_pools: Vec::new(),
                vxlan_port: None,
            });
            begun.await.context("this host cannot begin the cluster")?;
        }
        Ok(())
    }

    async fn has_control_plane(&self) -> Result<bool> {
        let nodes = Api::<Node>::all(self.client.clone());
        for label in CONTROL_PLANE {
            let any = ListParams::default().labels(label).match_any();
            let found = ask(nodes.list_metadata(&any)).await?;
            if found.is_some_and(|list| !list.items.is_empty()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn say_available(&self, is_available: bool) -> Result<()> {
        let (status, reason) = match is_available {
            true => ("False", "OverlayIsUp"),
            false => ("True", REFUSED),
        };
        let now = format!("{:.0}", Timestamp::now());
        let patch = Patch::Strategic(json!({"status": {"conditions": [{
            "type": UNAVAILABLE,
            "status": status,
            "reason": reason,
            "message": "see `overlay status` on this node",
            "lastTransitionTime": now,
            "lastHeartbeatTime": now,
        }]}}));
        let nodes = Api::<Node>::all(self.client.clone());
        let patched = ask(nodes.patch_status(&self.node, &PatchParams::default(), &patch)).await;
        patched.map(drop)
    }
}
