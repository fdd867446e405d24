//! Forwards a container runtime's request to the agent over the agent's Unix socket.

use std::{
    fs,
    io::{self, ErrorKind, Read as _, Write as _},
    os::unix::net::UnixStream,
    path::Path,
    process, thread,
    time::{Duration, Instant, SystemTime},
};

use serde_json::Value;

use crate::{CniErrorCode, PluginError};

/// Longer than the agent needs to handle any request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(150);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Sends `call` to the agent and returns the JSON to print for the runtime. Retries for up to
/// `retry_timeout` while the agent is unavailable, for example while it starts.
pub fn send_with_retry(
    socket: &Path,
    call: &Value,
    retry_timeout: Duration,
) -> Result<Value, PluginError> {
    let started = Instant::now();
    loop {
        match send_once(socket, call) {
            Err(PluginError(CniErrorCode::TryAgainLater, _))
                if started.elapsed() < retry_timeout =>
            {
                thread::sleep(RETRY_INTERVAL)
            }
            response => return response,
        }
    }
}

fn send_once(socket: &Path, call: &Value) -> Result<Value, PluginError> {
    let (succeeded, mut response) = post(socket, &call.to_string()).map_err(|error| {
        let socket = socket.display();
        // Omit the OS error text, because runtimes treat some of those messages as success.
        match error.kind() {
            ErrorKind::PermissionDenied => PluginError(
                CniErrorCode::Rejected,
                format!(
                    "this user is not allowed to access the overlay agent at {socket}: run the \
                     container as root"
                ),
            ),
            _ => PluginError(
                CniErrorCode::TryAgainLater,
                format!(
                    "the overlay agent is not responding at {socket}: start the agent (`systemctl \
                     start overlay-agent`), or check this Node's pod of the DaemonSet overlay"
                ),
            ),
        }
    })?;
    if succeeded {
        return Ok(response
            .get_mut("output")
            .map(Value::take)
            .unwrap_or_default());
    }
    let code = match response["code"].as_str() {
        Some("unavailable" | "busy") => CniErrorCode::TryAgainLater,
        Some("bad_request" | "not_found") => CniErrorCode::InvalidConfig,
        _ => CniErrorCode::Rejected,
    };
    let parts: Vec<_> = ["message", "remedy"]
        .iter()
        .filter_map(|field| response[field].as_str())
        .collect();
    // containerd treats a failed DEL as a success if the message contains "not found", so replace
    // that phrase. The error code chosen above does not depend on the text.
    Err(PluginError(
        code,
        parts.join(": ").replace("not found", "missing"),
    ))
}

fn post(socket: &Path, body: &str) -> io::Result<(bool, Value)> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
    // Use HTTP/1.0, so that the response ends when the agent closes the connection.
    let request = format!(
        "POST /v1/cni HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    // Ignore write errors. If the agent rejected the request early, its response still contains the
    // reason.
    let _write_result = stream.write_all(request.as_bytes());
    let mut response = Vec::new();
    let _read_result = stream.read_to_end(&mut response);
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut head = httparse::Response::new(&mut headers);
    let Ok(httparse::Status::Complete(length)) = head.parse(&response) else {
        return Err(ErrorKind::UnexpectedEof.into());
    };
    Ok((
        matches!(head.code, Some(200..300)),
        serde_json::from_slice(&response[length..])?,
    ))
}

/// Saves `call` in a spool directory next to the socket, for the agent to process when it next
/// starts.
pub fn spool(socket: &Path, call: &Value) -> io::Result<()> {
    let directory = socket.with_file_name("gone");
    // If the parent directory is missing, no agent has run since boot, so there is nothing to clean
    // up.
    let _ignored = fs::create_dir(&directory);
    let now = SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_nanos();
    let file = directory.join(format!("{now}-{}", process::id()));
    fs::write(&file, call.to_string())?;
    fs::rename(&file, file.with_extension("json"))
}
