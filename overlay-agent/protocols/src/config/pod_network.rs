//! Converts the `[kubernetes]` section into the API request that creates the pod network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use overlay_cluster::{
    names::{Labels, NameError, NetworkName},
    network::connectivity::ConnectivityOptions,
};

use super::Kubernetes;
use crate::api::network::{NetworkCreate, SubnetSpec};

pub const POD_NETWORK_NAME: &str = "pods";

/// Pod subnets used if none are configured. Most guides pass these to `kubeadm init`.
const DEFAULT_POD_SUBNETS: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 244, 0, 0)), 16),
    IpNet::new_assert(
        IpAddr::V6(Ipv6Addr::new(0xfd00, 0x10, 0x244, 0, 0, 0, 0, 0)),
        64,
    ),
];

pub(super) const POD_CONNECTIVITY: ConnectivityOptions = ConnectivityOptions {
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
    let subnets = subnets.into_iter().map(|subnet| SubnetSpec {
        subnet,
        gateway: None,
        ip_range: None,
        block_prefix: None,
    });
    Ok(NetworkCreate {
        name: NetworkName::new(POD_NETWORK_NAME)?,
        vni: None,
        encrypted: settings.encrypted,
        attachable: false,
        replicate: false,
        mtu: settings.mtu,
        subnets: subnets.collect(),
        rules: Vec::new(),
        labels: POD_CONNECTIVITY.add_to_labels(Labels::default())?,
    })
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
}
