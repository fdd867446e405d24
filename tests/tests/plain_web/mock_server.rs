//! Serves fixed responses in place of the agent's API.

use std::{
    collections::BTreeMap,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::IpAddr,
    os::unix::net::{UnixListener, UnixStream},
    thread,
};

use anyhow::{Context as _, Result};
use overlay_api::policy::{AddressIdentity, IdentityQuery};
use overlay_tests::lab::{Lab, overlay_binary};
use serde::{Deserialize, Serialize};

use super::WebProcess;

#[derive(Default, Serialize, Deserialize)]
pub struct Responses {
    /// The response body for each path. The query string is ignored.
    pub bodies: BTreeMap<String, String>,
    pub identities: BTreeMap<IpAddr, AddressIdentity>,
}

impl Responses {
    /// Serves the responses on the socket `NAME.sock` until the test process exits, and starts
    /// `overlay web` for that socket on the lab's first node.
    pub(super) fn serve_web_ui(self, lab: &Lab, name: &str) -> Result<WebProcess> {
        let socket = lab.directory().join(format!("{name}.sock"));
        let listener = UnixListener::bind(&socket)?;
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A failed request appears as an error in the web UI, which the tests check.
                let _ignored = self.respond(&stream);
            }
        });
        let mut command = lab.node(1)?.netns.command(overlay_binary()?);
        command.arg("--socket").arg(socket).arg("web");
        WebProcess::start(command, lab.directory())
    }

    fn respond(&self, mut stream: &UnixStream) -> Result<()> {
        let mut reader = BufReader::new(stream);
        let lines = reader.by_ref().lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let mut request = Vec::new();
        for line in &head {
            if let Some(length) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                request.resize(length.trim().parse()?, 0);
            }
        }
        reader.read_exact(&mut request)?;
        let path = head.first().and_then(|line| line.split([' ', '?']).nth(1));
        let body = match path.context("the request has no path")? {
            "/v1/policies/identities" => {
                let query: IdentityQuery = serde_json::from_slice(&request)?;
                let addresses = query.addresses.iter();
                let found =
                    addresses.map(|it| self.identities.get(it).cloned().unwrap_or_default());
                serde_json::to_string(&Vec::from_iter(found))?
            }
            path => self.bodies.get(path).context("unknown path")?.clone(),
        };
        let length = body.len();
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");
        Ok(stream.write_all(response.as_bytes())?)
    }
}
