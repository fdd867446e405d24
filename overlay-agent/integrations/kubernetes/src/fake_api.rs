//! An API server for unit tests. It ignores all selectors, and records writes without applying them.

use std::{future::pending, sync::Arc};

use axum::{
    Router,
    http::{Method, StatusCode, Uri},
};
use kube::Client;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{
    API_TIMEOUT,
    kube_api::{informer::Informer, manager_client::ManagerClient},
};

#[derive(Clone)]
pub struct FakeApi {
    /// Each object with the plural name of its kind.
    objects: Arc<Vec<(&'static str, Value)>>,
    writes: Arc<Mutex<Vec<(String, Value)>>>,
}

impl FakeApi {
    pub fn new(objects: impl IntoIterator<Item = (&'static str, Value)>) -> Self {
        Self {
            objects: Arc::new(objects.into_iter().collect()),
            writes: Arc::default(),
        }
    }

    pub fn client(&self) -> Client {
        let server = self.clone();
        let respond = move |method: Method, uri: Uri, body: String| {
            let (status, response) = server.respond(&method, &uri, &body);
            async move {
                if uri.query().is_some_and(|it| it.contains("watch=true")) {
                    pending::<()>().await;
                }
                (status, response.to_string())
            }
        };
        Client::new(Router::<()>::new().fallback(respond), "default")
    }

    pub fn writer(&self) -> ManagerClient {
        ManagerClient {
            client: self.client(),
        }
    }

    /// Returns the writes so far. Each has the form `METHOD kind/name`, and a body.
    pub fn writes(&self) -> Vec<(String, Value)> {
        self.writes.lock().clone()
    }

    fn respond(&self, method: &Method, uri: &Uri, body: &str) -> (StatusCode, Value) {
        let path = uri.path().rsplit_once("/v1/").unwrap().1;
        let path = path.trim_start_matches("namespaces/default/");
        let (kind, name) = path.split_once('/').unwrap_or((path, ""));
        let of_kind = self.objects.iter().filter(|it| it.0 == kind);
        let mut objects = of_kind.map(|it| &it.1);
        let metadata = json!({"resourceVersion": "9", "uid": "new"});
        if method != Method::GET {
            let write = (format!("{method} {path}"), body.parse().unwrap());
            self.writes.lock().push(write);
            return (StatusCode::OK, json!({"metadata": metadata}));
        }
        if name.is_empty() {
            let list = json!({"metadata": metadata, "items": Vec::from_iter(objects)});
            return (StatusCode::OK, list);
        }
        match objects.find(|it| it["metadata"]["name"] == name) {
            Some(object) => (StatusCode::OK, object.clone()),
            None => {
                let status =
                    json!({"status": "Failure", "reason": "NotFound", "message": "", "code": 404});
                (StatusCode::NOT_FOUND, status)
            }
        }
    }
}

/// Waits for the informer's first list, and returns its values.
pub async fn listed<T: Clone + PartialEq + Send + Sync + 'static>(
    informer: &Informer<T>,
) -> Vec<T> {
    timeout(API_TIMEOUT, informer.changed()).await.unwrap();
    informer.snapshot().unwrap().values().cloned().collect()
}
