//! The fuzz target for the response to a Kubernetes list request.

use overlay_kubernetes::list_response;
use serde_json::Value;

pub fn list(bytes: &[u8]) -> bool {
    list_response::read(bytes, drop::<Value>).is_ok()
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let list = r#"{"kind":"PodList","metadata":{"resourceVersion":"7"},"items":[{"metadata":{"name":"a"}}]}"#;
    vec![("kubernetes_list", list.into())]
}
