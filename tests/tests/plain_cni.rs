//! The plugin `ovl`, run as the specification of CNI says, and as runtimes do that get it wrong.

use std::{
    fs,
    io::{Write as _, stdout},
    path::PathBuf,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, resolve},
    lab::{Netns, command, eventually, overlay_binary, traffic::wait_for_source},
};
use serde_json::{Value, json};

use crate::plain_gateways::{cluster, places};

/// A container of a runtime.
struct Container {
    id: String,
    netns: PathBuf,
    configuration: Value,
}

impl Container {
    fn new(cluster: &Cluster, node: u32, id: &str, netns: &Netns) -> Result<Self> {
        let socket = cluster.agent(node)?.socket();
        let configuration = json!({"cniVersion": "1.1.0", "name": "pods", "type": "ovl", "network": "blue", "socket": socket});
        Ok(Self {
            id: id.to_owned(),
            netns: netns.path(),
            configuration,
        })
    }

    fn of(cluster: &Cluster, name: &str) -> Result<Self> {
        Self::new(
            cluster,
            cluster.lab.container(name)?.node,
            name,
            cluster.lab.netns(name)?,
        )
    }

    /// What the plugin prints, with `more` in its configuration.
    fn call(&self, verb: &str, more: &Value) -> Result<Value> {
        let mut input = self.configuration.clone();
        for (name, value) in more.as_object().into_iter().flatten() {
            input[name] = value.clone();
        }
        let mut plugin = Command::new(overlay_binary()?.with_file_name("ovl"));
        plugin.env("CNI_NETNS", &self.netns).envs([
            ("CNI_COMMAND", verb),
            ("CNI_CONTAINERID", &self.id),
            ("CNI_IFNAME", "eth0"),
            (
                "CNI_ARGS",
                "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web",
            ),
        ]);
        let output =
            command::run_with_input(&mut plugin, Some(&input.to_string()), COMMAND_TIMEOUT)?;
        let said: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        ensure!(
            output.status.success() == said["code"].is_null()
                && !output.stdout.contains("not found"),
            "{output:?}"
        );
        Ok(said)
    }

    fn succeeds(&self, verb: &str, more: &Value) -> Result<Value> {
        let said = self.call(verb, more)?;
        ensure!(said["code"].is_null(), "{verb}: {said}");
        Ok(said)
    }

    fn fails(&self, verb: &str, more: &Value, code: u32, words: &str) -> Result<()> {
        let said = self.call(verb, more)?;
        ensure!(
            said["code"] == code && said["msg"].to_string().contains(words),
            "{verb} {more}: {said}"
        );
        Ok(())
    }
}

const NOTHING: &Value = &Value::Null;

