//! What is done to bytes that claim to be the body of a request of the local API.
//!
//! Each target checks of what it accepts that it is written the same again. It returns whether it
//! accepted.

use std::fmt::Debug;

use overlay_protocols::api::{
    Empty,
    address::ReserveRequest,
    cluster::{
        AutolockRequest, InitRequest, JoinRequest, LeaveRequest, RestoreRequest, RotateToken,
        UnlockRequest,
    },
    endpoint::EndpointAttach,
    flow::FlowFilters,
    keys::PolicyRequest,
    network::{NetworkCreate, NetworkUpdate, PruneRequest},
    node::NodeUpdate,
    parse,
    service::{ServiceCreate, ServiceUpdate},
    types::PluginCall,
};
use serde::{Serialize, de::DeserializeOwned};

use crate::harness::{Target, run_all};

/// Every target, by the operation that takes such a body.
pub const TARGETS: [Target; 18] = [
    ("init", body::<InitRequest>),
    ("join", body::<JoinRequest>),
    ("leave", body::<LeaveRequest>),
    ("unlock", body::<UnlockRequest>),
    ("set_autolock", body::<AutolockRequest>),
    ("rotate_token", body::<RotateToken>),
    ("restore", body::<RestoreRequest>),
    ("create_network", body::<NetworkCreate>),
    ("update_network", body::<NetworkUpdate>),
    ("prune_networks", body::<PruneRequest>),
    ("attach", attach),
    ("reserve", body::<ReserveRequest>),
    ("update_node", body::<NodeUpdate>),
    ("set_key_policy", body::<PolicyRequest>),
    ("cni", body::<PluginCall>),
    ("create_service", body::<ServiceCreate>),
    ("update_service", body::<ServiceUpdate>),
    ("flows", body::<FlowFilters>),
];

/// All of them: the kinds overlap, and a fuzzer that has one has the others.
pub fn any(bytes: &[u8]) -> bool {
    // What it says of the bytes is of no interest, only that it says it.
    let _ = parse::<Empty>(bytes);
    run_all(&TARGETS, bytes)
}

fn body<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> bool {
    let Ok(request) = parse::<T>(bytes) else {
        return false;
    };
    let again = serde_json::to_vec(&request).expect("plain fields encode");
    assert_eq!(parse::<T>(&again).as_ref(), Ok(&request));
    true
}

fn attach(bytes: &[u8]) -> bool {
    let request = parse::<EndpointAttach>(bytes);
    if let Ok(Ok(request)) = request.map(EndpointAttach::into_request) {
        for route in &request.routes {
            let same = |via: std::net::IpAddr| via.is_ipv4() == route.to.0.is_ipv4();
            assert!(route.via.is_none_or(same));
        }
    }
    body::<EndpointAttach>(bytes)
}
