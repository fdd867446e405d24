//! Field selectors that the agent also checks itself.
//!
//! A selector only shortens the response. A proxy or a virtual cluster may ignore it, so the agent
//! tests every object that it receives.

use std::fmt::Debug;

use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Resource, api::ListParams};
use serde::de::DeserializeOwned;

/// The fields of a pod's `spec` by which the agent selects pods.
pub trait PodFields {
    fn node_name(&self) -> Option<&str>;
    fn service_account(&self) -> Option<&str>;
}

impl PodFields for Pod {
    fn node_name(&self) -> Option<&str> {
        self.spec.as_ref()?.node_name.as_deref()
    }

    fn service_account(&self) -> Option<&str> {
        self.spec.as_ref()?.service_account_name.as_deref()
    }
}

/// Selects the objects of kind `K` that meet all requirements.
pub struct Selector<K>(Vec<Requirement<K>>);

struct Requirement<K> {
    field: &'static str,
    read: fn(&K) -> Option<&str>,
    value: String,
}

impl<K: Resource> Selector<K> {
    pub const fn all() -> Self {
        Self(Vec::new())
    }

    pub fn named(name: &str) -> Self {
        Self::all().require("metadata.name", |it| it.meta().name.as_deref(), name)
    }

    fn require(mut self, field: &'static str, read: fn(&K) -> Option<&str>, value: &str) -> Self {
        let value = value.to_owned();
        self.0.push(Requirement { field, read, value });
        self
    }

    /// Returns the value of the query parameter `fieldSelector`.
    pub fn to_query(&self) -> String {
        let terms = self.0.iter().map(|it| format!("{}={}", it.field, it.value));
        Vec::from_iter(terms).join(",")
    }

    pub fn matches(&self, object: &K) -> bool {
        (self.0.iter()).all(|it| (it.read)(object) == Some(it.value.as_str()))
    }

    /// Lists the selected objects. `parameters` choose the consistency.
    pub async fn list(&self, api: &Api<K>, parameters: ListParams) -> kube::Result<Vec<K>>
    where
        K: Clone + DeserializeOwned + Debug,
    {
        let mut items = api.list(&parameters.fields(&self.to_query())).await?.items;
        items.retain(|it| self.matches(it));
        Ok(items)
    }
}

impl<K: Resource + PodFields> Selector<K> {
    pub fn on_node(self, node: &str) -> Self {
        self.require("spec.nodeName", K::node_name, node)
    }

    pub fn with_service_account(self, account: &str) -> Self {
        self.require("spec.serviceAccountName", K::service_account, account)
    }
}

#[cfg(test)]
mod tests {
    use kube::ResourceExt as _;
    use serde_json::json;

    use super::*;
    use crate::{
        fake_api::{FakeApi, listed},
        kube_api::informer::Informer,
    };

    #[tokio::test]
    async fn lists_and_informers_drop_the_objects_that_the_server_should_have_omitted() {
        let pod = |name: &str, spec| ("pods", json!({"metadata": {"name": name}, "spec": spec}));
        let spec = |node: &str, account: &str| json!({"containers": [], "nodeName": node, "serviceAccountName": account});
        let server = FakeApi::new([
            pod("elsewhere", spec("b", "overlay")),
            pod("null", json!(null)),
            pod("other", spec("a", "overlay-2")),
            pod("selected", spec("a", "overlay")),
        ]);
        let api = Api::<Pod>::default_namespaced(server.client());
        for selector in [
            Selector::named("selected"),
            Selector::all().on_node("a").with_service_account("overlay"),
        ] {
            let found = selector.list(&api, ListParams::default()).await.unwrap();
            assert_eq!(
                Vec::from_iter(found.iter().map(|it| it.name_any())),
                ["selected"]
            );
            let informer = Informer::start(api.clone(), selector, |it| it.metadata.name);
            assert_eq!(listed(&informer).await, ["selected"]);
        }
    }
}
