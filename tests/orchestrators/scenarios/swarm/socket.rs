//! Serves a fake Docker daemon on a Unix socket.

use std::{convert::Infallible, path::PathBuf};

use anyhow::Result;
use axum::{body::Body, http::Response};
use futures_util::stream;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::json;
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
            let path = request.path.as_str();
            let delay =
                (docker.borrow().daemons.get(&host)).and_then(|it| it.delays.get(path).copied());
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            match path {
                "/events" => events(&docker, host, &request),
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

/// Streams the events that `request` selects, until the daemon's event stream is down.
fn events(docker: &SharedDocker, host: u8, request: &Request) -> Result<Response<Body>> {
    if (docker.borrow().daemons.get(&host)).is_some_and(|it| it.events.is_forbidden) {
        return json_response((
            403,
            json!({"message": "authorization denied by plugin opa"}),
        ));
    }
    let mut subscription = Ok(None);
    docker.send_modify(|it| {
        subscription = it
            .daemons
            .entry(host)
            .or_default()
            .events
            .subscribe(request)
    });
    let Some(subscription) = subscription? else {
        return json_response((503, json!({"message": "the event stream is down"})));
    };
    let start = (docker.subscribe(), subscription);
    let lines = stream::unfold(start, move |(mut changes, mut subscription)| async move {
        loop {
            let next = {
                let docker = changes.borrow_and_update();
                let log = &docker.daemons[&host].events;
                (!log.is_down).then(|| subscription.next_line(log))?
            };
            match next {
                Some(line) => return Some((Ok::<_, Infallible>(line), (changes, subscription))),
                None => changes.changed().await.ok()?,
            }
        }
    });
    Ok(Response::new(Body::from_stream(lines)))
}
