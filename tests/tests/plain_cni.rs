//! Tests the CNI plugin `ovl`, both with calls that follow the CNI specification and with the
//! mistakes that container runtimes make.

use std::{
    fs,
    io::{Write as _, stdout},
    path::{Path, PathBuf},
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

use crate::plain_gateways::{cluster, namespaces, single_node_cluster};

/// A container for which the test invokes the CNI plugin as a runtime would.
pub struct Container {
    id: String,
    netns: PathBuf,
    configuration: Value,
    /// The value of `CNI_PATH`.
    plugins: Option<PathBuf>,
}

impl Container {
    pub fn new(cluster: &Cluster, node: u32, id: &str, netns: &Netns) -> Result<Self> {
        let socket = cluster.agent(node)?.socket();
        let configuration = json!({"cniVersion": "1.1.0", "name": "pods", "type": "ovl", "network": "blue", "socket": socket});
        Ok(Self {
            id: id.to_owned(),
            netns: netns.path(),
            configuration,
            plugins: None,
        })
    }

    pub fn with_plugins_in(self, directory: &Path) -> Self {
        let plugins = Some(directory.to_owned());
        Self { plugins, ..self }
    }

    pub fn from_lab(cluster: &Cluster, name: &str) -> Result<Self> {
        Self::new(
            cluster,
            cluster.lab.container(name)?.node,
            name,
            cluster.lab.netns(name)?,
        )
    }

    /// Runs the CNI command `verb` with the fields of `extra` merged into the configuration, and
    /// returns the plugin's JSON output.
    fn call(&self, verb: &str, extra: &Value) -> Result<Value> {
        let mut input = self.configuration.clone();
        for (name, value) in extra.as_object().into_iter().flatten() {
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
        plugin.envs(self.plugins.iter().map(|path| ("CNI_PATH", path)));
        let output =
            command::run_with_input(&mut plugin, Some(&input.to_string()), COMMAND_TIMEOUT)?;
        let response: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        ensure!(
            output.status.success() == response["code"].is_null()
                && !output.stdout.contains("not found"),
            "{output:?}"
        );
        Ok(response)
    }

    pub fn call_ok(&self, verb: &str, extra: &Value) -> Result<Value> {
        let response = self.call(verb, extra)?;
        ensure!(response["code"].is_null(), "{verb}: {response}");
        Ok(response)
    }

    pub fn assert_fails(&self, verb: &str, extra: &Value, code: u32, message: &str) -> Result<()> {
        let response = self.call(verb, extra)?;
        ensure!(
            response["code"] == code && response["msg"].to_string().contains(message),
            "{verb} {extra}: {response}"
        );
        Ok(())
    }
}

pub const NO_CONFIG: &Value = &Value::Null;

#[test]
fn every_cni_command_is_handled() -> Result<()> {
    let cluster = single_node_cluster(&["--opt=egress"])?;
    let (a, c) = (
        Container::from_lab(&cluster, "a")?,
        Container::from_lab(&cluster, "c")?,
    );
    ensure!(a.call_ok("VERSION", NO_CONFIG)?["supportedVersions"][4] == "1.1.0");
    a.call_ok("STATUS", NO_CONFIG)?;
    a.assert_fails(
        "STATUS",
        &json!({"network": "red"}),
        50,
        "network red does not exist",
    )?;
    a.assert_fails("ADD", &json!({"network": "red"}), 7, "overlay network ls")?;
    a.assert_fails("ADD", &json!({"cniVersion": "0.1.0"}), 1, "1.1.0")?;
    a.assert_fails(
        "ADD",
        &json!({"runtimeConfig": {"mac": 7}}),
        7,
        "runtimeConfig.mac",
    )?;
    a.assert_fails("JUMP", NO_CONFIG, 4, "CNI_COMMAND")?;

    let ports = json!([{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]);
    let config = json!({"runtimeConfig": {"ips": ["10.0.9.2/24"], "portMappings": ports}, "prevResult": {"interfaces": [{"name": "before"}]}});
    a.call_ok("ADD", &config)?;
    let result = a.call_ok("ADD", &config)?;
    ensure!(
        result["ips"][0]
            == json!({"address": "10.0.9.2/24", "gateway": "10.0.9.1", "interface": 2}),
        "{result}"
    );
    ensure!(
        result["interfaces"][2]["mtu"] == 1430 && result["routes"][1]["dst"] == "::/0",
        "{result}"
    );
    let [inside, _, _, outside] = namespaces(&cluster)?;
    wait_for_source(outside, "198.18.1.1:8080", inside, "198.18.1.254")?;
    let prev_result = json!({"prevResult": result});
    a.call_ok("CHECK", &prev_result)?;
    c.assert_fails("CHECK", &prev_result, 100, "not attached")?;
    c.assert_fails(
        "ADD",
        &json!({"runtimeConfig": {"portMappings": ports}}),
        100,
        "of endpoint web",
    )?;
    c.call_ok("ADD", NO_CONFIG)?;
    c.assert_fails("CHECK", &prev_result, 100, "unexpected addresses")?;
    eventually(SETTLE_TIMEOUT, || {
        let addresses = resolve(inside, "web.")?;
        ensure!(addresses.len() == 2, "{addresses:?}");
        Ok(())
    })?;

    a.assert_fails("GC", NO_CONFIG, 7, "valid-attachments")?;
    a.call_ok(
        "GC",
        &json!({"name": "others", "cni.dev/valid-attachments": []}),
    )?;
    cluster.wait_for_endpoints(1, &["host-node-1", "web", "web-c"])?;
    a.call_ok(
        "GC",
        &json!({"cni.dev/valid-attachments": [{"containerID": "a", "ifname": "eth0"}]}),
    )?;
    cluster.wait_for_endpoints(1, &["host-node-1", "web"])?;
    for _twice in 0..2 {
        a.call_ok("DEL", NO_CONFIG)?;
        ensure!(!inside.ip("link")?.contains("eth0"));
    }
    Ok(())
}

#[test]
fn agent_downtime_and_missing_del_leak_no_endpoints() -> Result<()> {
    let mut cluster = single_node_cluster(&["--opt=gateway", "--opt=dns=false"])?;
    let (a, c) = (
        Container::from_lab(&cluster, "a")?,
        Container::from_lab(&cluster, "c")?,
    );
    let port =
        json!({"runtimeConfig": {"portMappings": [{"HostPort": 8080, "ContainerPort": 80}]}});
    ensure!(a.call_ok("ADD", &port)?["dns"] == json!({}));
    cluster
        .lab
        .netns("a")?
        .enter(|| std::net::UdpSocket::bind("0.0.0.0:53"))??;
    cluster.agent_mut(1)?.stop()?;
    a.assert_fails("STATUS", NO_CONFIG, 50, "systemctl start")?;
    a.assert_fails("CHECK", NO_CONFIG, 11, "agent is not responding")?;
    a.call_ok("DEL", NO_CONFIG)?;
    let waiting = thread::spawn(move || c.call_ok("ADD", &port));
    thread::sleep(Duration::from_millis(500));
    cluster.agent_mut(1)?.start()?;
    waiting.join().expect("no panic")?;
    ensure!(!cluster.lab.netns("a")?.ip("link")?.contains("eth0"));
    ensure!(fs::read_dir(cluster.agent(1)?.run_dir().join("gone"))?.count() == 0);

    command::run_args(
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
fn cni_install_keeps_modified_config_unless_forced() -> Result<()> {
    let cluster = Cluster::new(overlay_tests::cluster::spec_with_containers(&["a"]))?;
    let root = cluster.lab.directory().display();
    let install = ["cni", "install", "--root", &root.to_string()];
    ensure!(cluster.overlay(1, &install)? == cluster.overlay(1, &install)?);
    // The chroot contains no libraries, so this checks that the plugin is statically linked.
    ensure!(
        command::run_args("chroot", &format!("{root} /opt/cni/bin/ovl info"))?
            .contains("api_version")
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
    measure_adds(2)
}

#[test]
#[ignore = "a measurement"]
fn measure_add_latency() -> Result<()> {
    measure_adds(200)
}

/// Runs `count` containers in sequence on a worker and prints the latency of CNI ADD, both with and
/// without a running manager.
fn measure_adds(count: usize) -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    cluster.wait_for_network(2, "blue")?;
    let port =
        json!({"runtimeConfig": {"portMappings": [{"hostPort": 8080, "containerPort": 80}]}});
    for (case, config, has_manager) in [
        ("with a manager", NO_CONFIG, true),
        ("with a port", &port, true),
        ("without a manager", NO_CONFIG, false),
    ] {
        if !has_manager {
            cluster.agent_mut(1)?.kill()?;
        }
        let mut times = Vec::new();
        for number in 0..count {
            let netns = Netns::new(&format!("{}-{number}", cluster.lab.netns("b")?.name()))?;
            let container = Container::new(&cluster, 2, &number.to_string(), &netns)?;
            let started = Instant::now();
            container.call_ok("ADD", config)?;
            times.push(started.elapsed());
            container.call_ok("DEL", NO_CONFIG)?;
        }
        times.sort();
        let [median, p99, longest] =
            [50, 99, 100].map(|percent| times[(count * percent).div_ceil(100) - 1]);
        // The test harness shows `println!` output only on failure, so write to stdout directly.
        writeln!(
            stdout(),
            "ADD {case}: median {median:?}, p99 {p99:?}, longest {longest:?}"
        )?;
    }
    Ok(())
}
