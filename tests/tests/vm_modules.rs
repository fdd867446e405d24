//! Tests missing and unloaded kernel modules. An encrypted network must stay closed, report the
//! reason, and open once the modules are available. These tests run only in a VM, because modules
//! affect the whole machine.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    hostile::{AttackFixture, check_no_cleartext, faults},
    lab::{ApplyOutput, Family, NodeSpec, Spec, command, eventually, in_test_vm, overlay_binary},
};

use super::vm_kernel_options::check_reported_without;

const MODPROBE_CONF: &str = "/etc/modprobe.d/overlay-test-withheld.conf";
const ESP_MODULES: [&str; 4] = ["esp4_offload", "esp4", "esp6_offload", "esp6"];

/// A guard that prevents kernel modules from being loaded, by name or by alias, until it is
/// dropped.
pub(super) struct BlockedModules;

impl BlockedModules {
    pub(super) fn new(modules: &[&str]) -> Result<Self> {
        require_vm()?;
        let lines: Vec<String> = modules
            .iter()
            .map(|module| format!("install {module} /bin/false\n"))
            .collect();
        fs::create_dir_all("/etc/modprobe.d")?;
        fs::write(MODPROBE_CONF, lines.concat())
            .with_context(|| format!("write {MODPROBE_CONF}"))?;
        let blocked = Self;
        for module in modules {
            unload_when_released(module)?;
        }
        Ok(blocked)
    }
}

impl Drop for BlockedModules {
    fn drop(&mut self) {
        let _ignored = fs::remove_file(MODPROBE_CONF);
    }
}

pub(super) fn require_vm() -> Result<()> {
    ensure!(
        in_test_vm()?,
        "this test unloads kernel modules: run it by `cargo xtask test vm_modules`, in the VM"
    );
    Ok(())
}

pub(super) fn is_loaded(module: &str) -> bool {
    fs::exists(format!("/sys/module/{module}")).unwrap_or(false)
}

/// Unloads a module if it is loaded.
fn unload(module: &str) -> Result<()> {
    if is_loaded(module) {
        command::run_args("rmmod", module)?;
    }
    Ok(())
}

/// Like [`unload`], but retries until the kernel's work queues have released the module's last
/// users.
pub(super) fn unload_when_released(module: &str) -> Result<()> {
    eventually(Duration::from_secs(30), || unload(module))
}

fn assert_reports_missing_ipsec(applied: &ApplyOutput) -> Result<()> {
    ensure!(
        applied.status == 1
            && applied.stderr.contains(
                "network blue (VNI 4096): closed: the network is encrypted, but this kernel \
                 cannot do IPsec"
            )
            && applied.stderr.contains("remedy: ")
            && applied.stderr.contains(MODPROBE_CONF),
        "{applied:?}"
    );
    Ok(())
}

/// CVE-2023-28841: on kernels without the module `xt_u32`, Docker silently sent the traffic of an
/// encrypted network in cleartext.
#[test]
fn network_stays_closed_and_reports_missing_esp_module() -> Result<()> {
    require_vm()?;
    // `unloading_esp_under_traffic_closes_the_network` checks the recovery from a missing `esp4`.
    let ipv4: &[&[&str]] = &[&["esp4_offload", "esp4"], &["xfrm_interface"]];
    let ipv6: &[&[&str]] = &[&["esp6_offload", "esp6"]];
    for (family, cases) in [(Family::V4, ipv4), (Family::V6, ipv6)] {
        let mut fixture = AttackFixture::prepare(family)?;
        for missing in cases {
            let _blocked = BlockedModules::new(missing)?;
            let capture = fixture.lab.capture()?;
            for node in &fixture.lab.nodes {
                assert_reports_missing_ipsec(&node.try_apply(&fixture.lab.keyring)?)
                    .with_context(|| missing.join(", "))?;
            }
            // The containers keep sending, although the network is closed.
            fixture.traffic.wait_until_sent()?;
            let wire = fixture.stop_capture(capture)?;
            check_no_cleartext(&wire)?;
            ensure!(
                wire.esp_count() == 0 && fixture.traffic.datagrams_received() == 0,
                "the network is open"
            );
        }
        fixture.inject_fault("modules available again", |fixture| {
            fixture.mark_damaged(2);
            Ok(())
        });
        fixture.finish()?;
    }
    Ok(())
}

