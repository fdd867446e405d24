//! Checks whether this host's Docker containers can join overlay networks, including after a
//! reboot.

use std::{
    os::unix::{fs::MetadataExt as _, net::UnixStream},
    path::Path,
};

use overlay_doctor::{
    Check, Verdict,
    check::{passed_check, problem_check},
};

use crate::protocol::DRIVER;

const CHECK: &str = "Docker";
/// The systemd socket unit that queues the Docker daemon's requests until the agent has started.
const SOCKET_UNIT: &str = "overlay-docker.socket";

/// The observed state of the Docker daemon and of the agent's network driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DockerFindings {
    /// Whether the Docker daemon's socket accepts connections.
    daemon_reachable: bool,
    /// The permission bits of the driver's socket, or `None` if the socket does not exist.
    driver_mode: Option<u32>,
    driver_reachable: bool,
    /// Whether systemd opens the driver's socket before it starts the Docker daemon. `None` on
    /// hosts without systemd.
    socket_unit_enabled: Option<bool>,
}

/// Inspects the Docker setup. Returns `None` if the Docker daemon's socket does not exist.
pub fn gather(paths: &overlay_config::Docker) -> Option<DockerFindings> {
    if !paths.engine.exists() {
        return None;
    }
    let driver = paths.plugins.join(format!("{DRIVER}.sock"));
    let enabled = ["/etc/systemd/system", "/usr/lib/systemd/system"].map(|units| {
        Path::new(units)
            .join("sockets.target.wants")
            .join(SOCKET_UNIT)
    });
    Some(DockerFindings {
        daemon_reachable: UnixStream::connect(&*paths.engine).is_ok(),
        driver_mode: driver
            .metadata()
            .ok()
            .map(|metadata| metadata.mode() & 0o777),
        driver_reachable: UnixStream::connect(&driver).is_ok(),
        socket_unit_enabled: Path::new("/run/systemd/system")
            .exists()
            .then(|| enabled.iter().any(|unit| unit.exists())),
    })
}

/// Converts the Docker findings into a check result that reports the first problem.
pub fn evaluate(findings: &DockerFindings) -> Check {
    let warn = |detail: &str, remedy: &str| problem_check(Verdict::Warn, CHECK, detail, remedy);
    match *findings {
        DockerFindings {
            daemon_reachable: false,
            ..
        } => warn(
            "cannot connect to the Docker daemon's socket",
            "check `systemctl status docker`, and run `overlay doctor` as root",
        ),
        DockerFindings {
            driver_mode: None, ..
        }
        | DockerFindings {
            driver_reachable: false,
            ..
        } => warn(
            "the agent's Docker network driver is not reachable, so containers cannot join \
             overlay networks with `docker run --network`",
            "start the agent with `docker.enabled` set in its configuration, and run `overlay \
             doctor` as root",
        ),
        DockerFindings {
            driver_mode: Some(mode),
            ..
        } if mode & 0o077 != 0 => warn(
            "users other than root can access the network driver's socket",
            "restart the agent to recreate the socket",
        ),
        DockerFindings {
            socket_unit_enabled: Some(false),
            ..
        } => warn(
            "the Docker daemon can start before the network driver, which delays the start of \
             containers on overlay networks",
            "run `systemctl enable --now overlay-docker.socket` (see docs/install.md)",
        ),
        _ => passed_check(
            CHECK,
            "containers can join overlay networks with `docker run --network`",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: DockerFindings = DockerFindings {
        daemon_reachable: true,
        driver_mode: Some(0o600),
        driver_reachable: true,
        socket_unit_enabled: Some(true),
    };

    #[test]
    fn each_docker_problem_warns_with_a_remedy() {
        assert_eq!(evaluate(&HEALTHY).verdict, Verdict::Ok);
        let not_under_systemd = DockerFindings {
            socket_unit_enabled: None,
            ..HEALTHY
        };
        assert_eq!(evaluate(&not_under_systemd).verdict, Verdict::Ok);
        for (findings, expected) in [
            (
                DockerFindings {
                    daemon_reachable: false,
                    ..HEALTHY
                },
                "systemctl status docker",
            ),
            (
                DockerFindings {
                    driver_mode: None,
                    driver_reachable: false,
                    ..HEALTHY
                },
                "start the agent",
            ),
            (
                DockerFindings {
                    driver_mode: Some(0o666),
                    ..HEALTHY
                },
                "recreate",
            ),
            (
                DockerFindings {
                    socket_unit_enabled: Some(false),
                    ..HEALTHY
                },
                SOCKET_UNIT,
            ),
        ] {
            let check = evaluate(&findings);
            assert_eq!(check.verdict, Verdict::Warn);
            assert!(check.remedy.unwrap().contains(expected), "{findings:?}");
        }
    }

    #[test]
    fn host_without_docker_has_no_findings() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("docker.sock");
        let paths: overlay_config::Docker =
            toml::from_str(&format!("engine = {:?}", path.to_str().unwrap())).unwrap();
        assert_eq!(gather(&paths), None);
    }
}
