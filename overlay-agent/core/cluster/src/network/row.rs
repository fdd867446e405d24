//! The row in which managers store a network's attributes that are not part of
//! [`ClusterNetwork`](super::networks::ClusterNetwork).

use overlay_ebpf::abi::Vni;
use overlay_primitives::{diagnostic::REMEDY, text::visible::is_control};
use serde::{Deserialize, Serialize};

use crate::rows::{
    ManagerRowValue, RowReaders, RowSubject, RowValue,
    log::{self, RowWrite, Rows},
};

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkAttributes {
    /// A free-form description that the operator provides.
    pub description: String,
}

impl RowValue for NetworkAttributes {
    const KIND: &'static str = "network";
}

impl ManagerRowValue for NetworkAttributes {
    const READERS: RowReaders = RowReaders::Nodes;
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "a description must be a single line of at most {} bytes{REMEDY}shorten it",
    NetworkAttributes::MAX_DESCRIPTION
)]
pub struct DescriptionError;

impl NetworkAttributes {
    pub const MAX_DESCRIPTION: usize = 512;

    pub fn from_rows(rows: &Rows, network: Vni) -> Self {
        log::read(rows, RowSubject::Network(network), "")
    }

    pub fn check(&self) -> Result<(), DescriptionError> {
        let fits = self.description.len() <= Self::MAX_DESCRIPTION;
        match fits && !self.description.contains(is_control) {
            true => Ok(()),
            false => Err(DescriptionError),
        }
    }

    pub fn to_row_write(&self, rows: &Rows, network: Vni) -> RowWrite {
        RowWrite::set(rows, RowSubject::Network(network), "", self)
    }
}
