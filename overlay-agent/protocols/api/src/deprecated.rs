//! Deprecated names of API methods and constants, which outside programs may still use.

use overlay_cluster::network::connectivity::ConnectivityOptions;

use super::{
    flow::{Flow, FlowFilters},
    network_options::NetworkOptions,
};

impl NetworkOptions {
    #[deprecated(since = "0.5.0", note = "use `initial_services`")]
    pub fn made_with(&self) -> Option<String> {
        self.initial_services()
    }

    #[deprecated(since = "0.5.0", note = "use `connectivity`")]
    pub fn ways(&self, internal: bool) -> ConnectivityOptions {
        self.connectivity(internal)
    }
}

impl FlowFilters {
    #[deprecated(since = "0.5.0", note = "use `MAX_VALUES`")]
    pub const MOST: usize = Self::MAX_VALUES;

    #[deprecated(since = "0.5.0", note = "use `matches`")]
    pub fn take(&self, flow: &Flow) -> bool {
        self.matches(flow)
    }

    #[deprecated(since = "0.5.0", note = "use `select`")]
    pub fn choose<'a>(
        &self,
        flows: impl Iterator<Item = &'a Flow>,
        host: &str,
        max_flows: usize,
    ) -> (Vec<Flow>, usize) {
        self.select(flows, host, max_flows)
    }
}
