//! The fake API server. Agents reach it through a `kube` client without a socket.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use anyhow::{Result, bail, ensure};
use axum::{
    body::Body,
    http::{self, Response},
};
use futures_util::{future::BoxFuture, stream};
use kube::Client;
use overlay_kubernetes::PodEnvironment;
use serde_json::Value;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use super::store::{Store, failure};
use crate::request::{Request, json_response};

pub const NAMESPACE: &str = "overlay-system";
/// The time after which a connection of a partitioned host fails.
const TCP_TIMEOUT: Duration = Duration::from_secs(30);

/// The API server's message if a webhook that fails closed has no pod.
pub const REFUSAL: &str = "failed calling webhook \"policies.example\": no endpoints available";
pub const DENIAL: &str = "admission webhook \"policies.example\" denied the request";
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);

/// The behaviour of an admission webhook for Secrets.
#[derive(Debug, Clone, Copy, Default)]
pub enum Webhook {
    #[default]
    Allows,
    FailsClosed,
    /// The webhook covers all resources, and responds with 403.
    DeniesAll,
    /// Each write gets a new label and a new annotation.
    Mutates,
    /// Each write takes effect after the webhook's timeout, even if its client has given up.
    FailsOpen,
}

#[derive(Debug, Default)]
pub struct State {
    pub webhook: Webhook,
    pub store: Store,
    /// The hosts that cannot reach the API server.
    pub partitioned: BTreeSet<u8>,
    /// A restart ends all watches.
    pub restarts: u32,
    requests: u64,
}

#[derive(Debug, Clone, Default)]
pub struct ApiServer(pub watch::Sender<State>);

impl ApiServer {
    /// Handles any request except a watch, with an administrator's permissions.
    pub fn handle(&self, request: &Request) -> (u16, Value) {
        let mut response = Default::default();
        self.0.send_if_modified(|state| {
            let before = state.store.version();
            state.requests += 1;
            response = state
                .store
                .handle(request, &format!("uid-{}", state.requests));
            state.store.version() != before
        });
        response
    }

    /// Like [`Self::handle`], but fails on an error status. A `PATCH` has a strategic merge patch.
    pub fn call(&self, line: &str, body: Value) -> Result<Value> {
        let (status, response) = self.handle(&Request::new(line, "strategic-merge-patch", body)?);
        ensure!(status < 300, "{line}: {response}");
        Ok(response)
    }

    /// Returns a client on `host`. Only the managers' token may write, or read the saved state.
    pub fn client(&self, host: u8, is_manager: bool) -> Client {
        let server = self.clone();
        let respond = move |request: http::Request<kube::client::Body>| {
            let server = server.clone();
            async move {
                let request = Request::read(request).await?;
                server.check_connection(host).await?;
                if !is_manager
                    && (request.method != "GET" || request.path.contains("overlay-state"))
                {
                    return json_response(failure(403, "Forbidden"));
                }
                match request.parameter("watch") {
                    "true" => server.watch(host, request),
                    _ => json_response(server.admit(request).await?),
                }
            }
        };
        Client::new(tower::service_fn(respond), NAMESPACE)
    }

    /// Like [`Self::handle`], but a write of a Secret first passes the webhook.
    async fn admit(self, mut request: Request) -> Result<(u16, Value)> {
        let is_covered = request.method != "GET" && request.path.contains("/secrets");
        let webhook = self.0.borrow().webhook;
        Ok(match webhook {
            Webhook::FailsClosed if is_covered => failure(500, REFUSAL),
            Webhook::DeniesAll if request.method != "GET" => failure(403, DENIAL),
            Webhook::Mutates if is_covered => {
                let stamp = self.0.borrow().requests.to_string();
                for field in ["labels", "annotations"] {
                    request.body["metadata"][field]["example.com/stamp"] = stamp.as_str().into();
                }
                self.handle(&request)
            }
            Webhook::FailsOpen if is_covered => {
                let delayed = async move {
                    sleep(WEBHOOK_TIMEOUT).await;
                    self.handle(&request)
                };
                tokio::spawn(delayed).await?
            }
            _ => self.handle(&request),
        })
    }

    async fn check_connection(&self, host: u8) -> Result<()> {
        if self.0.borrow().partitioned.contains(&host) {
            sleep(TCP_TIMEOUT).await;
            bail!("the connection timed out");
        }
        Ok(())
    }

    /// Like the real server, this accepts a resource version from before a restore of etcd, and omits
    /// all changes up to it.
    fn watch(&self, host: u8, request: Request) -> Result<Response<Body>> {
        let deadline =
            Instant::now() + Duration::from_secs(request.parameter("timeoutSeconds").parse()?);
        let seen: usize = request.parameter("resourceVersion").parse()?;
        let restarts = self.0.borrow().restarts;
        let (server, request) = (self.clone(), Arc::new(request));
        let next = move |seen: usize| {
            let (server, request) = (server.clone(), request.clone());
            async move {
                let is_due = |it: &State| {
                    it.store.version() > seen
                        || it.restarts != restarts
                        || it.partitioned.contains(&host)
                };
                let mut changes = server.0.subscribe();
                let has_ended = timeout_at(deadline, changes.wait_for(is_due))
                    .await
                    .is_err();
                server.check_connection(host).await?;
                let state = server.0.borrow();
                let events = state.store.events_after(seen, &request);
                let lines = String::from_iter(events.iter().map(|it| format!("{it}\n")));
                let is_open = !has_ended && state.restarts == restarts;
                anyhow::Ok(is_open.then(|| (lines, state.store.version())))
            }
        };
        Ok(Response::new(Body::from_stream(stream::try_unfold(
            seen, next,
        ))))
    }
}

/// The agent's pod on one host.
pub struct Pod {
    pub server: ApiServer,
    pub host: u8,
    pub node: String,
}

impl PodEnvironment for Pod {
    fn node_name(&self) -> Result<String> {
        Ok(self.node.clone())
    }

    fn agent_client(&self) -> BoxFuture<'_, Result<Client>> {
        Box::pin(async { Ok(self.server.client(self.host, false)) })
    }

    fn manager_client(&self, _token_file: &Path) -> Result<Client> {
        Ok(self.server.client(self.host, true))
    }
}
