//! Lists and then watches one kind of Kubernetes object, using the API server's watch cache.
//!
//! The API server reads a list from etcd unless the request has a resource version and no page
//! size. `kube`'s watcher can send such a request, but that watcher holds all decoded objects in
//! memory, and its second list can be older than its first.
//!
//! A watch lasts five minutes, because each restart costs the API server a request from every Node.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    io::{self, BufReader, Cursor, Read},
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{AsyncReadExt as _, StreamExt as _};
use kube::{
    Api, Error, Resource, ResourceExt as _,
    api::{ListParams, VersionMatch, WatchEvent, WatchParams},
    core::Request,
    runtime::watcher::DefaultBackoff,
};
use overlay_node::kubernetes::NamespacedName;
use overlay_protocols::kubernetes_list;
use serde::de::DeserializeOwned;
use tokio::{
    sync::mpsc,
    task::spawn_blocking,
    time::{sleep, timeout},
};

/// The API server ends a watch after this many seconds.
const WATCH_TIMEOUT_SECONDS: u32 = 300;
/// Maximum time without data while the API server owes a response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(35);
/// Maximum time without events in a watch that has received a bookmark. The watch cache sends a
/// bookmark every minute. TCP keepalive detects a dead host sooner, but not a frozen process.
const BOOKMARK_TIMEOUT: Duration = Duration::from_secs(75);
/// Maximum time without events in any other watch. An API server need not send bookmarks.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(WATCH_TIMEOUT_SECONDS as u64 + 5);
/// A watch that ends sooner than this is restarted with a delay, as if it had failed.
const MIN_WATCH_DURATION: Duration = Duration::from_secs(1);
const CHUNK_LEN: usize = 16 * 1024;
/// The resource version that accepts any content of the watch cache.
const ANY_VERSION: &str = "0";
/// The status for a resource version that is older than the API server's history.
const GONE: u16 = 410;
/// The status for a resource version that the API server has not reached.
const GATEWAY_TIMEOUT: u16 = 504;

pub enum Update<T> {
    /// A complete list, which replaces all earlier objects.
    Listed(BTreeMap<NamespacedName, T>),
    /// The new value of one object, or `None` if the object was deleted or is omitted.
    Changed(NamespacedName, Option<T>),
    /// A watch has started, so earlier errors no longer apply.
    Watching,
    Failed(Error),
}

pub struct Reflector<K, T> {
    api: Api<K>,
    fields: String,
    transform: Arc<dyn Fn(K) -> Option<T> + Send + Sync>,
    /// The newest resource version that was received. `None` makes the next list a consistent read.
    version: Option<String>,
    needs_list: bool,
}

