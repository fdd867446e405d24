//! Reads from the API server without kubectl, which is too expensive for polling.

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

use super::{KubernetesHost, SETTLE_TIMEOUT};
use crate::http;

const ADDRESS: &str = "192.0.2.1";

/// Requests `path` as the administrator, from inside `machine`. Returns the response's body.
pub fn get(machine: &KubernetesHost, path: &str) -> Result<String> {
    let socket = machine.enter(|| Ok(TcpStream::connect((ADDRESS, 6443))?))?;
    socket.set_read_timeout(Some(SETTLE_TIMEOUT))?;
    socket.set_nodelay(true)?;
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(
        machine.path("/etc/kubernetes/ca.crt"),
    )?)?;
    let config = ClientConfig::builder()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connection = ClientConnection::new(Arc::new(config), ServerName::try_from(ADDRESS)?)?;
    let mut stream = StreamOwned::new(connection, socket);
    let request = format!("GET {path} HTTP/1.0\r\nAuthorization: Bearer admin\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let response = http::parse(&io::read_to_string(stream)?).context("invalid HTTP response")?;
    ensure!(response.status == 200, "GET {path}: {response:?}");
    Ok(response.body)
}
