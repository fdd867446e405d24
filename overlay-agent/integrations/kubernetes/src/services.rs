//! Watches Kubernetes Services and their backends, and passes the ClusterIPs to the data plane.

use std::sync::Arc;

use anyhow::Result;
use ipnet::IpNet;
use k8s_openapi::api::{
    core::v1::{self as core, Endpoints},
    discovery::v1::EndpointSlice,
    networking::v1::ServiceCIDR,
};
use kube::{Api, Resource, api::ListParams};
use overlay_api::network::Network;
use overlay_dataplane::routing::{ClusterIpRules, OrchestratorServices, RoutedRanges};
use overlay_primitives::diagnostic::ProblemCode;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::{MIN_SYNC_INTERVAL, POLL_INTERVAL, api_request, context::Context, problem_error};
use crate::{
    decisions::{
        service_cidr::ServiceCidrEvidence,
        service_tracker::ServiceTracker,
        services::{EndpointSliceInfo, ServiceInfo},
    },
    kube_api::{informer::Informer, objects, selector::Selector},
};

struct ServiceInformers {
    services: Informer<ServiceInfo>,
    slices: Informer<Vec<EndpointSliceInfo>>,
    /// The ServiceCIDR objects, or `None` if the API server does not serve them. The ServiceCIDR
    /// kind is standard since Kubernetes 1.33.
    subnets: Option<Informer<Vec<IpNet>>>,
}

/// The ClusterIP state that was derived for a pod network.
struct TrackedServices {
    network: Network,
    tracker: ServiceTracker,
    /// `None` if the rules must be computed again.
    rules: Option<ClusterIpRules>,
}

/// Passes the Services to the data plane.
pub(super) struct ServiceSync {
    pub(super) context: Arc<Context>,
}

impl ServiceSync {
    pub(super) async fn sync_services(&self) {
        loop {
            let result = async {
                if let Some(own) = self.context.local_node() {
                    let informers = self.watch_services(own.zone.clone()).await?;
                    self.sync_services_in_zone(own.zone, informers).await;
                }
                Ok(())
            };
            self.context
                .report_and_sleep("services", result.await)
                .await;
        }
    }

