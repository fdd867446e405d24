//! The overlay as the pod network of a real Kubernetes.

pub mod checks;
pub mod cluster_ips;
mod measurements;
mod nodes;
pub mod security;

use std::{fs, thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    ensure_invariant,
    kubernetes::{Kubernetes, KubernetesRelease, SETTLE_TIMEOUT},
    lab::{command::BackgroundProcess, eventually},
};

use self::checks::{BOTH, GET, PODS, WEB, pod, pods_have_their_network, soon, times};

pub const PLAIN: (&str, &str) = ("encrypted = true", "encrypted = false");

/// What `overlay status` finds wrong on a Node.
fn problems(cluster: &Kubernetes, node: u32) -> Result<String> {
    let status = cluster.overlay(node, "status")?;
    let all = status["problems"].as_array().context("no list")?.iter();
    Ok(Vec::from_iter(all.filter_map(|it| it["message"].as_str())).join("\n"))
}

fn signal(cluster: &Kubernetes, node: u32, signal: &str, agent: u32) -> Result<()> {
    cluster
        .host(node)?
        .shell(&format!("kill -{signal} {agent}"))
        .map(drop)
}

#[test]
fn one_command_makes_a_pod_network_that_goes_on_whoever_is_away() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        eventually(SETTLE_TIMEOUT, || {
            cluster.kubectl("label node node-3 node-role.kubernetes.io/control-plane=")
        })?;
        cluster.install(&[PLAIN])?;
        a_first_pod_starts_without_a_manager(cluster)?;
        pods_have_their_network(cluster)?;
        // A second time changes nothing.
        cluster.install(&[PLAIN])?;
        soon("status", "", || {
            Ok(problems(cluster, 2)? + &problems(cluster, 3)?)
        })?;
        endpoints_have_labels(cluster)?;
        what_no_service_has_stays_inside(cluster)?;
        cluster_ips::a_node_does_not_send_to_unassigned_cluster_ips(cluster)?;
        an_update_loses_no_packet(cluster)?;
        pods_go_on_without_the_api_server(cluster)?;

        cluster.apply(
            "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {}}}",
        )?;
        let named = "these NetworkPolicies are not enforced: default/deny";
        eventually(SETTLE_TIMEOUT, || {
            let said = problems(cluster, 2)?;
            ensure!(said.contains(named), "{said}");
            Ok(())
        })
    })
}

fn a_first_pod_starts_without_a_manager(cluster: &Kubernetes) -> Result<()> {
    cluster.kubectl("wait --for=condition=Ready nodes --all --timeout=200s")?;
    let manager = cluster.agent_pid(3)?;
    ensure!(cluster.overlay(3, "status")?["node"]["role"] == "manager");
    signal(cluster, 3, "STOP", manager)?;
    cluster.apply(
        "{apiVersion: v1, kind: Pod, metadata: {name: first, labels: {app: first}}, spec: {nodeName: node-2, \
         containers: [{name: box, image: 'box:latest', imagePullPolicy: Never}]}}",
    )?;
    pod(cluster, "first", 2)?;
    signal(cluster, 3, "CONT", manager)
}

fn endpoints_have_labels(cluster: &Kubernetes) -> Result<()> {
    let named = |label: &str| {
        let all = cluster.overlay(3, &format!("endpoint ls --all --filter label={label}"))?;
        let all = all.as_array().context("no list")?.iter();
        Ok(Vec::from_iter(all.filter_map(|it| it["name"].as_str())).join("\n"))
    };
    soon("of a pod", "first", || named("app=first"))?;
    cluster.kubectl("label --overwrite pod first app=second")?;
    soon("a changed one", "first", || named("app=second"))?;
    cluster.kubectl("label namespace kube-system team=core")?;
    let dns = cluster.kubectl("get pods -n kube-system -o jsonpath='{.items[0].metadata.name}'")?;
    soon("of a namespace", &dns, || named("namespace:team=core"))?;
    cluster.kubectl("delete pod first")?;
    soon("a pod that has ended", "", || named("app=second"))
}

fn what_no_service_has_stays_inside(cluster: &Kubernetes) -> Result<()> {
    let client = pod(cluster, "client", 2)?;
    let capture = cluster.lab.capture()?;
    let send = |to: &str| {
        format!(
            "nslookup -timeout=1 -retry=1 for-{}.test {to} || true",
            to.replace('.', "-")
        )
    };
    client.shell(cluster, &[send("10.96.9.9"), send("10.97.9.9")].join(";"))?;
    let wire = capture.stop()?;
    ensure!(wire.count_containing(b"for-10-97") > 0 && wire.count_containing(b"for-10-96") == 0);
    Ok(())
}

fn an_update_loses_no_packet(cluster: &Kubernetes) -> Result<()> {
    let (client, far) = (pod(cluster, "client", 2)?, pod(cluster, "web", 3)?);
    let line = format!(
        "ping -i 0.01 {} & while [ ! -e /done ]; do {GET} {WEB}/cgi-bin/who || echo lost; done >/answers
         kill -INT $!; wait; sort -u /answers",
        far.addresses[0]
    );
    let exec = format!("kubectl exec {} -- sh -c '{line}'", client.name);
    let traffic = BackgroundProcess::spawn(&mut cluster.host(1)?.command(&exec)?)?;
    let before = [cluster.agent_pid(2)?, cluster.agent_pid(3)?];
    eventually(SETTLE_TIMEOUT, || client.shell(cluster, "test -s /answers"))?;
    cluster.kubectl("-n overlay-system rollout restart daemonset/overlay")?;
    cluster.wait_for_rollout("-n overlay-system daemonset/overlay")?;
    ensure!(before[0] != cluster.agent_pid(2)? && before[1] != cluster.agent_pid(3)?);
    thread::sleep(Duration::from_secs(2));
    client.shell(cluster, "touch /done")?;
    let said = traffic.wait(SETTLE_TIMEOUT)?.stdout;
    let echoes = said
        .lines()
        .filter_map(|line| line.split_once("seq=")?.1.split(' ').next());
    let mut echoes: Vec<usize> = echoes.map(str::parse).collect::<Result<_, _>>()?;
    echoes.sort_unstable();
    let missing = echoes.iter().enumerate().find(|(at, number)| at != *number);
    ensure_invariant!(missing.is_none(), "an echo is lost: {missing:?}");
    ensure!(echoes.len() > 100, "{said}");
    let answers = said
        .lines()
        .filter(|line| line.starts_with('[') || *line == "lost");
    ensure!(
        answers.eq([format!("[::ffff:{}]", client.addresses[0])]),
        "{said}"
    );
    Ok(())
}