impl<K, T> Reflector<K, T>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
    T: Send + 'static,
{
    /// `fields` is a field selector. Objects for which `transform` returns `None` are omitted.
    pub fn new(
        api: Api<K>,
        fields: &str,
        transform: impl Fn(K) -> Option<T> + Send + Sync + 'static,
    ) -> Self {
        Self {
            api,
            fields: fields.to_owned(),
            transform: Arc::new(transform),
            version: Some(ANY_VERSION.to_owned()),
            needs_list: true,
        }
    }

    /// Reports all changes to `publish`, forever. Retries have an exponential backoff with jitter.
    pub async fn run(mut self, mut publish: impl FnMut(Update<T>)) {
        let mut backoff = DefaultBackoff::default();
        loop {
            let started = Instant::now();
            match self.list_and_watch(&mut publish).await {
                Ok(()) if started.elapsed() >= MIN_WATCH_DURATION => {
                    backoff = DefaultBackoff::default();
                    continue;
                }
                Ok(()) => {}
                Err(Error::Api(status)) if status.code == GONE => self.needs_list = true,
                Err(error) => publish(Update::Failed(error)),
            }
            sleep(backoff.next().unwrap_or(IDLE_TIMEOUT)).await;
        }
    }

    async fn list_and_watch(&mut self, publish: &mut impl FnMut(Update<T>)) -> kube::Result<()> {
        if self.needs_list {
            let listed = self.list().await;
            // The version may never be reached, for example after etcd was restored from a backup.
            if let Err(Error::Api(status)) = &listed
                && matches!(status.code, GONE | GATEWAY_TIMEOUT)
            {
                self.version.take_if(|it| it.as_str() != ANY_VERSION);
            }
            let (version, objects) = listed?;
            (self.version, self.needs_list) = (Some(version), false);
            publish(Update::Listed(objects));
        }
        self.watch(publish).await
    }

    /// Returns a list that is at least as new as all earlier updates, and its resource version.
    async fn list(&mut self) -> kube::Result<(String, BTreeMap<NamespacedName, T>)> {
        let mut parameters = ListParams::default().fields(&self.fields);
        if let Some(version) = &self.version {
            parameters = parameters.at(version).matching(VersionMatch::NotOlderThan);
        }
        let request = Request::new(self.api.resource_url());
        let request = match K::metadata_api() {
            true => request.list_metadata(&parameters),
            false => request.list(&parameters),
        };
        let request = request.map_err(Error::BuildRequest)?;
        let client = self.api.clone().into_client();
        let mut body = pin!(unless_idle(client.request_stream(request)).await??);

        let (sender, receiver) = mpsc::channel(1);
        let transform = self.transform.clone();
        let parsed = spawn_blocking(move || {
            let mut objects = BTreeMap::new();
            let chunks = BufReader::new(Chunks(receiver, Cursor::default()));
            let version = kubernetes_list::read(chunks, |object: K| {
                objects.extend(Some(name_of(&object)).zip(transform(object)));
            });
            version.map(|version| (version, objects))
        });
        loop {
            let mut chunk = vec![0; CHUNK_LEN];
            let len = unless_idle(body.read(&mut chunk)).await?;
            chunk.truncate(len.map_err(Error::ReadEvents)?);
            if chunk.is_empty() || sender.send(chunk).await.is_err() {
                break;
            }
        }
        drop(sender);
        let parsed = parsed.await.map_err(|error| Error::Service(error.into()))?;
        parsed.map_err(Error::SerdeError)
    }

    /// Reports changes until the API server ends the watch.
    async fn watch(&mut self, publish: &mut impl FnMut(Update<T>)) -> kube::Result<()> {
        let parameters = WatchParams::default()
            .fields(&self.fields)
            .timeout(WATCH_TIMEOUT_SECONDS);
        let (api, from) = (self.api.clone(), self.version.clone().unwrap_or_default());
        let mut events = pin!(unless_idle(api.watch(&parameters, &from)).await??);
        publish(Update::Watching);
        // A silent connection is not reported. If the API server is down, the next request fails.
        let mut limit = SILENCE_TIMEOUT;
        while let Ok(Some(event)) = timeout(limit, events.next()).await {
            match event? {
                WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                    self.version = object.resource_version();
                    publish(Update::Changed(name_of(&object), (self.transform)(object)));
                }
                WatchEvent::Deleted(object) => {
                    self.version = object.resource_version();
                    publish(Update::Changed(name_of(&object), None));
                }
                WatchEvent::Bookmark(it) => {
                    self.version = Some(it.metadata.resource_version);
                    limit = BOOKMARK_TIMEOUT;
                }
                WatchEvent::Error(status) => {
                    self.needs_list = status.code == GATEWAY_TIMEOUT;
                    return Err(Error::Api(status));
                }
            }
        }
        Ok(())
    }
}

fn name_of(object: &impl Resource) -> NamespacedName {
    (object.namespace().unwrap_or_default(), object.name_any())
}

async fn unless_idle<R>(response: impl Future<Output = R>) -> kube::Result<R> {
    let response = timeout(IDLE_TIMEOUT, response).await;
    response.map_err(|elapsed| Error::Service(elapsed.into()))
}

/// A blocking reader of the chunks that a task sends. The second field is the current chunk.
struct Chunks(mpsc::Receiver<Vec<u8>>, Cursor<Vec<u8>>);

