//! Calls the API server without kubectl, which needs 0.1 CPU-seconds only to start.

use std::{
    io::{self, Write as _},
    net::TcpStream,
    sync::Arc,
};

use anyhow::{Context as _, Result, ensure};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, ServerName, pem::PemObject as _},
};
use serde_json::Value;

use super::{KubernetesHost, SETTLE_TIMEOUT};
use crate::http::{self, RawHttpResponse};

const ADDRESS: &str = "192.0.2.1";

/// The HTTP header that authenticates the administrator.
pub const ADMIN: &str = "Authorization: Bearer admin";

/// Requests `path` as the administrator, from inside `machine`. Returns the response's body.
pub fn get(machine: &KubernetesHost, path: &str) -> Result<String> {
    call(machine, &format!("GET {path}"), "")
}

/// Like [`send`] as the administrator, but fails on an error status and returns only the body.
pub fn call(machine: &KubernetesHost, request: &str, body: &str) -> Result<String> {
    let response = send(machine, &[ADMIN], request, body)?;
    ensure!(response.status < 300, "{request}: {response:?}");
    Ok(response.body)
}

/// Sends `request`, which is a method and a path. A `PATCH` has a strategic merge patch as its body.
pub fn send(
    machine: &KubernetesHost,
    headers: &[&str],
    request: &str,
    body: &str,
) -> Result<RawHttpResponse> {
    let media_type = match request.starts_with("PATCH") {
        true => "strategic-merge-patch+json",
        false => "json",
    };
    exchange(machine, headers, request, (media_type, body))
}

/// Checks that the API server behaves like the fake one. No pod network may be installed yet, because
/// this creates a Node.
pub fn check_contract(machine: &KubernetesHost) -> Result<()> {
    crate::contracts::kubernetes::check(&|request, media_type, body| {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let response = exchange(machine, &[ADMIN], request, (media_type, &body))?;
        let parsed = match request.contains("watch=true") {
            true => response.body.lines().map(str::parse::<Value>).collect(),
            false => response.body.parse(),
        };
        Ok((response.status, parsed?))
    })
}

fn exchange(
    machine: &KubernetesHost,
    headers: &[&str],
    request: &str,
    (subtype, body): (&str, &str),
) -> Result<RawHttpResponse> {
    let socket = machine.enter(|| Ok(TcpStream::connect((ADDRESS, 6443))?))?;
    socket.set_read_timeout(Some(SETTLE_TIMEOUT))?;
    socket.set_nodelay(true)?;
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(
        machine.path("/etc/kubernetes/ca.crt"),
    )?)?;
    #[expect(deprecated, reason = "the agent uses this provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connection = ClientConnection::new(Arc::new(config), ServerName::try_from(ADDRESS)?)?;
    let mut stream = StreamOwned::new(connection, socket);
    let (headers, length) = (headers.join("\r\n"), body.len());
    let message = format!(
        "{request} HTTP/1.0\r\n{headers}\r\nContent-Type: application/{subtype}\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(message.as_bytes())?;
    http::parse(&io::read_to_string(stream)?).context("invalid HTTP response")
}
