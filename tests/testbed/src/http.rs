//! A minimal blocking HTTP client, mostly used for servers on Unix sockets.

use std::{
    io::{Read, Write},
    os::unix::net::UnixStream,
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, Result};

/// The status code and body of an HTTP response.
#[derive(Debug, Clone)]
pub struct RawHttpResponse {
    pub status: u16,
    pub body: String,
}

/// Sends a request with an optional JSON body to a Unix socket. `timeout` applies to each read of
/// the response.
pub fn request(
    socket: &Path,
    method: &str,
    path: &str,
    body: Option<&str>,
    timeout: Duration,
) -> Result<RawHttpResponse> {
    let stream =
        UnixStream::connect(socket).with_context(|| format!("connect to {}", socket.display()))?;
    stream.set_read_timeout(Some(timeout))?;
    request_over(stream, method, path, body)
}

/// Like [`request`], but uses an existing connection.
pub fn request_over(
    mut stream: impl Read + Write,
    method: &str,
    path: &str,
    body: Option<&str>,
) -> Result<RawHttpResponse> {
    // With HTTP/1.0, the server closes the connection after the body and does not use chunked
    // encoding.
    let mut request = format!("{method} {path} HTTP/1.0\r\n");
    if let Some(body) = body {
        let length = body.len();
        request += &format!("Content-Type: application/json\r\nContent-Length: {length}\r\n");
    }
    request += "\r\n";
    request += body.unwrap_or_default();
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream
        .read_to_string(&mut response)
        .with_context(|| format!("read the response to {method} {path}"))?;
    parse(&response)
        .with_context(|| format!("invalid HTTP response to {method} {path}: {response}"))
}

pub fn parse(response: &str) -> Option<RawHttpResponse> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some(RawHttpResponse {
        status: head.split(' ').nth(1)?.parse().ok()?,
        body: body.to_owned(),
    })
}
