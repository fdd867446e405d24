//! The cluster's setting for the egress of encrypted networks that lack the option `egress`.
//!
//! A node reads the setting whenever a container engine starts a container, so the setting also
//! applies to existing networks. It never enables the egress through a network's gateways.

use serde::{Deserialize, Serialize};

use super::{
    connectivity::ConnectivityOptions, edit::ENCRYPTED_LATER_LABEL, networks::ClusterNetwork,
};
use crate::rows::{
    ManagerRowValue, RowReaders, RowSubject, RowValue,
    log::{self, RowWrite, Rows},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EgressSetting {
    /// Whether encrypted networks have the same default as unencrypted ones.
    pub enabled: bool,
}

impl RowValue for EgressSetting {
    const KIND: &'static str = "egress_default";
}

impl ManagerRowValue for EgressSetting {
    const READERS: RowReaders = RowReaders::Nodes;
}

impl EgressSetting {
    /// The first release whose nodes apply the setting.
    pub const MIN_RELEASE: (u32, u32) = (0, 7);

    pub fn from_rows(rows: &Rows) -> Self {
        log::read(rows, RowSubject::Cluster, "")
    }

    pub fn to_row_write(self, rows: &Rows) -> RowWrite {
        RowWrite::set(rows, RowSubject::Cluster, "", &self)
    }

    /// Whether a network without the option `egress` denies egress to an engine's containers.
    pub fn is_closed_by_default(self, network: &ClusterNetwork) -> bool {
        network.encrypted && !self.enabled && network.labels.get(ENCRYPTED_LATER_LABEL).is_none()
    }

    /// Whether the containers that an engine starts in `network` get egress.
    pub fn allows(self, network: &ClusterNetwork) -> bool {
        ConnectivityOptions::from_labels(&network.labels)
            .allows_engine_egress(self.is_closed_by_default(network))
    }

    /// Whether this setting decides about the egress of `network`.
    pub fn applies_to(network: &ClusterNetwork) -> bool {
        Self { enabled: true }.allows(network) && !Self { enabled: false }.allows(network)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        names::Labels,
        testing::{BLUE, view, vni},
    };

    #[test]
    fn egress_setting_decides_only_for_encrypted_networks_without_an_option() {
        for (encrypted, egress, internal, expected) in [
            (true, None, false, [false, true]),
            (true, None, true, [false, false]),
            (true, Some(false), false, [false, false]),
            (true, Some(true), false, [true, true]),
            (false, None, false, [true, true]),
        ] {
            let options = ConnectivityOptions {
                egress,
                internal,
                ..ConnectivityOptions::default()
            };
            let network = ClusterNetwork {
                encrypted,
                labels: options.add_to_labels(Labels::default()).unwrap(),
                ..view().networks[&vni(BLUE)].clone()
            };
            let found = [false, true].map(|enabled| EgressSetting { enabled }.allows(&network));
            assert_eq!(found, expected, "{encrypted} {options:?}");
            assert_eq!(EgressSetting::applies_to(&network), found[0] != found[1]);
        }
    }

    #[test]
    fn egress_setting_is_off_in_a_cluster_of_an_earlier_release() {
        assert!(!EgressSetting::from_rows(&Rows::new()).enabled);
    }
}
