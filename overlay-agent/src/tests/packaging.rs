//! Tests that the packaged systemd units, sysctls and related files match the agent's behaviour.

use std::{fs, io, path::Path, process::Command, sync::LazyLock};

use overlay_config::{Config, DEFAULT_PATH};
use overlay_dataplane::{
    compile::host::{REENTRY_IPV4_SYSCTLS, REENTRY_IPV6_SYSCTLS},
    endpoint_name::{gateway_name, host_device_name, pending_device_name, upper_device_name},
    objects::REENTRY_DEVICE,
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_kernel::devices::links;
use overlay_storage::Directories;

use crate::{command, docs};

fn read_systemd_file(name: &str) -> String {
    fs::read_to_string(super::crate_path("packaging/systemd").join(name)).unwrap()
}

static UNIT: LazyLock<String> = LazyLock::new(|| read_systemd_file("overlay-agent.service"));
static ROUTES_UNIT: LazyLock<String> =
    LazyLock::new(|| read_systemd_file("overlay-routes.service"));
static NODE_UNIT: LazyLock<String> =
    LazyLock::new(|| docs::read("examples/overlay-routes.service"));
static SYSUSERS: LazyLock<String> = LazyLock::new(|| read_systemd_file("overlay.sysusers.conf"));
static SYSCTLS: LazyLock<String> = LazyLock::new(|| read_systemd_file("overlay.sysctl.conf"));
static NETWORK: LazyLock<String> = LazyLock::new(|| read_systemd_file("overlay.network"));
static INSTALL_DOC: LazyLock<String> = LazyLock::new(|| docs::read("install.md"));
static OPERATION_DOC: LazyLock<String> = LazyLock::new(|| docs::read("operation.md"));
const PROGRAM: &str = "/usr/bin/overlay-agent";
/// The maximum exposure score, out of 100, that `systemd-analyze security` may report. With the
/// permissions that the agent needs, the unit scores 39.
const MAX_EXPOSURE_ARG: &str = "--threshold=42";

fn unit_setting(key: &str) -> &'static str {
    let mut values = UNIT
        .lines()
        .filter_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    values
        .next()
        .unwrap_or_else(|| panic!("the unit lacks {key}"))
}

#[test]
fn unit_exec_start_is_a_valid_command_line() {
    let start: Vec<_> = unit_setting("ExecStart").split(' ').collect();
    assert_eq!(start[0], PROGRAM);
    assert!(start.ends_with(&["--config", DEFAULT_PATH]));
    command::definition().try_get_matches_from(start).unwrap();
    assert_eq!(unit_setting("Type"), "notify");
    assert!(UNIT.contains("kill -HUP"));
}

#[test]
fn unit_directories_and_group_match_default_config() {
    let config = Config::default();
    let directories = Directories::from(&config);
    assert_eq!(
        directories.state,
        Path::new("/var/lib").join(unit_setting("StateDirectory"))
    );
    assert_eq!(
        directories.run,
        Path::new("/run").join(unit_setting("RuntimeDirectory"))
    );
    assert!(config.api.socket.starts_with(&directories.run));
    let configuration = Path::new("/etc").join(unit_setting("ConfigurationDirectory"));
    assert_eq!(Path::new(DEFAULT_PATH).parent().unwrap(), configuration);
    let group = format!("g {} - -", config.api.group);
    assert!(SYSUSERS.lines().any(|line| line == group), "{}", *SYSUSERS);
}

