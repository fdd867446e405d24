//! Fuzz targets for CNI and netavark plugin calls, and for port specifications.

use std::time::Duration;

use overlay_api::{ApiError, types::PluginCall};
use overlay_cni_host::{CniOperation, pod_list::PodList};
use overlay_primitives::address::{port::PublishedPort, service_port::ServicePort};

/// Parses a plugin call. The first line is the command, the second is `CNI_ARGS`, and the rest is standard input.
pub fn call(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.splitn(3, '\n');
    let [verb, arguments, input] = [(); 3].map(|()| lines.next().unwrap_or_default());
    let environment = [
        ("CNI_COMMAND", verb),
        ("CNI_ARGS", arguments),
        ("CNI_CONTAINERID", "0a1b"),
        ("CNI_IFNAME", "eth0"),
        ("CNI_NETNS", "/run/netns/a"),
    ];
    let call = PluginCall {
        arguments: verb
            .split_once(' ')
            .map_or_else(Vec::new, |(verb, netns)| vec![verb.into(), netns.into()]),
        environment: environment
            .map(|(name, value)| (name.into(), value.into()))
            .into(),
        input: input.into(),
    };
    let accepted = call.operation().and_then(|operation| match operation {
        CniOperation::Add(add) => (add.unknown_keys.review(&add.network, |_| true))
            .and_then(|_| add.to_attach_request(|_| true))
            .map(|request| assert!(request.name.len() < 64))
            .map_err(|error| ApiError::bad_request(&error)),
        _ => Ok(()),
    });
    // Container runtimes print the error on a terminal.
    accepted
        .map_err(|error| assert!(!error.to_string().contains(char::is_control), "{error}"))
        .is_ok()
}

/// Checks that the agent leaves a configuration list alone once it has added its entry.
pub fn list(bytes: &[u8]) -> bool {
    let update = |content: &[u8]| {
        PodList::new("/agent.sock".into()).update(Some(content), Duration::ZERO, |_| true)
    };
    update(bytes)
        .map(|written| assert_eq!(update(written.as_bytes()), None))
        .is_some()
}

/// Checks that a published port round-trips.
pub fn published_port(bytes: &[u8]) -> bool {
    let port = String::from_utf8_lossy(bytes).parse::<PublishedPort>();
    port.map(|port| assert_eq!(port.to_string().parse(), Ok(port)))
        .is_ok()
}

/// Checks that a service port round-trips.
pub fn service_port(bytes: &[u8]) -> bool {
    let port = String::from_utf8_lossy(bytes).parse::<ServicePort>();
    port.map(|port| assert_eq!(port.to_string().parse(), Ok(port)))
        .is_ok()
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let calls = [
        (
            "ADD\nK8S_POD_NAME=web;IP=10.0.9.2",
            r#"{"cniVersion":"1.1.0","name":"ovl","runtimeConfig":{"aliases":["a"],"portMappings":[{"hostPort":8080,"containerPort":80}]}}"#,
        ),
        (
            "ADD\nNERDCTL_CNI_DHCP_HOSTNAME=web",
            r#"{"cniVersion":"1.0.0","name":"ovl","netwrok":"ovl","dns":{"nameservers":["192.0.2.1"]},"args":{"cni":{"ips":["10.0.9.2"],"labels":[{"key":"a","value":"b"}]}},"ovl/chain":{"tuning":true}}"#,
        ),
        (
            "setup /run/netns/a\n",
            r#"{"container_id":"0a","container_name":"web","network":{"name":"ovl","options":{"dns":"192.0.2.1"},"routes":[{"destination":"10.1.0.0/16","gateway":"10.0.9.1"}]},"network_options":{"interface_name":"eth0"}}"#,
        ),
        (
            "setup /run/netns/a\n",
            r#"{"container_id":"0a","container_name":"sip","port_mappings":[{"host_ip":"192.0.2.1","host_port":55535,"container_port":10000,"protocol":"udp","range":10001}],"network":{"name":"ovl"},"network_options":{"interface_name":"eth0"}}"#,
        ),
        (
            "GC\n",
            r#"{"name":"ovl","cni.dev/valid-attachments":[{"containerID":"a","ifname":"eth0"}]}"#,
        ),
        (
            "setup /run/netns/a\n",
            r#"{"container_id":"0a","container_name":"web","port_mappings":[{"host_ip":"","host_port":8080,"container_port":80,"protocol":"tcp,udp","range":2}],"network":{"name":"ovl"},"network_options":{"interface_name":"eth0"}}"#,
        ),
    ];
    let calls = calls.map(|(head, input)| ("cni_call", format!("{head}\n{input}").into()));
    let list = r#"{"name":"pods","plugins":[{"type":"ovl","capabilities":{"portMappings":true}},{"type":"istio-cni"}]}"#;
    let ports = [
        "8080:80",
        "[2001:db8::1]:53:5353/udp",
        "192.0.2.1:1-65535:1-65535",
        "8000-8009:9000-9009/udp",
    ]
    .map(|port| ("published_port", port.into()));
    let service_ports =
        ["53:5353/udp", "1-65535", "100-109:200-209/udp"].map(|port| ("service_port", port.into()));
    calls
        .into_iter()
        .chain([("cni_list", list.into())])
        .chain(ports)
        .chain(service_ports)
        .collect()
}