#[test]
fn unloading_modules_under_traffic_leaks_nothing_and_is_repaired() -> Result<()> {
    require_vm()?;
    let mut fixture = AttackFixture::start(Family::V4)?;
    for module in ["xfrm_interface", "vxlan"] {
        fixture.inject_fault(module, |fixture| {
            fixture.mark_damaged(2);
            ensure!(is_loaded(module), "{module} is not loaded");
            unload(module)
        });
    }
    fixture.inject_fault("ESP in use", |_| {
        for module in ["esp4_offload", "esp4"] {
            ensure!(is_loaded(module), "{module} is not loaded");
            ensure!(unload(module).is_err(), "the SAs do not hold {module}");
        }
        Ok(())
    });
    fixture.finish()
}

#[test]
fn unloading_esp_under_traffic_closes_the_network() -> Result<()> {
    let mut fixture = AttackFixture::start(Family::V4)?;
    let capture = fixture.lab.capture()?;
    for node in &fixture.lab.nodes {
        faults::flush_states(node)?;
        // Delete the flowtable, whose cached flows would hold references to the SAs for 30 seconds.
        faults::delete_flow_table(node)?;
    }
    let blocked = BlockedModules::new(&["esp4_offload", "esp4"])?;
    for node in &fixture.lab.nodes {
        assert_reports_missing_ipsec(&node.try_apply(&fixture.lab.keyring)?)?;
    }
    let before = fixture.traffic.datagrams_received();
    fixture.traffic.wait_until_sent()?;
    check_no_cleartext(&fixture.stop_capture(capture)?)?;
    ensure!(
        fixture.traffic.datagrams_received() == before,
        "the network is open"
    );

    drop(blocked);
    fixture.inject_fault("ESP available again", AttackFixture::rekey);
    fixture.finish()
}

/// Without flowtables, every packet takes the slow path.
#[test]
fn network_works_without_flowtables() -> Result<()> {
    const MODULE: &str = "nft_flow_offload";
    let blocked = BlockedModules::new(&[MODULE])?;
    let mut fixture = AttackFixture::start(Family::V4)?;
    ensure!(!is_loaded(MODULE), "{MODULE} is loaded");
    drop(blocked);
    fixture.inject_fault("flowtables available again", |fixture| {
        fixture.mark_damaged(2);
        Ok(())
    });
    fixture.inject_fault("flowtables unloaded", |fixture| {
        fixture.mark_damaged(2);
        ensure!(is_loaded(MODULE), "{MODULE} is not loaded");
        for node in &fixture.lab.nodes {
            faults::delete_flow_table(node)?;
        }
        unload_when_released(MODULE)
    });
    fixture.finish()
}

/// `vm_kernel_options` takes away the options that are built into user-mode Linux.
#[test]
fn missing_kernel_option_is_named_by_doctor_and_status() -> Result<()> {
    check_reported_without("vxlan", "CONFIG_VXLAN", "of type vxlan")
}

fn loaded_esp_modules() -> Vec<&'static str> {
    ESP_MODULES.into_iter().filter(|it| is_loaded(it)).collect()
}

/// Starts a process that simulates a pod: its mount namespace hides the host's `/etc/modprobe.d`.
fn start_pod() -> Result<command::BackgroundProcess> {
    fs::create_dir_all("/etc/modprobe.d")?;
    let script = "mount -t tmpfs tmpfs /etc/modprobe.d && exec sleep infinity";
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation=slave", "sh", "-c", script]);
    let pod = command::BackgroundProcess::spawn(&mut command)?;
    eventually(SETTLE_TIMEOUT, || {
        let program = fs::read_to_string(format!("/proc/{}/comm", pod.pid()))?;
        ensure!(program.trim() == "sleep", "the pod runs {program}");
        Ok(())
    })?;
    Ok(pod)
}

