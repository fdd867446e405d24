//! Passes a call on to the agent.

use std::{
    fs,
    io::{self, ErrorKind, Read as _, Write as _},
    os::unix::net::UnixStream,
    path::Path,
    process, thread,
    time::{Duration, Instant, SystemTime},
};

use serde_json::Value;

use crate::{Code, Failure};

/// Longer than the agent takes for anything.
const ANSWER: Duration = Duration::from_secs(150);
const AGAIN: Duration = Duration::from_millis(100);

/// What to print. An agent that is starting gets so much `patience`.
pub fn ask(socket: &Path, call: &Value, patience: Duration) -> Result<Value, Failure> {
    let begun = Instant::now();
    loop {
        match ask_once(socket, call) {
            Err(Failure(Code::TryAgainLater, _)) if begun.elapsed() < patience => {
                thread::sleep(AGAIN)
            }
            answer => return answer,
        }
    }
}

fn ask_once(socket: &Path, call: &Value) -> Result<Value, Failure> {
    let (succeeded, mut answer) = post(socket, &call.to_string()).map_err(|error| {
        let socket = socket.display();
        // Without the system's words: runtimes take some of them for success.
        match error.kind() {
            ErrorKind::PermissionDenied => Failure(
                Code::Refused,
                format!(
                    "this user is not allowed to access the overlay agent at {socket}: run the \
                     container as root"
                ),
            ),
            _ => Failure(
                Code::TryAgainLater,
                format!(
                    "the overlay agent is not responding at {socket}: start the agent (`systemctl \
                     start overlay-agent`), or check its pod in the overlay-system namespace"
                ),
            ),
        }
    })?;
    if succeeded {
        return Ok(answer
            .get_mut("output")
            .map(Value::take)
            .unwrap_or_default());
    }
    let code = match answer["code"].as_str() {
        Some("unavailable" | "busy") => Code::TryAgainLater,
        Some("bad_request" | "not_found") => Code::Configuration,
        _ => Code::Refused,
    };
    let words: Vec<_> = ["message", "remedy"]
        .iter()
        .filter_map(|field| answer[field].as_str())
        .collect();
    // containerd treats a failed DEL as a success if the message contains "not found", so escape that phrase. The code above
    // does not depend on the text.
    Err(Failure(
        code,
        words.join(": ").replace("not found", "missing"),
    ))
}

fn post(socket: &Path, body: &str) -> io::Result<(bool, Value)> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(ANSWER))?;
    stream.set_write_timeout(Some(ANSWER))?;
    // In HTTP/1.0 an answer ends with its connection.
    let request = format!(
        "POST /v1/cni HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    // An agent that refuses early has said why.
    let _refused = stream.write_all(request.as_bytes());
    let mut answer = Vec::new();
    let _reset = stream.read_to_end(&mut answer);
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut head = httparse::Response::new(&mut headers);
    let Ok(httparse::Status::Complete(length)) = head.parse(&answer) else {
        return Err(ErrorKind::UnexpectedEof.into());
    };
    Ok((
        matches!(head.code, Some(200..300)),
        serde_json::from_slice(&answer[length..])?,
    ))
}

/// Leaves a call beside the socket, for the next agent.
pub fn leave(socket: &Path, call: &Value) -> io::Result<()> {
    let directory = socket.with_file_name("gone");
    // Without the directory above it, no agent has run since the boot.
    let _there = fs::create_dir(&directory);
    let now = SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_nanos();
    let file = directory.join(format!("{now}-{}", process::id()));
    fs::write(&file, call.to_string())?;
    fs::rename(&file, file.with_extension("json"))
}
