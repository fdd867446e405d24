//! Tests a kernel that is built without BTF, as that of Raspberry Pi OS is.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{Cluster, spec_with_containers},
    lab::overlay_binary,
};

use crate::encrypted_nat::fixture::{check_capture, rotate};

#[test]
#[ignore = "builds another kernel: run with --long"]
fn encrypted_network_works_without_btf() -> Result<()> {
    ensure!(!Path::new("/sys/kernel/btf/vmlinux").exists());
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    cluster.form(1, &[])?;
    let options = ["--opt=encrypted", "--opt=egress", "--subnet=10.9.0.0/24"];
    cluster.create_network("blue", &options)?;
    let capture = cluster.lab.capture()?;
    for container in ["a", "b"] {
        cluster.attach(container, "blue", &[])?;
    }
    cluster.wait_for_ping("a", "b", "blue")?;
    rotate(&cluster)?;
    // The check of the capture needs more than 50 packets.
    (0..30).try_for_each(|_| cluster.wait_for_ping("b", "a", "blue"))?;
    check_capture(&cluster, &capture.stop()?)?;
    cluster.overlay(1, &["dataplane", "verify"])?;
    let doctor = cluster.overlay_allowing_problems(1, &["doctor"])?;
    ensure!(!doctor.contains("BTF"), "{doctor}");
    cluster.wait_until_healthy()
}

/// The agent of node 2 sees an old release number, so it loads the programs as it does before 6.8.
#[test]
#[ignore = "builds another kernel: run with --long"]
fn init_and_join_refuse_an_old_kernel_without_btf() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    let directory = cluster.lab.directory().join("old-kernel");
    fs::create_dir(&directory)?;
    for name in ["overlay", "overlay-agent"] {
        let (real, wrapper) = (overlay_binary()?.with_file_name(name), directory.join(name));
        let script = format!("#!/bin/sh\nexec setarch --uname-2.6 {real:?} \"$@\"\n");
        fs::write(&wrapper, script)?;
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
    }
    cluster.agent_mut(2)?.set_release(directory.join("overlay"));
    for node in [1, 2] {
        cluster.agent_mut(node)?.start()?;
    }
    cluster.init(1, &[])?;
    for error in [
        cluster.init(2, &[]).err(),
        cluster.join(2, 1, "worker").err(),
    ] {
        let error = error.map(|it| format!("{it:#}")).unwrap_or_default();
        ensure!(error.contains("CONFIG_DEBUG_INFO_BTF"), "{error}");
    }
    let nodes = cluster.overlay(1, &["node", "ls"])?;
    ensure!(!nodes.contains("node-2"), "{nodes}");
    Ok(())
}
