//! A network's options for egress, gateways and DNS. They are stored as network labels, which every
//! release can read.

use std::collections::BTreeMap;

use crate::names::{Labels, NameError};

const EGRESS_LABEL: &str = "overlay.egress";
const INTERNAL_LABEL: &str = "overlay.internal";
pub(super) const GATEWAY_LABEL: &str = "overlay.gateway";
const DNS_LABEL: &str = "overlay.dns";

/// Marks a network whose MTU was given under Docker's name for the option. A node whose paths cannot
/// carry that MTU takes it as the MTU of the underlay.
pub const LINK_MTU_LABEL: &str = "overlay.link-mtu";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ConnectivityOptions {
    /// Whether endpoints may reach destinations outside the overlay. `None` if the option was not
    /// specified.
    pub egress: Option<bool>,
    /// Whether the network was created with `docker network create --internal`.
    pub internal: bool,
    /// Whether hosts are connected to the network through gateways.
    pub gateway: bool,
    /// Whether the overlay's DNS resolver is disabled for the network's endpoints.
    pub without_dns: bool,
}

impl ConnectivityOptions {
    pub fn from_labels(labels: &Labels) -> Self {
        let is_true = |key| labels.get(key).map(|value| value == "true");
        Self {
            egress: is_true(EGRESS_LABEL),
            internal: is_true(INTERNAL_LABEL) == Some(true),
            gateway: is_true(GATEWAY_LABEL) == Some(true),
            without_dns: is_true(DNS_LABEL) == Some(false),
        }
    }

    /// Whether Docker containers in the network get egress. The cluster's
    /// [setting](super::egress_default::EgressSetting) gives the default.
    pub fn allows_engine_egress(self, is_closed_by_default: bool) -> bool {
        !self.internal && self.egress.unwrap_or(!is_closed_by_default)
    }

    /// Whether the network's gateways provide egress for all endpoints.
    pub fn has_gateway_egress(self) -> bool {
        self.gateway && !self.internal && self.egress == Some(true)
    }

    /// Returns `labels` extended with the labels that encode these options.
    pub fn add_to_labels(self, labels: Labels) -> Result<Labels, NameError> {
        let mut labels = BTreeMap::from(labels);
        for (key, value) in [
            (EGRESS_LABEL, self.egress),
            (INTERNAL_LABEL, self.internal.then_some(true)),
            (GATEWAY_LABEL, self.gateway.then_some(true)),
            (DNS_LABEL, self.without_dns.then_some(false)),
        ] {
            labels.extend(value.map(|value| (key.into(), value.to_string())));
        }
        Labels::new(labels)
    }

    /// Whether `key` is one of the labels that encode these options.
    pub fn is_option_label(key: &str) -> bool {
        [EGRESS_LABEL, INTERNAL_LABEL, GATEWAY_LABEL, DNS_LABEL].contains(&key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connectivity_options_round_trip_through_network_labels() {
        for egress in [None, Some(false), Some(true)] {
            for bits in 0..8 {
                let options = ConnectivityOptions {
                    egress,
                    internal: bits & 1 != 0,
                    gateway: bits & 2 != 0,
                    without_dns: bits & 4 != 0,
                };
                let labels = options.add_to_labels(Labels::default()).unwrap();
                assert_eq!(ConnectivityOptions::from_labels(&labels), options);
                assert!(
                    labels
                        .iter()
                        .all(|(key, _)| ConnectivityOptions::is_option_label(key))
                );
            }
        }
    }

    #[test]
    fn encrypted_network_has_egress_only_on_request() {
        let unspecified = ConnectivityOptions {
            gateway: true,
            ..ConnectivityOptions::default()
        };
        assert!(
            unspecified.allows_engine_egress(false)
                && !unspecified.allows_engine_egress(true)
                && !unspecified.has_gateway_egress()
        );
        let requested = ConnectivityOptions {
            egress: Some(true),
            ..unspecified
        };
        assert!(requested.allows_engine_egress(true) && requested.has_gateway_egress());
        let internal = ConnectivityOptions {
            internal: true,
            ..requested
        };
        assert!(!internal.allows_engine_egress(false) && !internal.has_gateway_egress());
        // Release 0.3 stored `--opt egress` without the gateway option.
        let stored = ConnectivityOptions {
            gateway: false,
            ..requested
        };
        assert!(stored.allows_engine_egress(true) && !stored.has_gateway_egress());
    }
}
