//! Stores a service's ports in its row, in a form that release 0.4 can read.
//!
//! Release 0.4 discards a row whose field `ports` contains a range, and it forwards every port if
//! that field is empty. Therefore `ports` holds only the first port of each range, and
//! `port_ranges` holds the ranges. A node with release 0.4 serves a subset of the service's ports.

use std::{collections::BTreeSet, num::NonZeroU16};

use overlay_primitives::address::service_port::ServicePort;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct PortFields {
    ports: BTreeSet<ServicePort>,
    port_ranges: Vec<ServicePort>,
}

const fn first_port(range: &ServicePort) -> ServicePort {
    ServicePort {
        count: NonZeroU16::MIN,
        ..*range
    }
}

pub(super) fn serialize<S: Serializer>(
    ports: &BTreeSet<ServicePort>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let ranges = ports.iter().filter(|it| !it.ports().is_single());
    let fields = PortFields {
        ports: ports.iter().map(first_port).collect(),
        port_ranges: ranges.copied().collect(),
    };
    fields.serialize(serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeSet<ServicePort>, D::Error> {
    let mut fields = PortFields::deserialize(deserializer)?;
    for range in fields.port_ranges {
        // Release 0.4 leaves `port_ranges` unchanged when it replaces the ports, so a range whose
        // first port is missing has been removed.
        if fields.ports.remove(&first_port(&range)) {
            fields.ports.insert(range);
        }
    }
    Ok(fields.ports)
}
