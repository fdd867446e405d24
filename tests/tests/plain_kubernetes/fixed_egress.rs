//! Tests the value `routes`. Host 1 is a partner that sees the source address of each pod.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use overlay_tests::{
    ensure_invariant,
    kubernetes::{Kubernetes, wait_until},
    lab::WIRE,
};
use serde_json::{Value, json};

use super::{
    checks::{Pod, wait_for_pod},
    responder::{Protocol, Responder, request},
    routed::{PORT, wait_until_seen},
};

const PARTNER: [u8; 4] = [198, 51, 100, 200];

fn fixed_address(node: u8) -> IpAddr {
    [192, 0, 2, 100 + node].into()
}

fn set_routes(cluster: &Kubernetes, routes: &Value) -> Result<()> {
    let patch = json!({"data": {"routes.yaml": routes.to_string()}});
    let command = format!("-n overlay-system patch configmap overlay --type=merge -p '{patch}'");
    cluster.kubectl(&command).map(drop)
}

/// Checks a cluster that has the pods `web` and `client`.
pub fn check_fixed_egress(cluster: &Kubernetes) -> Result<()> {
    let (partner, outside) = (IpAddr::from(PARTNER), &cluster.lab.node(1)?.netns);
    outside.ip(&format!("address replace {partner} dev lo"))?;
    let _server = Responder::start_at(outside, "partner", (partner, PORT).into())?;
    let change_address = |verb: &str, node: u8| {
        let netns = &cluster.lab.node(node.into())?.netns;
        netns.ip(&format!(
            "address {verb} {}/32 dev {WIRE}",
            fixed_address(node)
        ))
    };
    change_address("add", 2).and(change_address("add", 3))?;
    let via =
        [3, 2].map(|it| json!({"node": format!("node-{it}"), "addresses": [fixed_address(it)]}));
    let route = json!({
        "name": "partner",
        "to": [format!("{partner}/32")],
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}},
        "podSelector": {"matchLabels": {"app": "web"}},
        "via": via,
    });
    set_routes(cluster, &json!([route]))?;

    let web = wait_for_pod(cluster, "web", 2)?;
    let selected = web.netns(cluster)?;
    let other = wait_for_pod(cluster, "client", 2)?.netns(cluster)?;
    let own_address = IpAddr::from([192, 0, 2, 2]);
    wait_until_seen(&selected, partner, fixed_address(3))?;
    wait_until_seen(&other, partner, own_address)?;
    let first = first_answer_of_a_new_sandbox(cluster, &web)?;
    let expected = format!("partner {}", fixed_address(3));
    ensure_invariant!(first == expected, "a new sandbox got `{first}`");

    change_address("delete", 3)?;
    wait_until_seen(&selected, partner, fixed_address(2))?;
    change_address("delete", 2)?;
    wait_until(|| {
        let response = request(&selected, Protocol::Udp, (partner, PORT).into()).ok();
        let seen = response.map(|it| it.client);
        ensure_invariant!(seen != Some(own_address), "the pod has bypassed its route");
        ensure!(seen.is_none(), "the partner still sees {seen:?}");
        Ok(())
    })?;
    set_routes(cluster, &json!([]))?;
    wait_until_seen(&selected, partner, own_address)
}

/// Attaches a second sandbox of `pod` as a container runtime does, and connects from the moment at which
/// the plugin returns.
fn first_answer_of_a_new_sandbox(cluster: &Kubernetes, pod: &Pod) -> Result<String> {
    let (name, partner) = (&pod.name, IpAddr::from(PARTNER));
    let uid = cluster.kubectl(&format!("get pod {name} -o jsonpath={{.metadata.uid}}"))?;
    cluster.host(2)?.shell(&format!(
        r#"export CNI_CONTAINERID=routed CNI_IFNAME=eth0 CNI_NETNS=/run/netns/routed CNI_PATH=/opt/cni/bin
           export CNI_ARGS='K8S_POD_NAMESPACE=default;K8S_POD_NAME={name};K8S_POD_UID={uid}'
           plugin() {{ echo '{{"cniVersion":"1.0.0","name":"pods","type":"ovl"}}' | CNI_COMMAND=$1 $CNI_PATH/ovl >&2; }}
           ip netns add routed; plugin ADD
           for attempt in $(seq 50); do
             answer=$(sleep 0.2 | busybox nsenter -n$CNI_NETNS busybox nc -w1 {partner} {PORT} || true)
             [ -z "$answer" ] || break
           done
           plugin DEL; ip netns delete routed; echo "$answer""#
    ))
}
