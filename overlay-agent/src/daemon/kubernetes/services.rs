//! Hands the ClusterIPs to the programs.

use std::time::{Duration, Instant};

use anyhow::Result;
use ipnet::IpNet;
use k8s_openapi::api::{
    core::v1::{self as core, Endpoints},
    discovery::v1::EndpointSlice,
    networking::v1::ServiceCIDR,
};
use kube::{Api, Resource, api::ListParams};
use overlay_core::{
    dataplane::routing::{ClusterIpRules, KubernetesState},
    diagnostic::ProblemCode,
    kubernetes::{
        service_cidr::ServiceCidrEvidence,
        services::{self, EndpointSliceInfo, ServiceInfo},
    },
};
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use super::{Door, LOOK, ask, mirror::Mirror, objects, trouble};
use crate::api::{network::Network, status::Severity};

/// Changes come in bursts: the least time from one that is taken to the next.
const GATHER: Duration = Duration::from_millis(20);

struct Mirrors {
    services: Mirror<ServiceInfo>,
    slices: Mirror<Vec<EndpointSliceInfo>>,
    /// Kubernetes tells them since 1.33.
    subnets: Option<Mirror<Vec<IpNet>>>,
}

impl Door {
    pub(super) async fn follow_services(&self) {
        loop {
            let done = async {
                if let Some(own) = self.own() {
                    let mirrors = self.watch_services(own.zone.clone()).await?;
                    self.serve_in(own.zone, mirrors).await;
                }
                Ok(())
            };
            self.pause_after("services", done.await).await;
        }
    }

    /// Returns when the Node has another zone: a cloud may tell it late.
    async fn serve_in(&self, zone: Option<String>, mut mirrors: Mirrors) {
        let mut wanted: Option<(Network, KubernetesState)> = None;
        while self.own().is_none_or(|own| own.zone == zone) {
            let begun = Instant::now();
            let has_news = mirrors.services.take_news()
                | mirrors.slices.take_news()
                | mirrors.subnets.as_mut().is_some_and(Mirror::take_news);
            let network = self.network();
            if has_news || wanted.as_ref().map(|(known, _)| known) != network.as_ref() {
                wanted = network.and_then(|it| Some((it.clone(), self.wanted(&it, &mirrors)?)));
            }
            let mut checked = mirrors.services.check().and(mirrors.slices.check());
            if let Some((network, wanted)) = &wanted {
                self.agent.set_kubernetes_state(wanted);
                let estimated = &wanted.cluster_ip_rules.estimated_service_subnets;
                if network.encrypted && !estimated.is_empty() {
                    let subnets = Vec::from_iter(estimated.iter().map(IpNet::to_string)).join(", ");
                    checked = checked.and(Err(trouble(
                        Severity::Warning,
                        ProblemCode::KUBERNETES_SERVICE_CIDR_UNKNOWN,
                        &format!(
                            "Kubernetes does not report its Service CIDR, so pods can only reach \
                             Services in the estimated range {subnets}, which may be wider than \
                             the actual CIDR"
                        ),
                        "set `kubernetes.service_subnets` in overlay.yaml",
                    )));
                }
            }
            self.report("services", checked);
            sleep(GATHER.max(begun.elapsed() * 10).min(LOOK * 2)).await;
            tokio::select! {
                () = mirrors.services.news() => {}
                () = mirrors.slices.news() => {}
                () = sleep(LOOK) => {}
            }
        }
    }

    async fn watch_services(&self, zone: Option<String>) -> Result<Mirrors> {
        let node = self.node.clone();
        let slices = self.served::<EndpointSlice>().await?;
        let subnets = self.served::<ServiceCIDR>().await?;
        // Endpoints have the first family alone.
        let families = if slices.is_some() { 2 } else { 1 };
        let services = Api::<core::Service>::all(self.client.clone());
        Ok(Mirrors {
            services: Mirror::start(services, "", move |service| {
                let mut service = objects::service(service)?;
                service.addresses.truncate(families);
                Some(service)
            }),
            slices: match slices {
                Some(api) => Mirror::start(api, "", move |it| {
                    objects::slice(it, &node, zone.as_deref())
                }),
                None => Mirror::start(Api::<Endpoints>::all(self.client.clone()), "", move |it| {
                    objects::subsets(it, &node)
                }),
            },
            subnets: subnets.map(|api| Mirror::start(api, "", objects::service_subnets)),
        })
    }

    /// `None` if the API server does not know the kind.
    async fn served<K>(&self) -> Result<Option<Api<K>>>
    where
        K: Resource<DynamicType = ()> + Clone + DeserializeOwned + std::fmt::Debug,
    {
        let api = Api::all(self.client.clone());
        let listed = ask(api.list_metadata(&ListParams::default().limit(1))).await?;
        Ok(listed.map(|_| api))
    }

    /// `None` until all is listed: the kernel keeps what it has.
    fn wanted(&self, network: &Network, mirrors: &Mirrors) -> Option<KubernetesState> {
        let subnets = Vec::from_iter(network.subnets.iter().map(|it| it.subnet));
        let services = mirrors.services.look(|all| {
            let slices = &mirrors.slices;
            slices.look(|it| {
                services::cluster_ip_services(network.vni, &subnets, all, it.values().flatten())
            })
        })??;
        let mut service_subnets = self.settings.service_subnets.clone();
        let mut estimated = Vec::new();
        match &mirrors.subnets {
            Some(told) => told.look(|all| service_subnets.extend(all.values().flatten()))?,
            None => estimated = self.estimate_service_subnets(network, mirrors)?,
        }
        // nft takes no set whose parts overlap.
        let apart = |subnets| IpNet::aggregate(subnets).into_iter().collect();
        Some(KubernetesState {
            cluster_ip_rules: ClusterIpRules {
                vni: network.vni,
                service_subnets: apart(&service_subnets),
                estimated_service_subnets: apart(&estimated),
                former_subnets: apart(&self.settings.former_subnets),
            },
            services: services.into(),
        })
    }

    /// Estimates the Service CIDR of each family that the settings do not cover.
    fn estimate_service_subnets(&self, network: &Network, mirrors: &Mirrors) -> Option<Vec<IpNet>> {
        let api_name = ("default".to_owned(), "kubernetes".to_owned());
        let mut evidence = mirrors.services.look(|all| ServiceCidrEvidence {
            cluster_ips: all.values().flat_map(|it| it.addresses.clone()).collect(),
            api_service: all
                .get(&api_name)
                .and_then(|it| it.addresses.first().copied()),
            outside: self.settings.former_subnets.clone(),
        })?;
        let outside = &mut evidence.outside;
        outside.extend(network.subnets.iter().map(|it| it.subnet));
        outside.extend(self.own()?.addresses.into_iter().map(IpNet::from));
        let earlier = self
            .agent
            .cluster_ip_rules()
            .map(|it| it.estimated_service_subnets);
        let earlier = Vec::from_iter(earlier.into_iter().flatten());
        Some(evidence.estimate(network.encrypted, &self.settings.service_subnets, &earlier))
    }
}
