//! The names of the Swarm networks that were encrypted while they ran.
//!
//! Docker's options for such a network lack `encrypted`, and so does the stack file from which Docker
//! creates it again. A row with the network's name outlives the network, and encrypts its successors.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    connectivity::LINK_MTU_LABEL, edit::ENCRYPTED_LATER_LABEL, networks::ClusterNetwork,
    origin::is_orchestrated,
};
use crate::{
    encryption::EncryptionStage,
    rows::{
        ManagerRowValue, RowKey, RowReaders, RowSubject, RowValue,
        log::{RowWrite, Rows},
    },
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RetainedEncryption {
    /// The network's fixed MTU.
    pub mtu: Option<u32>,
    /// The MTU in Docker's options, which may leave no room for ESP. It is 0 if the options have no
    /// MTU, and `None` if they are unknown.
    pub docker_mtu: Option<u32>,
}

impl RowValue for RetainedEncryption {
    const KIND: &'static str = "retained_encryption";
}

impl ManagerRowValue for RetainedEncryption {
    const READERS: RowReaders = RowReaders::Nodes;
}

impl RetainedEncryption {
    /// Returns the row that must outlive `network`, whose encryption has reached `stage`.
    pub fn of(network: &ClusterNetwork, stage: EncryptionStage) -> Option<Self> {
        let is_encrypted_later = match network.encrypted {
            true => network.labels.get(ENCRYPTED_LATER_LABEL).is_some(),
            false => stage.sends_esp(),
        };
        let is_link_mtu = network.labels.get(LINK_MTU_LABEL).is_some();
        (is_orchestrated(network) && is_encrypted_later).then_some(Self {
            mtu: network.mtu.filter(|_| !is_link_mtu),
            docker_mtu: None,
        })
    }

    pub fn read(rows: &Rows, name: &str) -> Option<Self> {
        let row = rows.get(&RowKey::new::<Self>(RowSubject::Cluster, name))?;
        Some(row.fields.read())
    }

    /// Returns all rows by their networks' names.
    pub fn all(rows: &Rows) -> BTreeMap<String, Self> {
        let rows = rows.range(RowKey::new::<Self>(RowSubject::Cluster, "")..);
        rows.take_while(|(key, _)| key.of == RowSubject::Cluster && key.kind == Self::KIND)
            .map(|(key, row)| (key.name.to_string(), row.fields.read()))
            .collect()
    }

    /// Returns the write that stores the row for `name`, or removes it.
    pub fn change(rows: &Rows, name: &str, to: Option<Self>) -> RowWrite {
        let mut write = RowWrite::set(rows, RowSubject::Cluster, name, &to.unwrap_or_default());
        if to.is_none() {
            write.rows.values_mut().for_each(|row| *row = None);
        }
        write
    }

    /// Returns the MTU of a successor whose options ask for the fixed MTU `requested`. A value that the
    /// user has changed in the stack file applies as it is.
    pub fn limit_mtu(self, requested: Option<u32>) -> Option<u32> {
        let requested = requested?;
        match self.docker_mtu.is_some_and(|it| it != requested) {
            true => Some(requested),
            false => self.mtu.map(|it| it.min(requested)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        encryption::EncryptionStage::{Accepting, Off, On, Sending},
        names::Labels,
        network::origin::SWARM_LABEL,
        testing::{self, BLUE},
    };

    #[test]
    fn only_the_mtu_from_before_the_encryption_is_replaced() {
        for (mtu, docker_mtu, requested, expected) in [
            (Some(1400), Some(1450), Some(1450), Some(1400)),
            (None, Some(1450), Some(1450), None),
            (Some(1400), None, Some(1450), Some(1400)),
            (None, Some(0), Some(1200), Some(1200)),
            (Some(1200), Some(1200), Some(1400), Some(1400)),
            (Some(1400), Some(1450), None, None),
        ] {
            let retained = RetainedEncryption { mtu, docker_mtu };
            assert_eq!(retained.limit_mtu(requested), expected, "{retained:?}");
        }
    }

    #[test]
    fn only_a_swarm_network_that_was_encrypted_later_is_retained() {
        let cases: [(&[&str], _, _, _); 6] = [
            (&[SWARM_LABEL, ENCRYPTED_LATER_LABEL], true, On, true),
            (&[SWARM_LABEL], false, Sending, true),
            (&[SWARM_LABEL], false, Accepting, false),
            (&[SWARM_LABEL], false, Off, false),
            (&[SWARM_LABEL], true, On, false),
            (&[ENCRYPTED_LATER_LABEL], true, On, false),
        ];
        for (keys, encrypted, stage, expected) in cases {
            let labels = keys.iter().map(|it| (it.to_string(), "true".to_owned()));
            let network = ClusterNetwork {
                labels: Labels::new(labels.collect()).unwrap(),
                ..testing::network(BLUE, encrypted)
            };
            let retained = RetainedEncryption::of(&network, stage);
            assert_eq!(retained.is_some(), expected, "{keys:?} {stage:?}");
        }
    }
}
