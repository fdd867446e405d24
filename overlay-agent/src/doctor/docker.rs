//! Whether containers of this host's Docker engine can join the networks, also after a reboot.

use std::{
    os::unix::{fs::MetadataExt as _, net::UnixStream},
    path::Path,
};

use super::{
    Check, Verdict,
    check::{bad, ok},
};
use crate::daemon::{config, docker::DRIVER};

const NAME: &str = "Docker";
/// Holds what the engine asks before the agent answers.
const UNIT: &str = "overlay-docker.socket";

/// What is there of engine and driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DockerFindings {
    /// Whether the engine takes connections.
    engine_answers: bool,
    /// The mode of the driver's socket; `None` if there is none.
    driver_mode: Option<u32>,
    driver_answers: bool,
    /// Whether systemd opens the driver's socket before it starts the engine; `None` where systemd does not run.
    socket_first: Option<bool>,
}

/// Looks for an engine; `None` if this host has none.
pub fn gather(paths: &config::Docker) -> Option<DockerFindings> {
    if !paths.engine.exists() {
        return None;
    }
    let driver = paths.plugins.join(format!("{DRIVER}.sock"));
    let enabled = ["/etc/systemd/system", "/usr/lib/systemd/system"]
        .map(|units| Path::new(units).join("sockets.target.wants").join(UNIT));
    Some(DockerFindings {
        engine_answers: UnixStream::connect(&*paths.engine).is_ok(),
        driver_mode: driver
            .metadata()
            .ok()
            .map(|metadata| metadata.mode() & 0o777),
        driver_answers: UnixStream::connect(&driver).is_ok(),
        socket_first: Path::new("/run/systemd/system")
            .exists()
            .then(|| enabled.iter().any(|unit| unit.exists())),
    })
}

/// The verdict on a host with an engine.
pub fn evaluate(found: &DockerFindings) -> Check {
    let warn = |detail: &str, remedy: &str| bad(Verdict::Warn, NAME, detail, remedy);
    match *found {
        DockerFindings {
            engine_answers: false,
            ..
        } => warn(
            "cannot connect to the Docker daemon's socket",
            "check `systemctl status docker`, and run `overlay doctor` as root",
        ),
        DockerFindings {
            driver_mode: None, ..
        }
        | DockerFindings {
            driver_answers: false,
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
            socket_first: Some(false),
            ..
        } => warn(
            "the Docker daemon can start before the network driver, which delays the start of \
             containers on overlay networks",
            "run `systemctl enable --now overlay-docker.socket` (see docs/install.md)",
        ),
        _ => ok(
            NAME,
            "containers can join overlay networks with `docker run --network`",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: DockerFindings = DockerFindings {
        engine_answers: true,
        driver_mode: Some(0o600),
        driver_answers: true,
        socket_first: Some(true),
    };

    #[test]
    fn each_lack_is_named_with_its_remedy() {
        assert_eq!(evaluate(&GOOD).verdict, Verdict::Ok);
        let not_under_systemd = DockerFindings {
            socket_first: None,
            ..GOOD
        };
        assert_eq!(evaluate(&not_under_systemd).verdict, Verdict::Ok);
        for (found, word) in [
            (
                DockerFindings {
                    engine_answers: false,
                    ..GOOD
                },
                "systemctl status docker",
            ),
            (
                DockerFindings {
                    driver_mode: None,
                    driver_answers: false,
                    ..GOOD
                },
                "start the agent",
            ),
            (
                DockerFindings {
                    driver_mode: Some(0o666),
                    ..GOOD
                },
                "recreate",
            ),
            (
                DockerFindings {
                    socket_first: Some(false),
                    ..GOOD
                },
                UNIT,
            ),
        ] {
            let check = evaluate(&found);
            assert_eq!(check.verdict, Verdict::Warn);
            assert!(check.remedy.unwrap().contains(word), "{found:?}");
        }
    }

    #[test]
    fn a_host_without_an_engine_has_nothing_to_check() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("docker.sock");
        let paths: config::Docker =
            toml::from_str(&format!("engine = {:?}", path.to_str().unwrap())).unwrap();
        assert_eq!(gather(&paths), None);
    }
}