/// Not even the agent that starts meanwhile forgets a service. kubelet starts a static pod while it is away.
fn pods_go_on_without_the_api_server(cluster: &mut Kubernetes) -> Result<()> {
    let agent = cluster.agent_pid(2)?;
    cluster.without_api_server(|cluster| {
        let node = cluster.host(2)?;
        signal(cluster, 2, "KILL", agent)?;
        let script = format!(
            "{} >/tmp/new; {} >>/tmp/new; hostname -i >>/tmp/new; mv /tmp/new /tmp/said; sleep 999",
            times(12, &format!("{GET} {WEB}")),
            times(12, &format!("{GET} {WEB}/cgi-bin/who"))
        );
        let static_pod = serde_json::json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "static"},
            "spec": {
                "volumes": [{"name": "tmp", "hostPath": {"path": "/tmp"}}],
                "containers": [{
                    "name": "box",
                    "image": "box:latest",
                    "imagePullPolicy": "Never",
                    "command": ["sh", "-c", format!("sleep 2; {script}")],
                    "volumeMounts": [{"name": "tmp", "mountPath": "/tmp"}],
                }],
            },
        });
        node.write(
            "/etc/kubernetes/manifests/static.json",
            &static_pod.to_string(),
        )?;
        let said = eventually(SETTLE_TIMEOUT, || {
            Ok(fs::read_to_string(node.path("/tmp/said"))?)
        })?;
        let (answers, own) = said.trim().rsplit_once('\n').context(said.clone())?;
        let own = own
            .split(' ')
            .find(|it| it.contains('.'))
            .unwrap_or_default();
        ensure!(
            checks::distinct(answers) == format!("[::ffff:{own}], {BOTH}"),
            "{said}"
        );
        let said = problems(cluster, 2)?;
        ensure!(
            said.contains("a request to the Kubernetes API server failed"),
            "{said}"
        );
        Ok(())
    })
}

/// The former network is the stock bridge, with routes between the hosts.
#[test]
fn a_running_cluster_moves_over_node_by_node() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        for (node, other) in [(2, 3), (3, 2)] {
            let host = cluster.host(node)?;
            host.shell(&format!(
                "cp /usr/lib/cni/bridge /usr/lib/cni/host-local /opt/cni/bin
                 ip route add 10.244.{other}.0/24 via 192.0.2.{other}"
            ))?;
            let list = serde_json::json!({"cniVersion": "1.0.0", "name": "former", "plugins": [bridge(node)]});
            host.write("/etc/cni/net.d/10-former.conflist", &list.to_string())?;
        }
        cluster.apply(PODS)?;
        let all_meet = |subnets: [&str; 2]| {
            let webs = [pod(cluster, "web", 2)?, pod(cluster, "web", 3)?];
            for (node, subnet) in (2..).zip(subnets) {
                let client = pod(cluster, "client", node)?;
                ensure!(
                    client.addresses[0].starts_with(subnet),
                    "{:?}",
                    client.addresses
                );
                let direct = webs
                    .each_ref()
                    .map(|web| format!("{GET} {}/big >/dev/null; {GET} {0}", web.web()));
                soon("directly", BOTH, || {
                    client.shell(cluster, &direct.join(";"))
                })?;
                soon("by ClusterIP", BOTH, || {
                    client.shell(cluster, &times(12, &format!("{GET} {WEB}")))
                })?;
            }
            anyhow::Ok(())
        };
        pod(cluster, "web", 2).and(pod(cluster, "web", 3))?;
        let former = (
            "former_subnets = []",
            r#"former_subnets = ["10.244.0.0/16"]"#,
        );
        cluster.install(&[
            PLAIN,
            former,
            (" subnets = []", r#" subnets = ["10.42.0.0/16"]"#),
        ])?;
        all_meet(["10.244.", "10.244."])?;
        for (node, subnets) in [(2, ["10.42.", "10.244."]), (3, ["10.42.", "10.42."])] {
            cluster.kubectl(&format!("label node node-{node} overlay/moved=true"))?;
            eventually(SETTLE_TIMEOUT, || {
                cluster
                    .host(node)?
                    .shell("test -e /etc/cni/net.d/00-ovl.conflist")
            })?;
            cluster.kubectl(&format!(
                "delete pods --field-selector spec.nodeName=node-{node}"
            ))?;
            all_meet(subnets)?;
        }
        Ok(())
    })
}

fn bridge(node: u32) -> serde_json::Value {
    let ipam = serde_json::json!({"type": "host-local", "subnet": format!("10.244.{node}.0/24")});
    serde_json::json!({"type": "bridge", "isDefaultGateway": true, "hairpinMode": true, "ipam": ipam})
}