impl Read for Chunks {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.1.read(buffer)? {
            0 if !buffer.is_empty() => {
                self.1 = Cursor::new(self.0.blocking_recv().unwrap_or_default());
                self.1.read(buffer)
            }
            len => Ok(len),
        }
    }
}

#[cfg(test)]
mod tests {

    use axum::{
        Router,
        http::{StatusCode, Uri},
    };
    use k8s_openapi::api::core::v1::Pod;
    use kube::Client;
    use parking_lot::Mutex;
    use serde_json::{Value, json};

    use super::*;

    fn pod(name: &str, version: &str) -> Value {
        json!({"metadata": {"name": name, "resourceVersion": version}})
    }

    fn list(version: &str, pods: usize) -> String {
        let pods = Vec::from_iter((0..pods).map(|n| pod(&n.to_string(), "1")));
        json!({"metadata": {"resourceVersion": version}, "items": pods}).to_string()
    }

    /// Answers the reflector's requests with `responses`. Returns the requests, and the sizes of the
    /// published lists up to the second one.
    async fn exchange(responses: Vec<(u16, String)>) -> (Vec<String>, Vec<usize>) {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = requests.clone();
        let server = Router::<()>::new().fallback(move |uri: Uri| {
            let query = uri.query().unwrap_or_default();
            assert!(!query.contains("limit"), "{query}");
            let verb = if query.contains("watch") {
                assert!(query.contains("timeoutSeconds=300"), "{query}");
                assert!(query.contains("allowWatchBookmarks=true"), "{query}");
                "watch"
            } else {
                "list"
            };
            let mut pairs = query.split('&');
            let version = pairs.find_map(|it| it.strip_prefix("resourceVersion="));
            let mut recorded = recorded.lock();
            let response = responses.get(recorded.len()).cloned();
            if response.is_some() {
                recorded.push(format!("{verb} {}", version.unwrap_or("etcd")));
            }
            let (code, body) = response.unwrap_or((200, String::new()));
            std::future::ready((StatusCode::from_u16(code).unwrap(), body))
        });
        let api = Api::<Pod>::all(Client::new(server, "default"));
        let (sender, mut sizes) = mpsc::unbounded_channel();
        let task = tokio::spawn(Reflector::new(api, "", |_| Some(())).run(move |update| {
            if let Update::Listed(objects) = update {
                sender.send(objects.len()).unwrap();
            }
        }));
        let sizes = vec![sizes.recv().await.unwrap(), sizes.recv().await.unwrap()];
        task.abort();
        (requests.lock().clone(), sizes)
    }

    fn expired_watch() -> (u16, String) {
        let added = json!({"type": "ADDED", "object": pod("new", "8")});
        let status = json!({"status": "Failure", "reason": "Expired", "message": "", "code": GONE});
        let gone = json!({"type": "ERROR", "object": status});
        (200, format!("{added}\n{gone}\n"))
    }

    #[tokio::test]
    async fn second_list_is_not_older_than_the_last_event_and_is_never_partial() {
        let truncated = list("9", 9)[..100].to_owned();
        let (requests, sizes) = exchange(vec![
            (200, list("5", 2000)),
            expired_watch(),
            (200, truncated),
            (200, list("9", 3)),
        ])
        .await;
        assert_eq!(requests, ["list 0", "watch 5", "list 8", "list 8"]);
        assert_eq!(sizes, [2000, 3]);
    }

    #[tokio::test]
    async fn list_falls_back_to_etcd_if_the_cache_does_not_reach_the_version() {
        let (requests, sizes) = exchange(vec![
            (200, list("5", 1)),
            expired_watch(),
            (GATEWAY_TIMEOUT, "Too large resource version".into()),
            (200, list("2", 0)),
        ])
        .await;
        assert_eq!(requests, ["list 0", "watch 5", "list 8", "list etcd"]);
        assert_eq!(sizes, [1, 0]);
    }
}
