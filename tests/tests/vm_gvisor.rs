//! Tests a container in the real gVisor.

use std::{fs, io::Read as _, net::TcpListener, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    lab::{NodeSpec, Spec, command::BackgroundProcess, eventually},
};
use serde_json::json;

use crate::{
    plain_cni_runtimes::{ADDRESS, addresses, start_containers},
    plain_gateways::namespaces,
};

#[test]
#[ignore = "needs gVisor; run with --long"]
fn gvisor_container_keeps_its_network() -> Result<()> {
    let runsc = std::env::var_os("OVERLAY_RUNSC").context("OVERLAY_RUNSC is not set")?;
    // One node suffices, and the emulated CPU is slow.
    let node = NodeSpec::new().container("a", &[]).container("b", &[]);
    let mut cluster = Cluster::up(Spec::new().routed().node(node))?;
    let options = ["--subnet=10.0.9.0/24", "--opt=egress", "--opt=dns=false"];
    cluster.create_network("blue", &options)?;
    let (a, result, service) = start_containers(&mut cluster)?;
    let bundle = cluster.lab.directory().join("bundle");
    fs::create_dir(&bundle)?;
    // The container serves iperf3, and keeps connecting to the service.
    let client = format!("echo hello >/dev/tcp/{}", service.replace(':', "/"));
    let script = format!("iperf3 -s -p 80 & while sleep 2; do timeout 20 bash -c '{client}'; done");
    let namespaces_of_container = json!([
        {"type": "network", "path": cluster.lab.netns("a")?.path()},
        {"type": "mount"},
        {"type": "pid"},
    ]);
    let capabilities = ["CAP_NET_BIND_SERVICE"];
    let spec = json!({
        "ociVersion": "1.0.0",
        "root": {"path": "/", "readonly": true},
        "mounts": [{"destination": "/tmp", "type": "tmpfs", "source": "tmpfs"}],
        "process": {
            "args": ["bash", "-c", script],
            "env": ["PATH=/usr/bin:/bin"],
            "cwd": "/",
            "capabilities": {"bounding": capabilities, "effective": capabilities, "permitted": capabilities},
        },
        "linux": {"namespaces": namespaces_of_container},
    });
    fs::write(bundle.join("config.json"), spec.to_string())?;
    // The PID namespace ends the sandbox when the test ends.
    let mut command = cluster.lab.node(1)?.netns.command("unshare");
    command
        .args(["--pid", "--kill-child", "--mount-proc"])
        .arg(runsc);
    command.arg("--root").arg(bundle.join("state"));
    command
        .args(["--ignore-cgroups", "run", "--bundle"])
        .arg(&bundle)
        .arg("a");
    let mut sandbox = BackgroundProcess::spawn(&mut command)?;
    let pod = cluster.lab.netns("a")?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(!sandbox.is_running()? || !addresses(pod)?.contains(ADDRESS));
        Ok(())
    })?;
    if !sandbox.is_running()? {
        bail!("runsc has exited: {:?}", sandbox.kill());
    }

    let check = |cluster: &Cluster| {
        let [pod, b, _, outside] = namespaces(cluster)?;
        let listener = b.enter(|| TcpListener::bind("0.0.0.0:80"))??;
        listener.set_nonblocking(true)?;
        eventually(SETTLE_TIMEOUT, || {
            let (mut stream, source) = listener.accept()?;
            stream.set_read_timeout(Some(Duration::from_secs(20)))?;
            let mut text = String::new();
            stream.read_to_string(&mut text)?;
            ensure!(text == "hello\n" && source.ip().to_string() == ADDRESS);
            Ok(())
        })?;
        for (client, server) in [(b, "10.0.9.2 -p 80"), (outside, "198.18.1.1 -p 8080")] {
            for direction in ["", " --reverse"] {
                let arguments = format!("-c {server} --bytes 1M{direction}");
                eventually(SETTLE_TIMEOUT, || client.run("iperf3", &arguments))?;
            }
        }
        a.call_ok("CHECK", &json!({"prevResult": result}))?;
        eventually(SETTLE_TIMEOUT, || {
            cluster.overlay(1, &["dataplane", "show"])
        })?;
        ensure!(!addresses(pod)?.contains(ADDRESS));
        Ok(())
    };
    let checked = check(&cluster).and_then(|()| {
        cluster.agent_mut(1)?.stop()?;
        cluster.agent_mut(1)?.start()?;
        cluster.wait_until_healthy()?;
        check(&cluster)
    });
    checked.with_context(|| format!("{:?}", sandbox.kill()))
}
