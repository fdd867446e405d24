//! A simulated Debian machine that runs systemd as its PID 1.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_testbed::cgroups::{Cgroups, Hierarchy};

use crate::{
    cluster::{COMMAND_TIMEOUT, SETTLE_TIMEOUT},
    container_hosts::host::Process,
    lab::{
        Netns,
        command::{self, Output},
        eventually,
    },
};

/// A machine with its own root directory, processes and journal. Dropping it kills its processes
/// and discards its files.
#[derive(Debug)]
pub struct Machine {
    // Declared first, so that it is dropped first and kills all processes.
    _cgroups: Cgroups,
    /// The parent of systemd. It is in all of the machine's namespaces except the PID namespace.
    parent: Process,
    pub name: String,
}

impl Machine {
    /// Boots a copy of the root directory `debian` in `netns`. `disk` is a directory to create.
    /// `containers` names the network namespaces that the machine can attach.
    /// `shared` pairs directories of the test machine with their read-only mount points.
    pub(super) fn boot(
        name: &str,
        netns: &Netns,
        containers: &[&str],
        debian: &Path,
        disk: &Path,
        shared: &[(&Path, &str)],
    ) -> Result<Self> {
        // Without a group of its own, systemd would manage the test machine's root cgroup.
        ensure!(
            Hierarchy::all()?.iter().any(|it| it.fs_type == "cgroup2"),
            "cannot boot a machine with systemd, because no cgroup2 file system is mounted; mount \
             one at /sys/fs/cgroup/unified"
        );
        fs::create_dir(disk).with_context(|| format!("create {}", disk.display()))?;
        let log = disk.with_extension("log");
        let cgroups = Cgroups::new(netns.name())?;
        let mut unshare = netns.command("unshare");
        unshare
            .args(["--mount", "--propagation=slave", "--uts", "--cgroup"])
            .args(["--pid", "--fork", "--kill-child"])
            .args(["sh", "-c", include_str!("boot.sh"), "boot.sh", name])
            .arg(containers.join(" "))
            .args([debian, disk])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?);
        for (source, target) in shared {
            unshare.arg(source).arg(target);
        }
        cgroups.join_on_exec(&mut unshare)?;
        let machine = Self {
            parent: Process(unshare.spawn().context("start a machine")?),
            _cgroups: cgroups,
            name: name.to_owned(),
        };
        eventually(SETTLE_TIMEOUT, || machine.check_booted()).with_context(|| {
            let errors = fs::read_to_string(&log).unwrap_or_default();
            format!("boot {name}: {errors}")
        })?;
        machine.write(
            "/usr/lib/python3/dist-packages/usercustomize.py",
            include_str!("usercustomize.py"),
        )?;
        Ok(machine)
    }

    fn check_booted(&self) -> Result<()> {
        // Until `boot.sh` has changed the root directory, a command would see the test machine.
        let environment = fs::read_to_string(self.path("/proc/1/environ"))?;
        ensure!(
            environment.contains("container=overlay-test"),
            "systemd has not started"
        );
        self.shell("systemctl is-active multi-user.target && systemctl is-active ssh")?;
        Ok(())
    }

    /// Returns the PID of a process in the machine's mount, UTS and network namespaces.
    pub fn pid(&self) -> u32 {
        self.parent.0.id()
    }

    /// Translates a path on the machine into a path that the test process can open.
    pub fn path(&self, path: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{path}", self.pid()))
    }

    /// Writes a file on the machine.
    pub fn write(&self, path: &str, text: &str) -> Result<()> {
        fs::write(self.path(path), text).with_context(|| format!("write {path} on {}", self.name))
    }

    /// Runs a shell script on the machine, and returns its standard output. Fails unless the script
    /// succeeds.
    pub fn shell(&self, script: &str) -> Result<String> {
        let output = self.try_shell(script, COMMAND_TIMEOUT)?;
        ensure!(
            output.status.success(),
            "`{script}` on {} exited with {}: {}{}",
            self.name,
            output.status,
            output.stderr,
            output.stdout
        );
        Ok(output.stdout)
    }

    /// Runs a shell script on the machine, and returns its output whatever its exit status.
    pub(super) fn try_shell(&self, script: &str, timeout: Duration) -> Result<Output> {
        let pid = self.pid();
        let mut nsenter = Command::new("nsenter");
        nsenter
            .arg(format!("--target={pid}"))
            .arg(format!("--pid=/proc/{pid}/ns/pid_for_children"))
            .args(["--mount", "--uts", "--net", "env", "--ignore-environment"])
            .args(["PATH=/usr/sbin:/usr/bin", "HOME=/root", "LC_ALL=C.UTF-8"])
            // `nsenter` forks, so killing it would not end the script.
            .args(["timeout", "--kill-after=5", &timeout.as_secs().to_string()])
            .args(["sh", "-c", script]);
        command::run(&mut nsenter, timeout * 2)
    }
}
