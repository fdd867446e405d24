//! Converts the `[kubernetes]` section into the API request that creates the pod network.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::IpNet;
use overlay_api::network::{NetworkCreate, SubnetSpec};
use overlay_cluster::{
    names::{Labels, NameError, NetworkName},
    network::connectivity::ConnectivityOptions,
};
use overlay_cni_host::pod_list::POD_NETWORK_NAME;
use overlay_config::Kubernetes;
use overlay_policy::pod_mode::{MIGRATION_LABEL, is_from_migration};

/// Pod subnets used if none are configured. Most guides pass these to `kubeadm init`.
const DEFAULT_POD_SUBNETS: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 244, 0, 0)), 16),
    IpNet::new_assert(
        IpAddr::V6(Ipv6Addr::new(0xfd00, 0x10, 0x244, 0, 0, 0, 0, 0)),
        64,
    ),
];

pub(crate) const POD_CONNECTIVITY: ConnectivityOptions = ConnectivityOptions {
    egress: Some(true),
    internal: false,
    gateway: true,
    without_dns: true,
};

/// Returns the subnets of a new pod network.
///
/// The subnets come from `settings`, or else from kube-proxy's `proxy_subnets`. If both are empty,
/// the defaults are used for the IP families of the addresses in `families`.
pub fn subnets(settings: &Kubernetes, proxy_subnets: &[IpNet], families: &[IpAddr]) -> Vec<IpNet> {
    let has_family = |subnet: &IpNet| {
        let mut all = families.iter();
        all.any(|address| address.is_ipv4() == subnet.addr().is_ipv4())
    };
    match (&settings.subnets[..], proxy_subnets) {
        ([], []) => DEFAULT_POD_SUBNETS.into_iter().filter(has_family).collect(),
        ([], configured) | (configured, _) => configured.to_vec(),
    }
}

/// Builds the request that creates the pod network with the [`subnets`] for these arguments.
pub fn create_request(
    settings: &Kubernetes,
    proxy_subnets: &[IpNet],
    families: &[IpAddr],
) -> Result<NetworkCreate, NameError> {
    let subnets = subnets(settings, proxy_subnets, families);
    let subnets = subnets.into_iter().map(SubnetSpec::from);
    let mut labels = BTreeMap::new();
    if !settings.former_subnets.is_empty() {
        labels.insert(MIGRATION_LABEL.to_owned(), "true".to_owned());
    }
    Ok(NetworkCreate {
        name: NetworkName::new(POD_NETWORK_NAME)?,
        vni: None,
        encrypted: settings.encrypted,
        attachable: false,
        replicate: false,
        mtu: settings.mtu,
        subnets: subnets.collect(),
        rules: Vec::new(),
        labels: POD_CONNECTIVITY.add_to_labels(Labels::new(labels)?)?,
    })
}

/// Whether the pod network with these labels has replaced another pod network, whose pods are gone.
pub fn is_migration_complete(settings: &Kubernetes, labels: &Labels) -> bool {
    is_from_migration(labels) && settings.former_subnets.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_subnets_come_from_settings_then_kube_proxy_then_defaults() {
        let chosen = |set: &[IpNet], proxy_subnets: &[IpNet], families: &[&str]| {
            let settings = Kubernetes {
                subnets: set.to_vec(),
                ..Kubernetes::default()
            };
            let families: Vec<_> = families.iter().map(|it| it.parse().unwrap()).collect();
            let request = create_request(&settings, proxy_subnets, &families).unwrap();
            assert!(request.encrypted);
            Vec::from_iter(request.subnets.iter().map(|it| it.subnet))
        };
        let [a, b]: [IpNet; 2] = ["10.1.0.0/16", "10.2.0.0/16"].map(|it| it.parse().unwrap());
        assert_eq!(chosen(&[a], &[b], &["::1"]), [a]);
        assert_eq!(chosen(&[], &[b], &["::1"]), [b]);
        assert_eq!(chosen(&[], &[], &["::1"]), DEFAULT_POD_SUBNETS[1..]);
        assert_eq!(chosen(&[], &[], &["::1", "192.0.2.1"]), DEFAULT_POD_SUBNETS);
    }

    #[test]
    fn pod_network_completes_a_migration_only_if_it_started_with_one() {
        let plain = Kubernetes::default();
        let migrating = Kubernetes {
            former_subnets: vec!["10.3.0.0/16".parse().unwrap()],
            ..Kubernetes::default()
        };
        let labels = |settings: &Kubernetes| create_request(settings, &[], &[]).unwrap().labels;
        assert!(is_migration_complete(&plain, &labels(&migrating)));
        assert!(!is_migration_complete(&migrating, &labels(&migrating)));
        assert!(!is_migration_complete(&plain, &labels(&plain)));
    }
}