    /// Syncs Services until the Node's zone differs from `zone`. A cloud provider may set the zone
    /// after the agent has started.
    async fn sync_services_in_zone(&self, zone: Option<String>, mut informers: ServiceInformers) {
        let mut tracked: Option<TrackedServices> = None;
        while self.context.local_node().is_none_or(|own| own.zone == zone) {
            let started = Instant::now();
            let network = self.context.pod_network();
            if tracked.as_ref().map(|it| &it.network) != network.as_ref() {
                tracked = network.map(|network| {
                    let subnets = network.subnets.iter().map(|it| it.subnet).collect();
                    TrackedServices {
                        tracker: ServiceTracker::new(network.vni, subnets),
                        network,
                        rules: None,
                    }
                });
            }
            informers.slices.take_changed();
            let subnets = informers.subnets.as_mut();
            if (informers.services.take_changed() | subnets.is_some_and(Informer::take_changed))
                && let Some(tracked) = &mut tracked
            {
                tracked.rules = None;
            }
            let mut checked = informers
                .services
                .check_health()
                .and(informers.slices.check_health());
            if let Some(tracked) = &mut tracked
                && let Some(desired) = self.desired_state(tracked, &informers)
            {
                self.context.agent.set_orchestrator_services(&desired);
                let estimated = &desired.cluster_ip_rules.estimated_service_subnets;
                if tracked.network.encrypted && !estimated.is_empty() {
                    let subnets = Vec::from_iter(estimated.iter().map(IpNet::to_string)).join(", ");
                    checked = checked.and(Err(problem_error(
                        ProblemCode::KUBERNETES_SERVICE_CIDR_UNKNOWN,
                        format!(
                            "Kubernetes does not report its Service CIDR, so pods can only reach \
                             Services in the estimated range {subnets}, which may be wider than \
                             the actual CIDR"
                        ),
                    )));
                }
            }
            self.context.report("services", checked);
            sleep(
                MIN_SYNC_INTERVAL
                    .max(started.elapsed() * 10)
                    .min(POLL_INTERVAL * 2),
            )
            .await;
            tokio::select! {
                () = informers.services.changed() => {}
                () = informers.slices.changed() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    async fn watch_services(&self, zone: Option<String>) -> Result<ServiceInformers> {
        let node = self.context.node_name.clone();
        let slices = self.api_if_served::<EndpointSlice>().await?;
        let subnets = self.api_if_served::<ServiceCIDR>().await?;
        // Unlike EndpointSlices, Endpoints objects cover only a Service's first IP family.
        let families = if slices.is_some() { 2 } else { 1 };
        let services = Api::<core::Service>::all(self.context.client.clone());
        Ok(ServiceInformers {
            services: Informer::start(services, Selector::all(), move |service| {
                let mut service = objects::parse_service(service)?;
                service.addresses.truncate(families);
                Some(service)
            }),
            slices: match slices {
                Some(api) => Informer::start(api, Selector::all(), move |it| {
                    objects::parse_endpoint_slice(it, &node, zone.as_deref())
                }),
                None => Informer::start(
                    Api::<Endpoints>::all(self.context.client.clone()),
                    Selector::all(),
                    move |it| objects::parse_endpoints(it, &node),
                ),
            },
            subnets: subnets
                .map(|api| Informer::start(api, Selector::all(), objects::service_subnets)),
        })
    }

    /// Returns the cluster-wide API for `K`, or `None` if the API server does not serve that kind.
    async fn api_if_served<K>(&self) -> Result<Option<Api<K>>>
    where
        K: Resource<DynamicType = ()> + Clone + DeserializeOwned + std::fmt::Debug,
    {
        let api = Api::all(self.context.client.clone());
        // The selector keeps the response small. A page size would bypass the watch cache.
        let probe = ListParams::default().fields("metadata.name=kubernetes");
        let listed = api_request(api.list_metadata(&probe.match_any())).await?;
        Ok(listed.map(|_| api))
    }

    /// Computes the ClusterIP state for the data plane. Returns `None` until all informers have
    /// completed their initial list, so that the kernel keeps its existing state until then.
    fn desired_state(
        &self,
        tracked: &mut TrackedServices,
        informers: &ServiceInformers,
    ) -> Option<OrchestratorServices> {
        let (services, slices) = (informers.services.snapshot()?, informers.slices.snapshot()?);
        if tracked.rules.is_none() {
            tracked.rules = self.cluster_ip_rules(&tracked.network, informers);
        }
        tracked.tracker.update(&services, &slices);
        Some(tracked.tracker.state(tracked.rules.clone()?))
    }

    fn cluster_ip_rules(
        &self,
        network: &Network,
        informers: &ServiceInformers,
    ) -> Option<ClusterIpRules> {
        let mut service_subnets = self.context.settings.service_subnets.clone();
        let mut estimated = Vec::new();
        match &informers.subnets {
            Some(reported) => {
                reported.read(|all| service_subnets.extend(all.values().flatten()))?
            }
            None => estimated = self.estimate_service_subnets(network, informers)?,
        }
        // Merge the subnets, because nftables rejects a set with overlapping elements.
        let aggregate = |subnets| IpNet::aggregate(subnets).into_iter().collect();
        Some(ClusterIpRules {
            vni: network.vni,
            service_subnets: aggregate(&service_subnets),
            estimated_service_subnets: aggregate(&estimated),
            former_subnets: aggregate(&self.context.settings.former_subnets),
            routed: RoutedRanges {
                clients: aggregate(&self.context.settings.routable_from),
                unmasqueraded: aggregate(&self.context.settings.non_masquerade_cidrs),
            },
        })
    }

    /// Estimates the Service CIDR of each family that the settings do not cover.
    fn estimate_service_subnets(
        &self,
        network: &Network,
        informers: &ServiceInformers,
    ) -> Option<Vec<IpNet>> {
        let api_name = ("default".to_owned(), "kubernetes".to_owned());
        let mut evidence = informers.services.read(|all| ServiceCidrEvidence {
            cluster_ips: all.values().flat_map(|it| it.addresses.clone()).collect(),
            api_service: all
                .get(&api_name)
                .and_then(|it| it.addresses.first().copied()),
            outside: self.context.settings.former_subnets.clone(),
        })?;
        let outside = &mut evidence.outside;
        outside.extend(network.subnets.iter().map(|it| it.subnet));
        outside.extend(
            self.context
                .local_node()?
                .addresses
                .into_iter()
                .map(IpNet::from),
        );
        let earlier = self
            .context
            .agent
            .cluster_ip_rules()
            .map(|it| it.estimated_service_subnets);
        let earlier = Vec::from_iter(earlier.into_iter().flatten());
        Some(evidence.estimate(
            network.encrypted,
            &self.context.settings.service_subnets,
            &earlier,
        ))
    }
}
