//! Test fixtures: rows of any length.

use overlay_cluster::rows::{NodeRow, RowFields, RowKey, RowSubject, RowValue};
use overlay_ebpf::abi::{MacAddr, Vni};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Note {
    text: String,
}

impl RowValue for Note {
    const KIND: &'static str = "note";
}

/// Returns the row `name` of the endpoint with the address `mac`.
pub fn row(mac: MacAddr, name: &str, text: String) -> NodeRow {
    let vni = Vni::new(4096).expect("a VNI");
    NodeRow {
        key: RowKey::new::<Note>(RowSubject::Endpoint { vni, mac }, name),
        fields: RowFields::from_value(&Note { text }),
    }
}
