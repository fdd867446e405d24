//! The readiness probe of the agent's pod in Kubernetes: a Unix socket, and its client.
//!
//! The kubelet records every failed probe as a Warning Event with the probe's output. The probe
//! therefore waits while the agent is starting, and otherwise prints the cause of a fault. The client
//! does not read the configuration file, because a ConfigMap changes under running pods.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    os::{
        fd::IntoRawFd as _,
        unix::{fs::PermissionsExt as _, net::UnixStream as BlockingStream},
    },
    path::Path,
    thread,
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
    sync::watch,
    task::JoinSet,
    time::timeout,
};

use crate::decisions::health::{Health, HealthState, START_TIMEOUT};

/// The socket, relative to the run directory.
const SOCKET_FILE: &str = "readiness.sock";
/// The requests, each of which is one byte. The response is one line, which is empty on success.
const PROBE: u8 = b'r';
const PRE_STOP: u8 = b's';
/// The probe's `timeoutSeconds` in the chart must be longer than this.
const PROBE_TIMEOUT: Duration = START_TIMEOUT.saturating_add(Duration::from_secs(20));
/// This timeout must be longer than the probe's `periodSeconds` in the chart.
const PRE_STOP_TIMEOUT: Duration = Duration::from_secs(12);
/// For this time after a probe, the container can stop before the next probe is due.
const SAFE_TO_STOP: Duration = Duration::from_secs(4);
const CONNECT_INTERVAL: Duration = Duration::from_millis(100);
const MAX_CLIENTS: usize = 16;
const MAX_RESPONSE_BYTES: u64 = 4096;

/// Waits until the agent has started. Returns the cause and the remedy if it is not ready.
pub fn probe(run_directory: &Path) -> Result<(), String> {
    match request(run_directory, PROBE, PROBE_TIMEOUT) {
        Ok(fault) if fault.is_empty() => Ok(()),
        Ok(fault) => Err(fault),
        Err(error) => Err(format!(
            "the agent does not respond ({error}); remedy: see `kubectl logs` for this pod"
        )),
    }
}

/// Waits for a gap between two probes. The kubelet keeps probing while it stops a container, and a
/// probe that finds the container gone causes a Warning Event.
pub fn wait_until_safe_to_stop(run_directory: &Path) {
    // The container must stop whatever the outcome is.
    let _unanswered = request(run_directory, PRE_STOP, PRE_STOP_TIMEOUT);
}

fn request(run_directory: &Path, request: u8, limit: Duration) -> io::Result<String> {
    let started = Instant::now();
    let mut stream = loop {
        match BlockingStream::connect(run_directory.join(SOCKET_FILE)) {
            Err(_) if started.elapsed() < limit => thread::sleep(CONNECT_INTERVAL),
            connected => break connected?,
        }
    };
    let remaining = limit.saturating_sub(started.elapsed());
    stream.set_read_timeout(Some(remaining.max(CONNECT_INTERVAL)))?;
    stream.write_all(&[request])?;
    let mut line = String::new();
    BufReader::new((&stream).take(MAX_RESPONSE_BYTES)).read_line(&mut line)?;
    // Keep the connection open, so that the agent learns when this process exits.
    let _closed_at_exit = stream.into_raw_fd();
    match line.strip_suffix('\n') {
        Some(line) => Ok(line.to_owned()),
        None => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Answers probes with the current value of `health`, which is `None` while the agent is starting.
/// Returns only if the socket cannot be opened.
pub async fn serve(
    run_directory: &Path,
    health: watch::Receiver<Option<Health>>,
) -> io::Result<()> {
    let path = run_directory.join(SOCKET_FILE);
    // This process holds the API socket, so no other agent uses the run directory.
    let _absent = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    let last_probe = watch::Sender::new(None);
    let mut clients = JoinSet::new();
    loop {
        while clients.try_join_next().is_some() {}
        if clients.len() == MAX_CLIENTS {
            clients.join_next().await;
        }
        match listener.accept().await {
            Ok((stream, _)) => {
                let response = respond(stream, health.clone(), last_probe.clone());
                clients.spawn(timeout(PROBE_TIMEOUT, response));
            }
            Err(_) => tokio::time::sleep(CONNECT_INTERVAL).await,
        }
    }
}

async fn respond(
    mut stream: UnixStream,
    mut health: watch::Receiver<Option<Health>>,
    last_probe: watch::Sender<Option<Instant>>,
) -> io::Result<()> {
    if stream.read_u8().await? == PRE_STOP {
        let is_recent = |at: &Option<Instant>| at.is_some_and(|at| at.elapsed() < SAFE_TO_STOP);
        let mut probes = last_probe.subscribe();
        probes.wait_for(is_recent).await.map_err(io::Error::other)?;
        return stream.write_all(b"\n").await;
    }
    let settled = health.wait_for(Option::is_some).await.map(|it| it.clone());
    let line = match settled.map_err(io::Error::other)? {
        Some(health) if health.state != HealthState::Ready => health.message,
        _ => String::new(),
    };
    stream.write_all(format!("{line}\n").as_bytes()).await?;
    let _closed = stream.read_u8().await;
    last_probe.send_replace(Some(Instant::now()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn probe_waits_for_a_starting_agent_and_prints_its_fault() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().to_owned();
        let start_probe = || {
            let path = path.clone();
            tokio::task::spawn_blocking(move || probe(&path))
        };
        // A previous agent has left its socket.
        drop(UnixListener::bind(path.join(SOCKET_FILE)).unwrap());
        let first = start_probe();
        let (health, receiver) = watch::channel(None);
        let probes = async {
            tokio::time::sleep(CONNECT_INTERVAL * 3).await;
            assert!(!first.is_finished());
            health.send_replace(Some(Health::ready()));
            assert_eq!(first.await.unwrap(), Ok(()));
            let fault = Health::faulty(HealthState::NotReady, &"wrong\nMTU".into());
            health.send_replace(Some(fault.clone()));
            assert_eq!(start_probe().await.unwrap(), Err(fault.message));
        };
        tokio::select! {
            result = serve(&path, receiver) => panic!("{result:?}"),
            () = probes => {}
        }
    }
}
