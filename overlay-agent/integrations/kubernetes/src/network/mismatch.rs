//! Finds the Kubernetes settings that cannot take effect, because they apply only when the cluster
//! or the pod network is created. An empty `subnets` accepts the existing subnets.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_api::{Time, network::Network, network_change::NetworkChangeRequest};
use overlay_cluster::network::{connectivity::ConnectivityOptions, growth};
use overlay_config::{Kubernetes, Port};
use overlay_dataplane::desired::DataPlaneSettings;
use overlay_primitives::diagnostic::Message;

use super::pod_network::POD_CONNECTIVITY;

const REINSTALL: &str = "uninstall the overlay, clean every Node, and install it again (see \
                         \"Uninstall\" in docs/kubernetes.md)";

fn mismatch(cause: String, revert: &str) -> Message {
    Message::from(cause).with_remedy(format!(
        "{revert} and roll out the agents again; to change the value instead, {REINSTALL}"
    ))
}

fn list(subnets: &BTreeSet<IpNet>) -> String {
    Vec::from_iter(subnets.iter().map(IpNet::to_string)).join(", ")
}

/// Returns both lists as text if `network` does not have exactly the subnets in `desired`.
fn differing_subnets(desired: &[IpNet], network: &Network) -> Option<(String, String)> {
    let desired = BTreeSet::from_iter(desired.iter().copied());
    let actual = BTreeSet::from_iter(network.subnets.iter().map(|it| it.subnet));
    (!desired.is_empty() && desired != actual).then(|| (list(&desired), list(&actual)))
}

/// Returns the subnets that `network` lacks, or `None` if growth cannot give it those of `settings`.
pub fn added_subnets(settings: &Kubernetes, network: &Network) -> Option<Vec<IpNet>> {
    let current = Vec::from_iter(network.subnets.iter().map(|it| it.subnet));
    match settings.subnets.is_empty() {
        true => Some(Vec::new()),
        false => growth::additions(&current, &settings.subnets),
    }
}

pub fn of_network(settings: &Kubernetes, network: &Network) -> Option<Message> {
    if network.encrypted && !settings.encrypted {
        let cause = "`encrypted` is false, but pod traffic is still encrypted, because the agents \
                     never turn encryption off";
        return Some(mismatch(cause.into(), "set `encrypted` to true"));
    }
    if added_subnets(settings, network).is_none()
        && let Some((desired, actual)) = differing_subnets(&settings.subnets, network)
    {
        let cause = format!(
            "`subnets` is {desired}, but the pod network has {actual} and cannot shrink or gain an IP \
             family while pods use it, or if the leader refuses the new settings"
        );
        let revert = format!("set `subnets` to {actual}, optionally with further subnets,");
        return Some(mismatch(cause, &revert));
    }
    (ConnectivityOptions::from_labels(&network.labels) != POD_CONNECTIVITY).then(|| {
        let cause =
            "the pod network was created without `--opt egress` or without `--opt dns=false`";
        Message::from(cause).with_remedy(REINSTALL)
    })
}

/// Returns the next change that gives a running pod network the encryption, the MTU and the subnets of
/// `settings`.
pub fn change_request(settings: &Kubernetes, network: &Network) -> Option<NetworkChangeRequest> {
    let added = added_subnets(settings, network)?;
    // The subnets come last, so that a refused subnet cannot delay the encryption.
    let request = encryption_and_mtu(settings, network).or_else(|| {
        let mut request = NetworkChangeRequest::default();
        request.subnets_add = added.iter().copied().map(Into::into).collect();
        (!added.is_empty()).then_some(request)
    });
    request.filter(|_| of_network(settings, network).is_none())
}

/// Like [`change_request`], but without the subnets, and also if other settings differ from the network's.
pub fn encryption_and_mtu(
    settings: &Kubernetes,
    network: &Network,
) -> Option<NetworkChangeRequest> {
    let mut request = NetworkChangeRequest::default();
    request.encrypted = (settings.encrypted && !network.encrypted).then_some(true);
    request.mtu = (settings.mtu != network.mtu).then(|| settings.mtu.unwrap_or(0));
    (request != NetworkChangeRequest::default()).then_some(request)
}

