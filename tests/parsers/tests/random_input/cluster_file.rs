//! The fuzz target for the file of `overlay apply`.

use overlay_api::network::NetworkCreate;
use overlay_cli::cluster_file::format::parse;
use overlay_manifests::{parse_file, to_manifest};
use overlay_primitives::text::visible::is_control;

/// Maximum size of a policy's JSON that is read back. Aliases can make it far larger than the input.
const MAX_REREAD_BYTES: usize = 65_536;

/// Checks that the agent reads accepted networks and policies unchanged, and that an error is safe
/// to print.
pub fn file(bytes: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(bytes) else {
        return false;
    };
    let file = match parse(text) {
        Ok(file) => file,
        Err(error) => {
            assert!(!error.to_string().contains(is_control), "{error:?}");
            return false;
        }
    };
    for network in file.networks {
        let body = serde_json::to_vec(&network.request).expect("the request encodes");
        let reread: NetworkCreate = overlay_api::parse(&body).expect("the request parses");
        assert_eq!(reread, network.request);
    }
    for policy in file.policies {
        let text = policy.manifest.to_string();
        if text.len() > MAX_REREAD_BYTES {
            break;
        }
        // Otherwise, every run of `overlay apply` would report a change.
        let reread = &parse_file(text.as_bytes()).expect("the manifest parses")[0];
        let manifest = to_manifest(&reread.namespace, &reread.name, &reread.policy);
        assert_eq!(manifest, policy.manifest);
    }
    true
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let yaml = "\
nodes:
- {name: n1, role: worker, labels: &zone {zone: a}}
networks:
- {name: a, subnets: [10.0.0.0/24], gateways: [10.0.0.9], options: [egress, mtu=1400]}
- {name: b, state: absent, constraints: [node.zone==a]}
services:
- {name: web, network: a, ports: ['80:8080'], published: ['81:80'], publish_on: *zone}
routes:
- {name: exit, network: a, except: [10.0.0.0/8], via: [n1=192.0.2.7, {node: n2, addresses: ['2001:db8::7']}]}
";
    let json = r#"{"policies":[{"apiVersion":"networking.k8s.io/v1","kind":"NetworkPolicy","network":"a","metadata":{"name":"db"},"spec":{"podSelector":{"matchLabels":{"a":"b"}},"ingress":[{"ports":[{"port":5}]}]}}]}"#;
    Vec::from([yaml, json].map(|it| ("cluster_file", it.into())))
}
