//! The fuzz target for NetworkPolicy files.

use overlay_manifests::{from_kubernetes_spec, parse_file, to_manifest, to_yaml};
use overlay_primitives::text::visible::is_control;

/// Maximum size of a policy's YAML that is read back. Aliases can make it far larger than the input.
const MAX_REREAD_BYTES: usize = 65_536;

/// Checks that accepted policies round-trip, and that an error is safe to print.
pub fn file(bytes: &[u8]) -> bool {
    if let Ok(object) = serde_json::from_slice::<serde_json::Value>(bytes) {
        let (policy, _) = from_kubernetes_spec(&object["spec"]);
        assert!(policy.ingress.is_some() || policy.egress.is_some());
    }
    let documents = match parse_file(bytes) {
        Ok(documents) => documents,
        Err(error) => {
            assert!(!error.to_string().contains(is_control), "{error:?}");
            return false;
        }
    };
    for document in documents {
        let yaml = to_yaml(&document.namespace, &document.name, &document.policy);
        if yaml.len() > MAX_REREAD_BYTES {
            break;
        }
        let reread = parse_file(yaml.as_bytes()).expect("the printed policy parses");
        assert_eq!(reread.len(), 1);
        assert_eq!(reread[0].policy, document.policy);
        let manifest = to_manifest(&document.namespace, &document.name, &document.policy);
        assert_eq!(
            from_kubernetes_spec(&manifest["spec"]),
            (document.policy, Vec::new())
        );
    }
    true
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let yaml = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db, namespace: shop}
spec:
  podSelector: &db
    matchLabels: {app: db}
  ingress:
  - from:
    - podSelector: {<<: *db}
      namespaceSelector:
        matchExpressions:
        - {key: a, operator: NotIn, values: ['1']}
    ports:
    - port: sql # named
---
";
    let json = r#"{"apiVersion":"networking.k8s.io/v1","kind":"NetworkPolicy","metadata":{"name":"a"},"spec":{"policyTypes":["Egress"],"egress":[{"to":[{"ipBlock":{"cidr":"::/0","except":["fd00::/8"]}}],"ports":[{"protocol":"UDP","port":5,"endPort":9}]}]}}"#;
    let list = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicyList\nitems:\n- {metadata: {name: a}, spec: {}}\n";
    Vec::from([yaml, json, list].map(|it| ("policy_file", it.into())))
}
