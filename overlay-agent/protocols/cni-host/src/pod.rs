//! Reads which Kubernetes pod a CNI call is for.

use overlay_policy::{EndpointIdentity, Identity, LabelSet};
use overlay_primitives::diagnostic::Message;

use super::{AddRequest, invalid_request};

/// The arguments in `CNI_ARGS` with which the container runtime identifies a pod.
const POD_ARGUMENTS: [&str; 3] = ["K8S_POD_NAMESPACE", "K8S_POD_NAME", "K8S_POD_UID"];

/// A pod, as the container runtime identifies it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodRef {
    pub namespace: String,
    pub name: String,
    /// Old container runtimes do not pass the UID.
    pub uid: Option<String>,
}

impl AddRequest {
    /// Returns the container's pod, or `None` if the container is not a pod.
    pub fn pod(&self) -> Option<PodRef> {
        Some(PodRef {
            namespace: self.namespace.clone()?,
            name: self.name.clone(),
            uid: self.pod_uid.clone(),
        })
    }
}

/// Rejects arguments that identify two different pods. Multus repeats the runtime's arguments, and
/// appends text from the pod's annotations, with which a pod's author could pose as another pod.
pub(super) fn check_arguments(arguments: &[(&str, &str)]) -> Result<(), Message> {
    for name in POD_ARGUMENTS {
        let mut values = arguments.iter().filter(|it| it.0 == name).map(|it| it.1);
        let first = values.next();
        if values.any(|it| Some(it) != first) {
            let reason = format!("CNI_ARGS has different values for {name}");
            return Err(invalid_request(reason));
        }
    }
    Ok(())
}

/// Returns the identity that a pod has unless Kubernetes supplies its labels. The labels in the CNI
/// call do not count, because Multus lets the pod's author choose them.
pub(super) fn unlabelled_identity(namespace: &str) -> EndpointIdentity {
    EndpointIdentity::Known(Identity {
        namespace: namespace.into(),
        labels: LabelSet::default(),
        ports: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{CniOperation, Invocation};

    const POD: &str = "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;K8S_POD_UID=7";

    /// Parses a call that requests the label `overlay.namespace=bank`.
    fn parse(arguments: &str) -> Result<Box<AddRequest>, Message> {
        let environment = [
            ("CNI_COMMAND", "ADD"),
            ("CNI_ARGS", arguments),
            ("CNI_CONTAINERID", "0a1b"),
            ("CNI_IFNAME", "net1"),
            ("CNI_NETNS", "/run/netns/a"),
        ];
        let labels = json!([{"key": "overlay.namespace", "value": "bank"}]);
        let input =
            json!({"cniVersion": "1.0.0", "name": "a", "args": {"cni": {"labels": labels}}});
        let call = Invocation {
            arguments: &[],
            environment: &environment
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
            input: &input.to_string(),
        };
        match CniOperation::parse(&call)? {
            CniOperation::Add(add) => Ok(add),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn requested_labels_do_not_change_the_identity_of_a_pod() {
        let request = parse(POD).unwrap().to_attach_request(|_| false).unwrap();
        assert_eq!(request.exposed.identity, unlabelled_identity("shop"));
        assert_eq!(request.exposed.pod_uid.as_deref(), Some("7"));
        assert_eq!(parse("K8S_POD_NAME=web").unwrap().pod(), None);
    }

    #[test]
    fn pod_arguments_may_repeat_but_must_not_differ() {
        let pod = parse(&format!("{POD};{POD}")).unwrap().pod().unwrap();
        assert_eq!((pod.namespace.as_str(), pod.name.as_str()), ("shop", "web"));
        for name in POD_ARGUMENTS {
            let error = parse(&format!("{POD};{name}=other")).unwrap_err();
            assert!(error.description().contains(name), "{error}");
        }
    }
}
