//! Reports the networks that are not encrypted although they should be.

use overlay_api::status::{Problem, Severity};
use overlay_cluster::{encryption::EncryptionRequirement, network_change::NetworkChange};
use overlay_primitives::diagnostic::{ProblemCode, Subject};
use overlay_runtime::NodeRuntime;

use crate::agent::lookup::{visible_networks, visible_rows};

pub fn problems(runtime: &NodeRuntime) -> Vec<Problem> {
    let (view, rows) = (runtime.view(), visible_rows(runtime));
    let is_required = EncryptionRequirement::from_rows(&rows).enabled;
    let networks = visible_networks(runtime).into_values();
    let problems = networks.filter(|it| !it.encrypted).filter_map(|network| {
        let name = &network.name;
        let command = format!("run `overlay network update --encrypted {name}` on a manager");
        let (severity, code, message, remedy) = if NetworkChange::from_rows(&rows, network.vni)
            .is_encrypting()
        {
            (
                Severity::Warning,
                ProblemCode::NETWORK_ENCRYPTING,
                format!("network {name} is not encrypted yet, because the change is in progress"),
                format!("{command} to see the nodes that delay it"),
            )
        } else if view.has_lost_encryption(&network) {
            (
                Severity::Error,
                ProblemCode::NETWORK_ENCRYPTION_LOST,
                format!(
                    "the managers list network {name} as unencrypted, but this node has seen \
                         its encryption and exchanges no cleartext with other nodes"
                ),
                command,
            )
        } else if is_required {
            (
                Severity::Warning,
                ProblemCode::NETWORK_UNENCRYPTED,
                format!("network {name} is not encrypted, although this cluster requires it"),
                command,
            )
        } else {
            return None;
        };
        Some(Problem {
            severity,
            code,
            subjects: vec![Subject::network(name)],
            message,
            remedy,
        })
    });
    problems.collect()
}
