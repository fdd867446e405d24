//! Awaits a request to the API server, and classifies its failure.

use std::time::Duration;

use overlay_primitives::diagnostic::{ProblemCode, REMEDY};
use tokio::time::timeout;

use super::informer::root_cause;
use crate::{api_server_error, problem_warning};

/// The words with which the API server introduces a refusal by a webhook or by an admission policy. No
/// field identifies such a refusal, and the webhook chooses the status code.
const ADMISSION_PHRASES: [&str; 3] = [
    "admission webhook \"",
    "failed calling webhook \"",
    "' denied request",
];

#[derive(Debug, PartialEq, Eq)]
pub struct RequestError {
    pub reason: String,
    /// Whether the status code is 403.
    pub is_forbidden: bool,
    /// Whether an admission webhook or policy has refused the request.
    pub is_admission_refusal: bool,
}

impl RequestError {
    /// Returns the problem for the status. `namespace` is that of the written object, if it is known.
    pub fn into_problem(self, namespace: Option<&str>) -> anyhow::Error {
        if !self.is_admission_refusal {
            return api_server_error(&self.reason);
        }
        problem_warning(
            ProblemCode::KUBERNETES_API_UNREACHABLE,
            format_args!(
                "the Kubernetes API server refused a request ({}){REMEDY}{}",
                self.reason,
                admission_remedy(namespace)
            ),
        )
    }
}

/// Describes how to exempt `namespace` from a webhook that the sentence has already named.
pub fn exemption(namespace: &str) -> String {
    format!(
        "exempt the namespace {namespace} from it, with the `namespaceSelector` expression \
         `{{key: kubernetes.io/metadata.name, operator: NotIn, values: [{namespace}]}}`"
    )
}

pub fn admission_remedy(namespace: Option<&str>) -> String {
    let accounts = || "exempt the overlay's service accounts in its `matchConditions`".to_owned();
    let exemption = namespace.map_or_else(accounts, exemption);
    format!("repair that webhook or policy, or {exemption}")
}

/// Returns `None` if the object or kind does not exist (404), or if a concurrent write conflicted (409).
pub async fn send<T>(
    limit: Duration,
    request: impl Future<Output = kube::Result<T>>,
) -> Result<Option<T>, RequestError> {
    let reason = match timeout(limit, request).await {
        Ok(Ok(response)) => return Ok(Some(response)),
        Ok(Err(kube::Error::Api(status))) => {
            return classify(status.code, &status.message).map_or(Ok(None), Err);
        }
        Ok(Err(error)) => root_cause(&error),
        Err(elapsed) => elapsed.to_string(),
    };
    Err(RequestError {
        reason,
        is_forbidden: false,
        is_admission_refusal: false,
    })
}

fn classify(code: u16, message: &str) -> Option<RequestError> {
    let is_admission_refusal = ADMISSION_PHRASES.iter().any(|it| message.contains(it));
    (is_admission_refusal || !matches!(code, 404 | 409)).then(|| RequestError {
        reason: match message {
            "" => format!("status {code}"),
            _ => message.to_owned(),
        },
        is_forbidden: code == 403,
        is_admission_refusal,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ProblemError;

    #[test]
    fn only_a_refusal_by_admission_names_the_exemption() {
        for (code, message, is_refusal) in [
            (500, "failed calling webhook \"a\": no endpoints", true),
            (409, "admission webhook \"a\" denied the request", true),
            (
                422,
                "ValidatingAdmissionPolicy 'a' with binding 'b' denied request: no",
                true,
            ),
            (403, "nodes \"webhook-1\" is forbidden", false),
        ] {
            let error = classify(code, message).unwrap().into_problem(Some("net"));
            let ProblemError(problem) = error.downcast::<ProblemError>().unwrap();
            assert!(problem.message.contains(message), "{}", problem.message);
            let has_exemption = problem.remedy.contains("exempt the namespace net");
            assert_eq!(has_exemption, is_refusal, "{message}");
        }
        assert_eq!(classify(404, "nodes \"webhook-1\" not found"), None);
    }
}