#[test]
fn pod_loads_esp_only_for_an_encrypted_network_and_only_if_the_host_allows_it() -> Result<()> {
    drop(BlockedModules::new(&ESP_MODULES)?);
    let node = NodeSpec::new().container("a", &[]).container("b", &[]);
    let mut cluster = Cluster::new(Spec::new().node(node))?;
    let pod = start_pod()?;
    let agent = cluster.agent_mut(1)?;
    let config = fs::read_to_string(agent.config_path())?;
    fs::write(
        agent.config_path(),
        format!("docker.enabled = false\n{config}"),
    )?;
    agent.set_host(pod.pid());
    agent.start()?;
    cluster.init(1, &[])?;
    cluster.create_network("plain", &["--subnet=10.7.0.0/24"])?;
    cluster.attach("a", "plain", &[])?;
    let doctor = cluster.overlay_allowing_problems(1, &["doctor"])?;
    // User-mode Linux has the options built in, so every probe runs and must pass.
    ensure!(doctor.contains("none is missing"), "{doctor}");
    let loaded = loaded_esp_modules();
    ensure!(loaded.is_empty(), "no network needs {loaded:?}");

    const MODPROBE: &str = "/proc/sys/kernel/modprobe";
    let program = fs::read_to_string(MODPROBE)?;
    fs::write(MODPROBE, "/bin/false\n")?;
    let doctor = cluster.overlay_allowing_problems(1, &["doctor"]);
    fs::write(MODPROBE, program)?;
    let (doctor, reason) = (doctor?, "esp4 is forbidden by `kernel.modprobe=/bin/false`");
    ensure!(doctor.contains(reason), "{doctor}");
    ensure!(!doctor.contains("already loaded"), "{doctor}");

    // A blacklist entry does not stop `modprobe` from loading `esp4` by name or as a dependency of
    // `esp4_offload`, so the agent must honour the entry itself.
    let blocked = BlockedModules;
    fs::write(MODPROBE_CONF, "blacklist esp4\n")?;
    let reason = format!("esp4 is forbidden by `blacklist esp4` in {MODPROBE_CONF}");
    let options = ["--opt=encrypted", "--subnet=10.8.0.0/24"];
    cluster.create_network("secret", &options)?;
    cluster.attach("b", "secret", &[])?;
    for command in ["status", "doctor"] {
        eventually(SETTLE_TIMEOUT, || {
            let output = cluster.overlay_allowing_problems(1, &[command])?;
            ensure!(output.contains(&reason), "{output}");
            Ok(())
        })?;
    }
    let loaded = loaded_esp_modules();
    ensure!(loaded.is_empty(), "the host forbids {loaded:?}");

    drop(blocked);
    cluster.wait_until_healthy()?;
    let loaded = loaded_esp_modules();
    ensure!(loaded == ["esp4_offload", "esp4"], "loaded: {loaded:?}");
    Ok(())
}

/// Runs `overlay-agent modules` without `CAP_SYS_MODULE`, as in the agent's systemd unit. Stubs of
/// systemd's clients pass their commands through a FIFO to a shell that has the capability.
pub fn prepare_modules_in_unit() -> Result<()> {
    let script = r#"
        cd "$(mktemp -d)" && mkfifo requests done || exit
        stub() { printf '#!/bin/sh\n%s > requests; read _ < done\n' "$2" > $1; chmod +x $1; }
        stub systemctl 'unit=${3#modprobe@}; echo modprobe -abq "${unit%.service}"'
        stub systemd-run 'shift 3; echo "$@"'
        (while read request; do $request; echo > done; done) <> requests > /dev/null 2>&1 &
        trap "kill $!" EXIT
        PATH=$PWD:$PATH INVOCATION_ID=0 setpriv --bounding-set=-sys_module "$0" modules
    "#;
    let mut unit = Command::new("sh");
    unit.args(["-c", script])
        .arg(overlay_binary()?.with_file_name("overlay-agent"));
    command::capture(&mut unit, command::DEFAULT_TIMEOUT).map(drop)
}

#[test]
fn offload_module_is_loaded_through_systemd_and_never_pulls_in_esp() -> Result<()> {
    drop(BlockedModules::new(&ESP_MODULES)?);
    command::run_args("modprobe", "esp4")?;
    prepare_modules_in_unit()?;
    let loaded = loaded_esp_modules();
    ensure!(loaded == ["esp4_offload", "esp4"], "loaded: {loaded:?}");
    Ok(())
}

#[test]
fn pod_without_modprobe_loads_the_offload_module_with_the_hosts_modprobe() -> Result<()> {
    drop(BlockedModules::new(&ESP_MODULES)?);
    command::run_args("modprobe", "esp4")?;
    // Like the container image, the mount namespace has no modprobe.
    let script = "mount -t tmpfs tmpfs /usr/sbin && exec \"$0\" modules";
    let mut load = Command::new("unshare");
    load.args(["--mount", "sh", "-c", script])
        .arg(overlay_binary()?.with_file_name("overlay-agent"));
    command::capture(&mut load, command::DEFAULT_TIMEOUT)?;
    let loaded = loaded_esp_modules();
    ensure!(loaded == ["esp4_offload", "esp4"], "loaded: {loaded:?}");
    Ok(())
}
