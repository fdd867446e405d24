//! The leader publishes the invitation by which Nodes join, and creates the pod network.

use std::time::Instant;

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use overlay_core::{
    cluster::{id::ClusterId, identity::Role},
    diagnostic::ProblemCode,
};
use overlay_protocols::config::pod_network;
use tokio::time::sleep;

use super::{
    Door, LOOK, ask,
    invitation::{Invitation, LEASE},
    objects, trouble,
};
use crate::{
    api::status::Severity,
    daemon::{agent::MembershipState, api::Backend as _},
};

/// The content of the Secret when this leader last checked it, and the time of that check.
type Published = Option<(Invitation, Instant)>;

impl Door {
    pub(super) async fn do_duties(&self) {
        let mut invited = None;
        loop {
            let MembershipState::Member {
                cluster,
                voters: Some(_),
                ..
            } = self.agent.membership_state()
            else {
                invited = None;
                self.agent.problems.set_problem("duties", None);
                sleep(LOOK).await;
                continue;
            };
            let done = async {
                self.keep_inviting(cluster, &mut invited).await?;
                self.make_network().await
            };
            self.pause_after("duties", done.await).await;
        }
    }

    async fn keep_inviting(&self, cluster: ClusterId, invited: &mut Published) -> Result<()> {
        let token = self.api.token(Role::Worker).await?;
        let wanted = Invitation {
            cluster: cluster.to_string(),
            token: token.token,
            managers: token.managers,
        };
        let is_fresh = |(said, at): &(_, Instant)| *said == wanted && at.elapsed() < LEASE / 4;
        if invited.as_ref().is_some_and(is_fresh) {
            return Ok(());
        }
        let said = self.invite(&wanted).await?;
        let said = said.context("another client modified the Secret `overlay` concurrently")?;
        if said != wanted {
            // It began, and was away before it could say so.
            if self.api.networks().await?.is_empty() && self.api.nodes().await?.len() == 1 {
                self.leave().await?;
            }
            return Err(trouble(
                Severity::Error,
                ProblemCode::KUBERNETES_CLUSTER_MISMATCH,
                &format!(
                    "the join token in the Secret `overlay` is for a different cluster than this \
                     node's cluster {cluster}"
                ),
                "run `overlay leave --force` on each node of the unwanted cluster, then restart \
                 the pods on those nodes",
            ));
        }
        self.renew_lease().await?;
        *invited = Some((said, Instant::now()));
        Ok(())
    }

    async fn make_network(&self) -> Result<()> {
        let (None, Some(own)) = (self.network(), self.own()) else {
            return Ok(());
        };
        let maps = Api::<ConfigMap>::namespaced(self.client.clone(), "kube-system");
        let of_proxy = ask(maps.get("kube-proxy"))
            .await?
            .and_then(objects::pod_subnets);
        let of_proxy = of_proxy.unwrap_or_default();
        let request = pod_network::create_request(&self.settings, &of_proxy, &own.families)?;
        let made = self.api.create_network(request).await.map_err(|error| {
            let message = format!("failed to create the pod network: {}", error.message);
            let remedy = "set different subnets in `kubernetes.subnets` in overlay.yaml";
            trouble(
                Severity::Error,
                ProblemCode::KUBERNETES_NETWORK_FAILED,
                &message,
                remedy,
            )
        });
        made.map(drop)
    }
}
