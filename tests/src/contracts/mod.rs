//! The behaviour of Kubernetes and Docker on which the fake APIs in `tests/orchestrators` rely. Each
//! contract runs against the fake and against the real server, so the fake cannot share a wrong
//! assumption with the agent unnoticed.

pub mod kubernetes;
pub mod swarm;

use anyhow::{Result, ensure};
use serde_json::Value;

/// Sends a request. The arguments are the method and target, the media subtype, and the body.
/// Returns the status code and the body. The events of a watch are an array.
pub type Send<'a> = &'a dyn Fn(&str, &str, &Value) -> Result<(u16, Value)>;

/// Returns the body of the response. Fails unless its status code is `expected`.
fn expect(
    send: Send<'_>,
    expected: u16,
    line: &str,
    media_type: &str,
    body: &Value,
) -> Result<Value> {
    let (status, response) = send(line, media_type, body)?;
    ensure!(
        status == expected,
        "{line} with {body} returned {status} instead of {expected}: {response}"
    );
    Ok(response)
}