/// Whether `settings` can take effect only in a new pod network. Returns `false` for a network that
/// an administrator created with other options.
///
/// Also returns `false` if the new network would lose encryption. A refused `encrypted = false` can
/// stay in the ConfigMap, and must not take effect when the last pod happens to stop.
pub fn needs_new_network(settings: &Kubernetes, network: &Network) -> bool {
    ConnectivityOptions::from_labels(&network.labels) == POD_CONNECTIVITY
        && (settings.encrypted || !network.encrypted)
        && of_network(settings, network).is_some()
}

/// `actual` holds the cluster's VXLAN port and this node's control port.
pub fn of_ports(settings: &Kubernetes, control: Port, actual: (u16, u16)) -> Option<Message> {
    of_vxlan_port(settings, actual.0).or_else(|| of_control_port(control, actual.1))
}

fn of_vxlan_port(settings: &Kubernetes, actual: u16) -> Option<Message> {
    let default = DataPlaneSettings::default().port;
    let desired = settings.vxlan_port.map_or(default, Port::get);
    (desired != actual).then(|| {
        let cause = format!(
            "the VXLAN port is set to {desired}, but the existing overlay cluster uses {actual} and \
             cannot be changed"
        );
        mismatch(cause, &format!("set the VXLAN port to {actual}"))
    })
}

fn of_control_port(desired: Port, actual: u16) -> Option<Message> {
    let desired = desired.get();
    (desired != actual).then(|| {
        let cause = format!(
            "the control port is set to {desired}, but this Node keeps the port {actual} with which \
             it joined"
        );
        mismatch(cause, &format!("set the control port to {actual}"))
    })
}

/// Reports a pod network that is older than its Kubernetes cluster, unless it has the subnets
/// `chosen` that a new installation would get. A network that was created for this cluster is
/// accepted with any subnets.
pub fn of_rebuilt_cluster(
    cluster_created: Time,
    chosen: &[IpNet],
    network: &Network,
) -> Option<Message> {
    let (chosen, actual) = differing_subnets(chosen, network)?;
    (network.created < cluster_created).then(|| {
        let cause = format!(
            "this Kubernetes cluster has the pod subnets {chosen}, but /var/lib/overlay holds the \
             pod network of an earlier cluster, which has {actual}"
        );
        mismatch(cause, &format!("set `subnets` to {actual}"))
    })
}

#[cfg(test)]
mod tests {
    use overlay_api::network::Subnet;
    use overlay_cluster::names::{Labels, NetworkName};
    use overlay_ebpf::abi::Vni;

    use super::*;

    fn subnets(texts: &[&str]) -> Vec<IpNet> {
        texts.iter().map(|it| it.parse().unwrap()).collect()
    }

    fn network() -> Network {
        let subnet = |subnet: IpNet| Subnet {
            subnet,
            gateway: subnet.addr(),
            ip_range: subnet,
            block_prefix: 24,
        };
        let both = subnets(&["10.1.0.0/16", "fd00::/64"]);
        Network {
            name: NetworkName::new("pods").unwrap(),
            vni: Vni::new(4097).unwrap(),
            encrypted: true,
            attachable: false,
            replicate: false,
            mtu: None,
            subnets: both.into_iter().map(subnet).collect(),
            rules: Vec::new(),
            labels: POD_CONNECTIVITY.add_to_labels(Labels::default()).unwrap(),
            created: Time::from_secs(1000),
        }
    }

