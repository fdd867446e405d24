//! Converts the events of a node to the events of the API.

use std::collections::BTreeMap;

use overlay_core::diagnostic::{EventCode, Subject};

use crate::{
    api::{
        Time,
        event::{Event, Kind},
    },
    daemon::node::{self, NodeEvent, ServiceAction, What},
};

pub(super) fn to_api(event: NodeEvent) -> Event {
    let (code, subjects) = classify(&event.what);
    let problem = match &event.what {
        What::Alarm(it) | What::Rejected(it) | What::Problem(it) | What::Solved(it) => {
            Some(it.code.clone())
        }
        _ => None,
    };
    let mut attributes = BTreeMap::new();
    let mut attribute = |key: &str, value: String| {
        attributes.insert(key.to_owned(), value);
    };
    let (kind, action, name) = match event.what {
        What::EndpointAttached {
            network,
            name,
            addresses,
        } => {
            let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
            attribute("network", network);
            attribute("addresses", addresses.join(","));
            (Kind::Endpoint, "attach", name)
        }
        What::EndpointDetached { network, name } => {
            attribute("network", network);
            (Kind::Endpoint, "detach", name)
        }
        What::NodeJoined { node, name } => {
            attribute("id", node.to_string());
            (Kind::Node, "join", name)
        }
        What::NodeGone { node, name } => {
            attribute("id", node.to_string());
            (Kind::Node, "remove", name)
        }
        What::Evicted { reason } => {
            attribute("reason", reason.to_string());
            (Kind::Alarm, "evicted", "self".into())
        }
        What::NetworkCreated { name } => (Kind::Network, "create", name),
        What::NetworkRemoved { name, .. } => (Kind::Network, "remove", name),
        What::Service {
            action,
            network,
            name,
        } => {
            attribute("network", network);
            (Kind::Service, action.name(), name)
        }
        What::Backend(change) => {
            attribute("network", change.network);
            attribute("endpoint", change.endpoint);
            attribute("node", change.node);
            attribute("state", change.state.into());
            attribute("open", change.connections.open.to_string());
            attribute("total", change.connections.total.to_string());
            (Kind::Service, "backend", change.service)
        }
        What::EpochStaged { epoch } => (Kind::Keys, "stage", epoch.to_string()),
        What::EpochActivated { epoch } => (Kind::Keys, "activate", epoch.to_string()),
        What::EpochRetired { epoch } => (Kind::Keys, "retire", epoch.to_string()),
        What::Alarm(finding) => (Kind::Alarm, "alarm", finding.to_string()),
        What::Rejected(finding) => (Kind::Alarm, "doubt", finding.to_string()),
        What::Tampered { text } => (Kind::Alarm, "alarm", text),
        What::Repaired { text } | What::Underlay { text } => (Kind::Agent, "repair", text),
        What::Problem(finding) => (Kind::Agent, "problem", finding.to_string()),
        What::Solved(finding) => (Kind::Agent, "solved", finding.to_string()),
        What::Dropped(dropped) => {
            let node::Dropped {
                reason,
                direction,
                network,
                peer,
                flow,
                packets,
            } = *dropped;
            attribute("text", reason.text().into());
            attribute("direction", direction.name().into());
            attribute("packets", packets.to_string());
            if let Some(network) = network {
                attribute("network", network);
            }
            if let Some(peer) = peer {
                attribute("peer", peer);
            }
            if let Some(flow) = flow {
                attribute("source", flow.source);
                attribute("destination", flow.destination);
                attribute("protocol", flow.protocol);
            }
            (Kind::Drop, "sample", reason.name().into())
        }
    };
    Event {
        sequence: event.number,
        time: Time(event.time),
        kind,
        action: action.into(),
        name,
        attributes,
        code,
        problem,
        subjects,
    }
}

fn classify(kind: &What) -> (EventCode, Vec<Subject>) {
    let endpoint =
        |network, name| vec![Subject::network(network), Subject::endpoint(network, name)];
    let service = |network, name| vec![Subject::network(network), Subject::service(network, name)];
    match kind {
        What::EndpointAttached { network, name, .. } => {
            (EventCode::ENDPOINT_ATTACHED, endpoint(network, name))
        }
        What::EndpointDetached { network, name } => {
            (EventCode::ENDPOINT_DETACHED, endpoint(network, name))
        }
        What::NodeJoined { name, .. } => (EventCode::NODE_JOINED, vec![Subject::node(name)]),
        What::NodeGone { name, .. } => (EventCode::NODE_REMOVED, vec![Subject::node(name)]),
        What::Evicted { .. } => (EventCode::SELF_REMOVED, Vec::new()),
        What::NetworkCreated { name } => (EventCode::NETWORK_CREATED, vec![Subject::network(name)]),
        What::NetworkRemoved { name, .. } => {
            (EventCode::NETWORK_REMOVED, vec![Subject::network(name)])
        }
        What::Service {
            action,
            network,
            name,
        } => {
            let code = match action {
                ServiceAction::Create => EventCode::SERVICE_CREATED,
                ServiceAction::Update => EventCode::SERVICE_UPDATED,
                ServiceAction::Remove => EventCode::SERVICE_REMOVED,
            };
            (code, service(network, name))
        }
        What::Backend(change) => {
            let mut subjects = service(&change.network, &change.service);
            subjects.push(Subject::endpoint(&change.network, &change.endpoint));
            subjects.push(Subject::node(&change.node));
            (EventCode::BACKEND_CHANGED, subjects)
        }
        What::EpochStaged { .. } => (EventCode::EPOCH_STAGED, Vec::new()),
        What::EpochActivated { .. } => (EventCode::EPOCH_ACTIVATED, Vec::new()),
        What::EpochRetired { .. } => (EventCode::EPOCH_RETIRED, Vec::new()),
        What::Alarm(finding) => (EventCode::ALARM_RAISED, finding.subjects.clone()),
        What::Rejected(finding) => (EventCode::ENDPOINT_REJECTED, finding.subjects.clone()),
        What::Problem(finding) => (EventCode::PROBLEM_RAISED, finding.subjects.clone()),
        What::Solved(finding) => (EventCode::PROBLEM_SOLVED, finding.subjects.clone()),
        What::Tampered { .. } => (EventCode::KERNEL_STATE_CHANGED, Vec::new()),
        What::Repaired { .. } => (EventCode::KERNEL_STATE_REPAIRED, Vec::new()),
        What::Underlay { .. } => (EventCode::UNDERLAY_CHANGED, Vec::new()),
        What::Dropped(dropped) => {
            let network = dropped.network.iter().map(Subject::network);
            let peer = dropped.peer.iter().map(Subject::node);
            (EventCode::PACKETS_DROPPED, network.chain(peer).collect())
        }
    }
}
