//! Lists every way to the pods on `node-3`, for the checks of [`crate::plain_policies::agreement`].
//! The checks need the objects of [`super::policies::check_policies`].

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use overlay_tests::kubernetes::{Kubernetes, api};
use serde_json::{Value, json};

use super::checks::{Pod, wait_for_pod};
use crate::plain_policies::{
    agreement::{CLOSED_PORT, Client, Paths, gateway_address},
    model::Seen,
};

const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
const PORT: u16 = 8080;
/// The `hostPort` of the pods `web`.
const HOST_PORT: u16 = 8081;
/// The NodePorts of the pod `guarded`, without and with `externalTrafficPolicy: Local`.
const NODE_PORT: u16 = 30081;
const LOCAL_NODE_PORT: u16 = 30082;
const SERVER_NODE: u8 = 3;

fn underlay(host: u8) -> IpAddr {
    [192, 0, 2, host].into()
}

fn create_load_balancer(cluster: &Kubernetes) -> Result<()> {
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "random"},
        "spec": {"type": "LoadBalancer", "externalTrafficPolicy": "Local",
            "selector": {"app": "guarded"},
            "ports": [{"port": 80, "targetPort": PORT, "nodePort": LOCAL_NODE_PORT}]}});
    let create = "POST /api/v1/namespaces/default/services";
    api::call(cluster.host(1)?, create, &service.to_string())?;
    let status = r#"{"status":{"loadBalancer":{"ingress":[{"ip":"203.0.113.8"}]}}}"#;
    cluster.patch("namespaces/default/services/random/status", status)
}

fn replace_policies(cluster: &Kubernetes, policies: &[Value]) -> Result<()> {
    let host = cluster.host(1)?;
    for policy in policies {
        let name = policy["metadata"]["name"].as_str().context("no name")?;
        let call = |request: String| api::call(host, &request, &policy.to_string());
        call(format!("PUT {POLICIES}/{name}")).or_else(|_| call(format!("POST {POLICIES}")))?;
    }
    Ok(())
}

pub fn check_random_and_suggested_policies(cluster: &Kubernetes) -> Result<()> {
    create_load_balancer(cluster)?;
    let server: IpAddr = wait_for_pod(cluster, "guarded", 3)?.addresses[0].parse()?;
    let gateways = [
        gateway_address(&cluster.lab.node(2)?.netns, server)?,
        gateway_address(&cluster.lab.node(3)?.netns, server)?,
    ];
    // A block with the underlay address of another node admits that node's gateway too.
    let from_gateway = |node: u8| match node == SERVER_NODE {
        true => Seen::host(&[gateways[1]], PORT),
        false => Seen::host(&[gateways[0], underlay(node)], PORT),
    };
    let to_client = |pod: &Pod| -> Result<(Client, IpAddr)> {
        let client = Client::new(&format!("default/{}", pod.name), &pod.netns(cluster)?)?;
        Ok((client, pod.addresses[0].parse()?))
    };
    let far = to_client(&wait_for_pod(cluster, "client", 2)?)?;
    let near = to_client(&wait_for_pod(cluster, "client", 3)?)?;
    let node_2 = Client::new("node-2", &cluster.lab.node(2)?.netns)?;

    let mut all = Vec::new();
    for ((client, own), node) in [(&far, 2_u8), (&near, 3)] {
        for (name, address, port) in [
            ("direct", server, PORT),
            ("ClusterIP", IpAddr::from([10, 96, 1, 7]), 80),
            ("externalIP", IpAddr::from([203, 0, 113, 7]), 80),
            ("load balancer", IpAddr::from([203, 0, 113, 8]), 80),
        ] {
            let path = client.path(name, (address, port));
            let path = path.egress_sees(Seen::endpoint("guarded", server, PORT));
            all.push(path.ingress_sees(Seen::endpoint("client", *own, PORT)));
        }
        let api_server = client.path("API server", (IpAddr::from([10, 96, 0, 1]), 443));
        all.push(api_server.egress_sees(Seen::host(&[underlay(1)], 6443)));
        all.push((client.path("host", (underlay(node), CLOSED_PORT))).egress_sees_target());
        // A connection that leaves through the underlay has the address of the client's node.
        let unmasqueraded = || match node == SERVER_NODE {
            true => from_gateway(node),
            false => Seen::host(&[underlay(node)], PORT),
        };
        for (name, host, port, source) in [
            ("NodePort", 2, NODE_PORT, from_gateway(2)),
            ("NodePort", 3, NODE_PORT, from_gateway(3)),
            ("local NodePort", 3, LOCAL_NODE_PORT, unmasqueraded()),
            ("hostPort", 3, HOST_PORT, unmasqueraded()),
        ] {
            let path = client.path(name, (underlay(host), port));
            all.push(path.egress_sees_target().ingress_sees(source));
        }
    }
    all.push((node_2.path("direct", (server, PORT))).ingress_sees(from_gateway(2)));
    let paths = Paths {
        all,
        network: "pods",
        agent: cluster.host(3)?.path("/run/overlay/agent.sock"),
        client_apps: &["client"],
        server_apps: &["guarded", "web"],
    };
    paths.check_random_policies(|policies| replace_policies(cluster, policies))?;
    api::call(cluster.host(1)?, &format!("DELETE {POLICIES}"), "")?;

    // This node does not know the `hostPort` on the other node.
    let inside = format!("busybox nsenter -t {} -m -r", cluster.agent_pid(2)?);
    let suggest = format!("{inside} overlay policy suggest --duration 2s");
    paths.check_suggested_policies(
        server,
        || cluster.host(2)?.shell(&suggest),
        |yaml| cluster.apply(yaml),
    )?;
    cluster.kubectl("delete networkpolicies --all --all-namespaces")?;
    paths.wait_until_open()
}