/// Returns the lines of `file` that are neither empty nor comments.
fn config_lines(file: &'static str) -> impl Iterator<Item = &'static str> {
    file.lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
}

#[test]
fn systemd_unit_loads_kernel_modules_outside_of_its_sandbox() {
    let before: Vec<_> = unit_setting("ExecStartPre").split(' ').collect();
    // The prefix `-` makes systemd ignore a failure, and `+` runs the command with full privileges.
    assert_eq!(before[0], format!("-+{PROGRAM}"));
    command::definition().try_get_matches_from(before).unwrap();
}

#[test]
fn sysctl_file_matches_reentry_device_settings() {
    let sysctl_lines = |family: &str, settings: &[(&str, &str)]| -> Vec<String> {
        let lines = settings.iter();
        lines
            .map(|(name, value)| format!("-net.{family}.conf.{REENTRY_DEVICE}.{name} = {value}"))
            .collect()
    };
    let all = [
        sysctl_lines("ipv4", &REENTRY_IPV4_SYSCTLS),
        sysctl_lines("ipv6", &REENTRY_IPV6_SYSCTLS),
    ]
    .concat();
    // The file only excludes this sysctl from wildcards.
    let ipv6_forwarding = format!("-net.ipv6.conf.{REENTRY_DEVICE}.forwarding");
    let assignment = format!("{ipv6_forwarding} = 1");
    let all = all
        .iter()
        .map(|it| it.replace(&assignment, &ipv6_forwarding));
    assert!(config_lines(&SYSCTLS).eq(all));
}

#[test]
fn networkd_ignores_all_overlay_devices_and_no_others() {
    let (matches, link) = (
        config_lines(&NETWORK).nth(1),
        config_lines(&NETWORK).skip(2),
    );
    assert!(link.eq(["[Link]", "Unmanaged=yes"]));
    let patterns = matches.and_then(|line| line.strip_prefix("Name="));
    let script = format!(
        "case $0 in {}) ;; *) false ;; esac",
        patterns.unwrap().replace(' ', "|")
    );
    let is_matched = |device: &str| {
        let status = Command::new("sh").args(["-c", &script, device]).status();
        status.unwrap().success()
    };
    let (vni, mac) = (Vni::new(Vni::MIN).unwrap(), MacAddr([2; 6]));
    let endpoint = host_device_name(vni, mac);
    let derived = [
        upper_device_name(&endpoint),
        pending_device_name(vni, mac),
        gateway_name(vni),
        endpoint,
    ];
    let derived = derived.iter().map(String::as_str);
    for device in derived.chain(links::OWN_DEVICES) {
        assert!(is_matched(device), "{device}");
    }
    for device in ["ovl-backup", "ovlearn0", "ovlgate", "ovlwan"] {
        assert!(!is_matched(device), "{device}");
    }
}

#[test]
fn routes_are_restored_before_the_network_comes_up() {
    for unit in [ROUTES_UNIT.as_str(), NODE_UNIT.as_str()] {
        for expected in [
            "DefaultDependencies=no",
            "Wants=network-pre.target",
            "Before=network-pre.target",
            "Type=oneshot",
        ] {
            assert!(
                config_lines(unit).any(|line| line.starts_with(expected)),
                "{expected}"
            );
        }
        systemd_analyze("overlay-routes.service", unit, &["verify", "--man=no"]);
    }
    assert_eq!(unit_setting("Wants"), "overlay-routes.service");
}

#[test]
fn docs_cover_installing_and_removing_every_systemd_file() {
    let files = fs::read_dir(super::crate_path("packaging/systemd")).unwrap();
    for file in files {
        let file = file.unwrap().file_name();
        let source = format!("overlay-agent/packaging/systemd/{} ", file.display());
        let line = INSTALL_DOC.lines().find(|line| line.contains(&source));
        let installed = line.and_then(|line| line.split_whitespace().next_back());
        let installed = installed.unwrap_or_else(|| panic!("install.md does not install {source}"));
        assert!(
            OPERATION_DOC.contains(installed),
            "operation.md does not remove {installed}"
        );
    }
}

#[test]
fn unit_passes_systemd_verify_and_security_checks() {
    let name = "overlay-agent.service";
    systemd_analyze(name, &UNIT, &["verify", "--man=no"]);
    systemd_analyze(
        name,
        &UNIT,
        &["security", "--no-pager", "--offline=true", MAX_EXPOSURE_ARG],
    );
}

/// Runs `systemd-analyze` on a unit, and expects no warning about it.
fn systemd_analyze(name: &str, unit: &str, arguments: &[&str]) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(name);
    // `systemd-analyze` checks that the executable exists. The agent is not installed during tests,
    // so substitute the test binary.
    let test_binary = std::env::current_exe().unwrap();
    fs::write(&path, unit.replace(PROGRAM, test_binary.to_str().unwrap())).unwrap();
    let output = Command::new("systemd-analyze")
        .args(arguments)
        .arg(&path)
        .env("SYSTEMD_PAGER", "")
        .output();
    match output {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            std::println!("SKIPPED: systemd-analyze is not installed");
        }
        output => {
            let output = output.unwrap();
            let text = [output.stdout, output.stderr].concat();
            let text = String::from_utf8_lossy(&text).into_owned();
            assert!(output.status.success(), "{arguments:?}: {text}");
            // Also check the output, because an unknown setting causes only a warning.
            let relevant = text
                .lines()
                .filter(|line| line.contains(&format!("{name}:")));
            let warnings: Vec<_> = relevant.filter(|line| !line.contains('→')).collect();
            assert!(warnings.is_empty(), "{arguments:?}: {warnings:?}");
        }
    }
}
