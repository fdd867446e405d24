//! Measures the overhead of the pod network. The limits are in
//! docs/development/benchmarks/README.md.

use std::{
    fmt::Write as _,
    io::{Write as _, stdout},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use overlay_tests::{
    kubernetes::{Kubernetes, KubernetesRelease, SETTLE_TIMEOUT},
    lab::eventually,
    process_memory::kib,
};
use serde_json::{Value, json};

use super::{DISABLE_ENCRYPTION, bridge_config};

/// Measures only the CNI ADD call. The rest of a pod's startup is the same for both plugins, and
/// its variance would hide the difference.
#[test]
#[ignore = "a measurement"]
fn a_pod_starts_about_as_fast_as_with_the_stock_bridge() -> Result<()> {
    const PODS: usize = 200;
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        cluster.install(&[DISABLE_ENCRYPTION])?;
        cluster.kubectl("wait --for=condition=Ready nodes --all --timeout=200s")?;
        let node = cluster.host(3)?;
        let mut stock = bridge_config(3);
        stock["ipam"]["subnet"] = "10.45.0.0/16".into();
        let mut plugins = [
            ("/usr/lib/cni/bridge", "stock", stock, Vec::new()),
            (
                "/opt/cni/bin/ovl",
                "pods",
                json!({"type": "ovl"}),
                Vec::new(),
            ),
        ];
        for number in 0..PODS {
            for (program, name, input, times) in &mut plugins {
                (input["name"], input["cniVersion"]) = (json!(name), json!("1.0.0"));
                let pod = format!("{name}{number}");
                node.shell(&format!("ip netns add {pod}"))?;
                let add = format!(
                    "echo '{input}' | CNI_COMMAND=ADD CNI_CONTAINERID={pod} CNI_IFNAME=eth0 CNI_NETNS=/run/netns/{pod} \
                     CNI_PATH=/usr/lib/cni CNI_ARGS='IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME={pod}' {program}"
                );
                let (mut add, started) = (node.command(&add)?, Instant::now());
                let output = add.output()?;
                times.push(started.elapsed());
                ensure!(output.status.success(), "{output:?}");
            }
        }
        let mut p99 = Vec::new();
        for (program, _, _, mut times) in plugins {
            times.sort();
            let [median, tail] = [50, 99].map(|percent| times[PODS * percent / 100 - 1]);
            writeln!(stdout(), "{program}: median {median:?}, p99 {tail:?}")?;
            p99.push(tail);
        }
        ensure!(p99[1] <= p99[0] + Duration::from_millis(50));
        Ok(())
    })
}

/// Each pod is a backend of one of 1,000 services. The measured agent is the leader, which watches
/// all Nodes.
#[test]
#[ignore = "a measurement"]
fn agent_uses_little_memory_with_1000_nodes_and_30000_pods() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 1, |cluster| {
        cluster.install(&[DISABLE_ENCRYPTION])?;
        cluster.kubectl("wait --for=condition=Ready nodes --all --timeout=200s")?;
        // Stop the controllers, which would delete the fake Nodes and pods because they are not
        // running.
        cluster.host_mut(1)?.kill("kube-controller-manager")?;
        cluster.host_mut(1)?.kill("kube-scheduler")?;
        let report = |when: &str| {
            let agent = cluster.agent_pid(2)?;
            let [now, peak] =
                ["VmRSS", "VmHWM"].map(|line| kib(agent, line).map(|it| it * 1024 / 1_000_000));
            let (now, peak) = (now?, peak?);
            writeln!(stdout(), "{when}: {now} MB, {peak} MB at the most")?;
            ensure!(peak <= 120);
            Ok(())
        };
        report("before")?;
        for hundred in 0..10 {
            let mut requests = String::new();
            for (path, object) in (hundred * 100..hundred * 100 + 100).flat_map(api_objects) {
                writeln!(
                    requests,
                    "next\nurl = https://192.0.2.1:6443/{path}\ninsecure\nfail\noutput = /dev/null\n\
                     oauth2-bearer = admin\njson = {object}"
                )?;
            }
            cluster
                .host(1)?
                .write("/tmp/requests", &requests["next\n".len()..])?;
            cluster
                .host(1)?
                .shell("curl -sSZ --parallel-max 16 --fail-early -K /tmp/requests")?;
        }
        let has_all = || {
            eventually(SETTLE_TIMEOUT, || {
                let desired = cluster
                    .host(2)?
                    .shell("grep -cE '10.244.(1[0-9]|2[01])[0-9][.]' /run/overlay/desired.json")?;
                ensure!(desired == "30000", "{desired} backends");
                Ok(())
            })
        };
        has_all()?;
        report("after incremental updates")?;
        let first = cluster.agent_pid(2)?;
        cluster.host(2)?.shell(&format!("kill {first}"))?;
        eventually(SETTLE_TIMEOUT, || {
            ensure!(cluster.agent_pid(2)? != first);
            Ok(())
        })?;
        thread::sleep(Duration::from_secs(30));
        has_all()?;
        report("after a restart")
    })
}

/// Returns a fake Node with 30 pods, a Service and an EndpointSlice. Each object is paired with the
/// API path at which to create it.
fn api_objects(number: u32) -> Vec<(&'static str, Value)> {
    let name = format!("n{number}");
    let images = (0..50).map(
        |it| json!({"names": [format!("registry.example/team/image-{it}@sha256:{:064}", it)]}),
    );
    let pod = |it| format!("{name}-{it}");
    let backends = (0..30).map(|it| {
        let address = number * 30 + it;
        json!({
            "addresses": [format!("10.244.{}.{}", 100 + address / 256, address % 256)],
            "conditions": {"ready": true, "serving": true, "terminating": false},
            "nodeName": name,
            "targetRef": {"kind": "Pod", "namespace": "default", "name": pod(it)},
        })
    });
    let mut all = vec![
        (
            "api/v1/nodes",
            json!({"metadata": {"name": name}, "status": {"images": Vec::from_iter(images)}}),
        ),
        (
            "api/v1/namespaces/default/services",
            json!({"metadata": {"name": name}, "spec": {"ports": [{"port": 80}]}}),
        ),
        (
            "apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
            json!({
                "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
                "addressType": "IPv4",
                "ports": [{"port": 8080}],
                "endpoints": Vec::from_iter(backends),
            }),
        ),
    ];
    all.extend((0..30).map(|it| {
        let spec = json!({"nodeName": name, "containers": [{"name": "box", "image": "box"}]});
        let pod = json!({"metadata": {"name": pod(it), "labels": {"app": name}}, "spec": spec});
        ("api/v1/namespaces/default/pods", pod)
    }));
    all
}
