//! Tests `overlay uninstall` on a node with running containers in an encrypted network.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{
        NodeSpec, Spec,
        command::{self, BackgroundProcess, Output},
        eventually, overlay_binary,
    },
};
use rustix::process::Signal;

const K3S_DATA: &str = "var/lib/rancher/k3s/data";
const K3S_LISTS: &str = "var/lib/rancher/k3s/agent/etc/cni/net.d";

/// A stand-in for the root directory of node 1, which keeps the command away from the files of the
/// test machine.
struct Root(PathBuf);

impl Root {
    fn write(&self, path: &str, content: impl AsRef<[u8]>) -> Result<()> {
        let path = self.0.join(path);
        fs::create_dir_all(path.parent().context("no parent")?)?;
        Ok(fs::write(path, content)?)
    }

    fn files(&self) -> Result<BTreeSet<String>> {
        let found = command::run_args(
            "find",
            &format!("{} ! -type d -printf %P\\n", self.0.display()),
        )?;
        Ok(found.lines().map(str::to_owned).collect())
    }

    /// Returns `overlay uninstall`, with the agent's directories mounted below the root directory.
    fn command(&self, cluster: &Cluster, arguments: &str) -> Result<Command> {
        let (node, state) = (cluster.lab.node(1)?, cluster.agent(1)?.state_dir());
        let [agent, pins] = [&state, node.pins()].map(|it| it.parent().unwrap_or(it).display());
        let name = node.pins().file_name().context("no name")?.display();
        let script = format!(
            "mkdir -p agent bpf proc/sys; mount --bind {agent} agent; mount --bind {pins} bpf
             exec \"$0\" uninstall --root . --state-dir /agent/state --run-dir /agent/run \
             --pin-dir /bpf/{name} --cni-bin-dir /custom {arguments}"
        );
        let mut command = node.netns.command("unshare");
        command
            .current_dir(&self.0)
            .args(["--mount", "sh", "-ec", &script])
            .arg(overlay_binary()?);
        Ok(command)
    }

    fn uninstall(&self, cluster: &Cluster, arguments: &str) -> Result<Output> {
        command::run(&mut self.command(cluster, arguments)?, COMMAND_TIMEOUT)
    }
}

/// Creates other software's files, and then the overlay's. Returns the former.
fn install_files(cluster: &Cluster, root: &Root) -> Result<BTreeSet<String>> {
    root.write("opt/cni/bin/loopback", "the standard plugin")?;
    root.write(
        "etc/containers/networks/podman.json",
        r#"{"driver": "bridge"}"#,
    )?;
    root.write(&format!("{K3S_DATA}/0a1b/bin/cni"), "")?;
    symlink(
        format!("/{K3S_DATA}/0a1b"),
        root.0.join(K3S_DATA).join("current"),
    )?;
    symlink("cni", root.0.join(K3S_DATA).join("0a1b/bin/loopback"))?;
    root.write(&format!("{K3S_DATA}/cni/ovl"), "another program's plugin")?;
    root.write("usr/lib/cni/ovl", "")?;
    root.write("var/lib/dpkg/info/overlay.list", "/.\n/usr/lib/cni/ovl\n")?;
    let foreign = root.files()?;

    cluster.overlay(
        1,
        &[
            "cni",
            "install",
            "blue",
            "--root",
            &root.0.to_string_lossy(),
        ],
    )?;
    let plugin = fs::read(root.0.join("opt/cni/bin/ovl"))?;
    root.write("custom/loopback", plugin)?;
    root.write("custom/ovl", "")?;
    root.write(&format!("{K3S_DATA}/0a1b/bin/ovl"), "")?;
    let damaged_list = r#"{"plugins": [{"type": "ovl""#;
    root.write(&format!("{K3S_LISTS}/00-ovl.conflist"), damaged_list)?;
    Ok(foreign)
}

fn check_needs_root(directory: &Path) -> Result<()> {
    // Another user may not be able to reach the build directory, but can execute an open file.
    let script = "exec setpriv --reuid=65534 --regid=65534 --clear-groups /proc/self/fd/3 \
         uninstall --yes --root \"$1\" 3<\"$0\"";
    let mut command = Command::new("sh");
    command
        .args(["-c", script])
        .arg(overlay_binary()?)
        .arg(directory);
    let output = command::run(&mut command, COMMAND_TIMEOUT)?;
    ensure!(
        output.status.code() == Some(1) && output.stderr.contains("as root"),
        "{output:?}"
    );
    Ok(())
}

/// The agent must be stopped, so that only the wrong path keeps the command from running.
fn check_wrong_paths_are_rejected(cluster: &Cluster, root: &Root) -> Result<()> {
    let check = |output: Output, expected: &str| {
        let is_rejected = output.status.code() == Some(2) && output.stderr.contains(expected);
        ensure!(is_rejected, "{output:?}");
        Ok(())
    };
    let output = root.uninstall(cluster, "--yes --cni-conf-dir /mistyped")?;
    check(output, "no directory /mistyped")?;

    root.write("etc/overlay-image", "")?;
    check(root.uninstall(cluster, "--yes")?, "not the host's root")?;
    fs::remove_file(root.0.join("etc/overlay-image"))?;

    let mut command = cluster.lab.node(1)?.netns.command(overlay_binary()?);
    command
        .args(["uninstall", "--yes", "--root"])
        .arg(root.0.join("etc"));
    check(
        command::run(&mut command, COMMAND_TIMEOUT)?,
        "not the host's root",
    )
}