    #[test]
    fn changed_settings_are_reported_with_the_value_to_restore() {
        let check = |text: &str| {
            let settings: Kubernetes = toml::from_str(text).unwrap();
            of_network(&settings, &network()).or_else(|| of_vxlan_port(&settings, 4789))
        };
        for unchanged in [
            "",
            "vxlan_port = 4789",
            "mtu = 1300",
            "subnets = ['fd00::/64', '10.1.0.0/16']",
        ] {
            assert_eq!(check(unchanged), None, "{unchanged}");
        }
        for (changed, remedy) in [
            ("encrypted = false", "set `encrypted` to true"),
            ("subnets = ['10.1.0.0/16']", "to 10.1.0.0/16, fd00::/64"),
            ("subnets = ['10.2.0.0/16', 'fd00::/64']", "to 10.1.0.0/16"),
            ("vxlan_port = 8472", "port to 4789"),
        ] {
            assert!(
                check(changed).unwrap().remedy().contains(remedy),
                "{changed}"
            );
        }
        assert!(of_vxlan_port(&Kubernetes::default(), 8472).is_some());
        assert_eq!(of_control_port(Port::DEFAULT, Port::DEFAULT.get()), None);
        assert!(of_control_port(Port::DEFAULT, 9).is_some());
    }

    #[test]
    fn only_settings_of_the_network_need_a_new_network() {
        let check = |text: &str, network: &Network| {
            needs_new_network(&toml::from_str(text).unwrap(), network)
        };
        let unencrypted = Network {
            encrypted: false,
            ..network()
        };
        assert!(!check("encrypted = true", &unencrypted));
        assert!(!check("encrypted = false", &network()));
        assert!(!check("encrypted = false\nmtu = 1300", &network()));
        assert!(check("subnets = ['10.2.0.0/16']", &network()));
        for other in [
            "",
            "mtu = 1300",
            "vxlan_port = 8472",
            "former_subnets = ['10.3.0.0/16']",
        ] {
            assert!(!check(other, &network()), "{other}");
        }
        let manual = Network {
            labels: Labels::default(),
            ..network()
        };
        assert!(!check("subnets = ['10.2.0.0/16']", &manual));
    }

    #[test]
    fn encryption_and_mtu_change_in_place() {
        let check = |text: &str, encrypted, mtu| {
            let network = Network {
                encrypted,
                mtu,
                ..network()
            };
            let request = change_request(&toml::from_str(text).unwrap(), &network);
            request.map(|it| (it.encrypted, it.mtu))
        };
        assert_eq!(check("", true, None), None);
        assert_eq!(check("", false, None), Some((Some(true), None)));
        assert_eq!(check("mtu = 1300", true, None), Some((None, Some(1300))));
        assert_eq!(check("", true, Some(1300)), Some((None, Some(0))));
        assert_eq!(check("encrypted = false\nmtu = 1300", true, None), None);
    }

    #[test]
    fn further_and_wider_subnets_are_added_in_place() {
        for (list, added) in [
            ("'10.1.0.0/16', '10.2.0.0/16', 'fd00::/64'", "10.2.0.0/16"),
            ("'10.0.0.0/15', 'fd00::/64'", "10.0.0.0/15"),
        ] {
            let settings = toml::from_str(&format!("subnets = [{list}]")).unwrap();
            assert!(!needs_new_network(&settings, &network()), "{list}");
            let request = change_request(&settings, &network()).unwrap();
            let requested = Vec::from_iter(request.subnets_add.iter().map(|it| it.subnet));
            assert_eq!(requested, subnets(&[added]));
            let unencrypted = Network {
                encrypted: false,
                ..network()
            };
            let first = change_request(&settings, &unencrypted).unwrap();
            assert!(first.encrypted == Some(true) && first.subnets_add.is_empty());
        }
    }

    #[test]
    fn other_subnets_are_rejected_only_in_a_rebuilt_cluster() {
        let check = |created, chosen: &[&str]| {
            of_rebuilt_cluster(Time::from_secs(created), &subnets(chosen), &network()).is_some()
        };
        assert!(check(2000, &["10.2.0.0/16"]));
        assert!(!check(2000, &["10.1.0.0/16", "fd00::/64"]));
        assert!(!check(1000, &["10.2.0.0/16"]));
    }
}
