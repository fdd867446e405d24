//! Words the `kubectl` commands in the advice for a Kubernetes cluster, where only the agents' pods
//! have the `overlay` command.

use std::{fs, sync::LazyLock};

const NAMESPACE_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/namespace";
/// The namespace in which the manifest installs the agents.
const DEFAULT_NAMESPACE: &str = "overlay-system";

static NAMESPACE: LazyLock<String> = LazyLock::new(|| {
    let stored = fs::read_to_string(NAMESPACE_FILE);
    stored.map_or_else(|_| DEFAULT_NAMESPACE.to_owned(), |it| it.trim().to_owned())
});

/// Returns a shell command that runs `command` in the pod of any agent.
pub(super) fn on_any_agent(command: &str) -> String {
    format!(
        "kubectl -n {} exec daemonset/overlay -- {command}",
        *NAMESPACE
    )
}

/// Returns a shell command that runs `command` in the pod of the leader, which is a manager.
pub(super) fn on_leader(command: &str) -> String {
    let kubectl = format!("kubectl -n {}", *NAMESPACE);
    format!(
        "{kubectl} exec $({kubectl} get pods -o name -l app.kubernetes.io/name=overlay \
         --field-selector spec.nodeName=$({kubectl} get lease overlay -o \
         jsonpath='{{.spec.holderIdentity}}')) -- {command}"
    )
}