#[test]
fn each_command_of_the_specification_is_answered() -> Result<()> {
    let cluster = cluster(&["--opt=egress"])?;
    let (a, c) = (Container::of(&cluster, "a")?, Container::of(&cluster, "c")?);
    ensure!(a.succeeds("VERSION", NOTHING)?["supportedVersions"][4] == "1.1.0");
    a.succeeds("STATUS", NOTHING)?;
    a.fails(
        "STATUS",
        &json!({"network": "red"}),
        50,
        "network red does not exist",
    )?;
    a.fails("ADD", &json!({"network": "red"}), 7, "overlay network ls")?;
    a.fails("ADD", &json!({"cniVersion": "0.1.0"}), 1, "1.1.0")?;
    a.fails(
        "ADD",
        &json!({"runtimeConfig": {"mac": 7}}),
        7,
        "runtimeConfig.mac",
    )?;
    a.fails("JUMP", NOTHING, 4, "CNI_COMMAND")?;

    let ports = json!([{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]);
    let wishes = json!({"runtimeConfig": {"ips": ["10.0.9.2/24"], "portMappings": ports}, "prevResult": {"interfaces": [{"name": "before"}]}});
    a.succeeds("ADD", &wishes)?;
    let result = a.succeeds("ADD", &wishes)?;
    ensure!(
        result["ips"][0]
            == json!({"address": "10.0.9.2/24", "gateway": "10.0.9.1", "interface": 2}),
        "{result}"
    );
    ensure!(
        result["interfaces"][2]["mtu"] == 1430 && result["routes"][1]["dst"] == "::/0",
        "{result}"
    );
    let [inside, _, _, world] = places(&cluster)?;
    wait_for_source(world, "198.18.1.1:8080", inside, "198.18.1.254")?;
    let known = json!({"prevResult": result});
    a.succeeds("CHECK", &known)?;
    c.fails("CHECK", &known, 100, "not attached")?;
    c.fails(
        "ADD",
        &json!({"runtimeConfig": {"portMappings": ports}}),
        100,
        "of endpoint web",
    )?;
    c.succeeds("ADD", NOTHING)?;
    c.fails("CHECK", &known, 100, "unexpected addresses")?;
    ensure!(resolve(inside, "web.")?.len() == 2);

    a.fails("GC", NOTHING, 7, "valid-attachments")?;
    a.succeeds(
        "GC",
        &json!({"name": "others", "cni.dev/valid-attachments": []}),
    )?;
    cluster.wait_for_endpoints(1, &["host-node-1", "web", "web-c"])?;
    a.succeeds(
        "GC",
        &json!({"cni.dev/valid-attachments": [{"containerID": "a", "ifname": "eth0"}]}),
    )?;
    cluster.wait_for_endpoints(1, &["host-node-1", "web"])?;
    for _twice in 0..2 {
        a.succeeds("DEL", NOTHING)?;
        ensure!(!inside.ip("link")?.contains("eth0"));
    }
    Ok(())
}

#[test]
fn a_late_agent_and_a_forgetful_runtime_leave_nothing() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway", "--opt=dns=false"])?;
    let (a, c) = (Container::of(&cluster, "a")?, Container::of(&cluster, "c")?);
    let port =
        json!({"runtimeConfig": {"portMappings": [{"HostPort": 8080, "ContainerPort": 80}]}});
    ensure!(a.succeeds("ADD", &port)?["dns"] == json!({}));
    cluster
        .lab
        .netns("a")?
        .enter(|| std::net::UdpSocket::bind("0.0.0.0:53"))??;
    cluster.agent_mut(1)?.stop()?;
    a.fails("STATUS", NOTHING, 50, "systemctl start")?;
    a.fails("CHECK", NOTHING, 11, "agent is not responding")?;
    a.succeeds("DEL", NOTHING)?;
    let waiting = thread::spawn(move || c.succeeds("ADD", &port));
    thread::sleep(Duration::from_millis(500));
    cluster.agent_mut(1)?.start()?;
    waiting.join().expect("no panic")?;
    ensure!(!cluster.lab.netns("a")?.ip("link")?.contains("eth0"));
    ensure!(fs::read_dir(cluster.agent(1)?.run_dir().join("gone"))?.count() == 0);

    command::shell(
        "ip",
        &format!("netns delete {}", cluster.lab.netns("c")?.name()),
    )?;
    cluster.wait_for_endpoints(1, &["host-node-1"])?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(
            !cluster
                .lab
                .node(1)?
                .netns
                .run("nft", "list ruleset")?
                .contains("8080")
        );
        Ok(())
    })
}

#[test]
fn install_keeps_what_somebody_has_changed() -> Result<()> {
    let cluster = Cluster::new(overlay_tests::cluster::spec_with_containers(&["a"]))?;
    let root = cluster.lab.directory().display();
    let install = ["cni", "install", "--root", &root.to_string()];
    ensure!(cluster.overlay(1, &install)? == cluster.overlay(1, &install)?);
    // Nothing but the plugin is there: no library.
    ensure!(
        command::shell("chroot", &format!("{root} /opt/cni/bin/ovl info"))?.contains("api_version")
    );
    let list = format!("{root}/etc/cni/net.d/99-ovl.conflist");
    fs::write(&list, "mine")?;
    ensure!(
        cluster.expect_failure(1, &install)?.1.contains("--force")
            && fs::read_to_string(&list)? == "mine"
    );
    cluster.overlay(1, &[&install[..], &["--force"]].concat())?;
    ensure!(fs::read_to_string(&list)?.contains("portMappings"));
    Ok(())
}

#[test]
fn containers_start_without_a_manager() -> Result<()> {
    adds(5)
}

#[test]
#[ignore = "a measurement"]
fn how_long_an_add_takes() -> Result<()> {
    adds(200)
}

/// Containers that run one after the other on a worker, with a manager and without.
fn adds(count: usize) -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    cluster.wait_for_network(2, "blue")?;
    let port =
        json!({"runtimeConfig": {"portMappings": [{"hostPort": 8080, "containerPort": 80}]}});
    for (case, wishes, has_manager) in [
        ("with a manager", NOTHING, true),
        ("with a port", &port, true),
        ("without a manager", NOTHING, false),
    ] {
        if !has_manager {
            cluster.agent_mut(1)?.kill()?;
        }
        let mut times = Vec::new();
        for number in 0..count {
            let netns = Netns::new(&format!("{}-{number}", cluster.lab.netns("b")?.name()))?;
            let container = Container::new(&cluster, 2, &number.to_string(), &netns)?;
            let begun = Instant::now();
            container.succeeds("ADD", wishes)?;
            times.push(begun.elapsed());
            container.succeeds("DEL", NOTHING)?;
        }
        times.sort();
        let [median, p99, longest] =
            [50, 99, 100].map(|percent| times[(count * percent).div_ceil(100) - 1]);
        // Not `println!`, which a test that succeeds keeps to itself.
        writeln!(
            stdout(),
            "ADD {case}: median {median:?}, p99 {p99:?}, longest {longest:?}"
        )?;
    }
    Ok(())
}