#[test]
fn uninstall_removes_everything_of_the_overlay_and_nothing_else() -> Result<()> {
    let node = |name| NodeSpec::new().container(name, &[]);
    let mut cluster = Cluster::new(Spec::new().node(node("a")).node(node("b")))?;
    let host = &cluster.lab.node(1)?.netns;
    let firewall =
        "table ip filter { chain FORWARD { type filter hook forward priority 0; policy drop; }; }";
    command::capture_with_input(host.command("nft").args(["-f", "-"]), firewall)?;
    let snapshot = |cluster: &Cluster| {
        let mut lines = cluster.lab.node(1)?.netns.snapshot_state()?;
        // An empty clsact qdisc has no effect, and the addresses' flags change during DAD.
        lines.retain(|line| !line.contains("clsact") && !line.contains("fe80::"));
        anyhow::Ok(lines)
    };
    let before = snapshot(&cluster)?;
    cluster.agent_mut(2)?.start()?;
    cluster.init(2, &[])?;
    let create = [
        "network",
        "create",
        "--encrypted",
        "--opt=egress",
        "--subnet=10.0.9.0/24",
        "blue",
    ];
    cluster.overlay(2, &create)?;
    cluster.attach("b", "blue", &[])?;
    cluster.agent_mut(1)?.start()?;
    cluster.join(1, 2, "worker")?;
    cluster.attach("a", "blue", &["--publish=8080:80"])?;
    cluster.wait_for_ping("a", "b", "blue")?;

    let root = Root(cluster.lab.directory().join("root"));
    let foreign = install_files(&cluster, &root)?;
    let installed = root.files()?;
    check_needs_root(&root.0)?;
    let output = root.uninstall(&cluster, "--yes")?;
    ensure!(output.stderr.contains("the agent is running"), "{output:?}");
    cluster.agent_mut(1)?.kill()?;
    check_wrong_paths_are_rejected(&cluster, &root)?;
    let output = root.uninstall(&cluster, "")?;
    ensure!(
        output.status.code() == Some(2) && output.stderr.contains("--yes"),
        "{output:?}"
    );
    ensure!(root.files()? == installed);
    cluster.wait_for_ping("a", "b", "blue")?;

    let capture = cluster.lab.capture()?;
    let marker = b"uninstal";
    let pattern: String = marker.iter().map(|it| format!("{it:02x}")).collect();
    let to = cluster
        .lab
        .netns("b")?
        .ip("-o -4 address show scope global")?;
    let to = to
        .split([' ', '/'])
        .find(|it| it.starts_with("10.0.9."))
        .context("no address")?;
    let mut ping = cluster.lab.netns("a")?.command("ping");
    let ping = BackgroundProcess::spawn(ping.args(["-q", "-i", "0.01", "-p", &pattern, to]))?;
    // Interrupt the command after its first step. It may finish before the signal arrives.
    let interrupted = BackgroundProcess::spawn(&mut root.command(&cluster, "--yes")?)?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(!root.0.join("etc/cni/net.d/99-blue.conflist").exists());
        Ok(())
    })?;
    command::send_signal(interrupted.pid(), Signal::INT)?;
    interrupted.wait(COMMAND_TIMEOUT)?;
    let output = root.uninstall(&cluster, "--yes")?;
    ensure!(output.status.success(), "{output:?}");
    ping.kill();
    let leaked = capture.stop()?.count_containing(marker);
    ensure_invariant!(leaked == 0, "{leaked} packets left the host unencrypted");

    let after = snapshot(&cluster)?;
    let changed: Vec<_> = before.symmetric_difference(&after).collect();
    ensure!(changed.is_empty(), "{changed:#?}");
    ensure!(!cluster.lab.netns("a")?.ip("address")?.contains("10.0.9."));
    ensure!(root.files()? == foreign, "{:#?}", root.files()?);
    let agent = cluster.agent(1)?;
    for directory in [
        agent.state_dir(),
        agent.run_dir(),
        cluster.lab.node(1)?.pins().into(),
    ] {
        ensure!(
            !directory.exists(),
            "{} is left: {output:?}",
            directory.display()
        );
    }
    let output = root.uninstall(&cluster, "--yes")?;
    ensure!(
        output.status.success() && output.stdout.lines().count() == 1,
        "{output:?}"
    );

    // Another pod network needs the plugin `loopback`, and a file of the administrator stays.
    root.write(
        "custom/loopback",
        fs::read(overlay_binary()?.with_file_name("ovl"))?,
    )?;
    root.write(
        "etc/cni/net.d/10-other.conflist",
        r#"{"plugins": [{"type": "bridge"}]}"#,
    )?;
    fs::create_dir(agent.state_dir())?;
    fs::write(agent.state_dir().join("notes"), "")?;
    let files = root.files()?;
    let output = root.uninstall(&cluster, "--yes")?;
    ensure!(output.stdout.matches("kept ").count() == 2, "{output:?}");
    ensure!(root.files()? == files && agent.state_dir().join("notes").exists());
    Ok(())
}
