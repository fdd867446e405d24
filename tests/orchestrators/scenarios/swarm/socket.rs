//! Serves a fake Docker daemon on a Unix socket.

use std::{convert::Infallible, path::PathBuf};

use anyhow::Result;
use axum::{body::Body, http::Response};
use futures_util::stream;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{net::UnixListener, sync::watch};

use super::docker::Docker;
use crate::request::{Request, json_response};

pub type SharedDocker = watch::Sender<Docker>;

pub fn handle(docker: &SharedDocker, host: u8, request: &Request) -> (u16, serde_json::Value) {
    let mut response = Default::default();
    docker.send_if_modified(|it| {
        response = it.handle(host, request);
        request.method != "GET"
    });
    response
}

/// Listens at `path` on the current runtime, as the daemon of `host`.
pub fn serve(docker: SharedDocker, host: u8, path: PathBuf) -> Result<()> {
    let listener = UnixListener::bind(path)?;
    let service = service_fn(move |request| {
        let docker = docker.clone();
        async move {
            let request = Request::read(request).await?;
            match request.path.as_str() {
                "/events" => Ok(events(
                    &docker,
                    host,
                    request.parameter("filters").to_owned(),
                )),
                _ => json_response(handle(&docker, host, &request)),
            }
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(
                http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()),
            );
        }
    });
    Ok(())
}

/// Streams the later events whose type occurs in `filters`.
fn events(docker: &SharedDocker, host: u8, filters: String) -> Response<Body> {
    let start = (
        docker.subscribe(),
        docker.borrow().daemons[&host].events.len(),
        filters,
    );
    let lines = stream::unfold(start, move |(mut changes, seen, filters)| async move {
        let next = |it: &Docker| {
            let mut later = it.daemons[&host]
                .events
                .iter()
                .copied()
                .enumerate()
                .skip(seen);
            later.find(|(_, kind)| filters.contains(kind))
        };
        let (position, kind) = next(&*changes.wait_for(|it| next(it).is_some()).await.ok()?)?;
        let line = format!("{{\"Type\":\"{kind}\"}}\n");
        Some((Ok::<_, Infallible>(line), (changes, position + 1, filters)))
    });
    Response::new(Body::from_stream(lines))
}
