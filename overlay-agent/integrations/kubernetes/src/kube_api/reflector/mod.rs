//! Lists and then watches one kind of Kubernetes object, using the API server's watch cache.
//!
//! The API server reads a list from etcd unless the request has a resource version and no page
//! size. `kube`'s watcher can send such a request, but that watcher holds all decoded objects in
//! memory, and its second list can be older than its first.
//!
//! A watch lasts five minutes, because each restart costs the API server a request from every Node.
//!
//! A watch cannot detect that etcd was restored from a backup: the API server accepts a resource
//! version of the discarded history, and silently omits all changes up to it. [`relist`] therefore
//! decides when an interruption requires a new list.

mod relist;

use std::{
    collections::BTreeMap,
    fmt::Debug,
    io::{self, BufReader, Cursor, Read},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures_util::{AsyncReadExt as _, StreamExt as _, stream::BoxStream};
use kube::{
    Api, Error, Resource, ResourceExt as _,
    api::{ListParams, VersionMatch, WatchEvent, WatchParams},
    core::{Request, Status},
    runtime::watcher::DefaultBackoff,
};
use serde::de::DeserializeOwned;
use tokio::{
    sync::mpsc,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

use self::relist::{Relist, WatchEnd};
use super::list_response;
use crate::decisions::NamespacedName;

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
    relist: Relist,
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
            relist: Relist::default(),
        }
    }

    /// Reports all changes to `publish`, forever. Retries have an exponential backoff with jitter.
    pub async fn run(mut self, mut publish: impl FnMut(Update<T>)) {
        let mut backoff = DefaultBackoff::default();
        loop {
            let (end, result) = match self.start_watch(&mut publish).await {
                Ok(events) => {
                    let started = Instant::now();
                    let result = self.follow(events, &mut publish).await;
                    (watch_end(&result, started.elapsed()), result)
                }
                Err(error) => (WatchEnd::Refused, Err(error)),
            };
            self.relist.on_watch_end(end, Instant::now());
            match result {
                Err(Error::Api(status)) if status.code == GONE => {}
                Err(error) => publish(Update::Failed(error)),
                Ok(()) => {}
            }
            match end {
                WatchEnd::After(duration) if duration >= MIN_WATCH_DURATION => {
                    backoff = DefaultBackoff::default();
                }
                _ => sleep(backoff.next().unwrap_or(IDLE_TIMEOUT)).await,
            }
        }
    }

    /// Lists the objects if that is due, and returns the events of a new watch.
    async fn start_watch(
        &mut self,
        publish: &mut impl FnMut(Update<T>),
    ) -> kube::Result<BoxStream<'static, kube::Result<WatchEvent<K>>>> {
        if self.relist.is_due() {
            let (version, objects) = match self.list().await {
                // The watch cache may never reach the version, for example after a restore of etcd.
                Err(Error::Api(status))
                    if is_unknown_version(&status)
                        && self.version.take_if(|it| it != ANY_VERSION).is_some() =>
                {
                    self.list().await
                }
                listed => listed,
            }?;
            self.version = Some(version);
            self.relist.on_list(Instant::now());
            publish(Update::Listed(objects));
        }
        let parameters = WatchParams::default()
            .fields(&self.fields)
            .timeout(WATCH_TIMEOUT_SECONDS);
        let version = self.version.as_deref().unwrap_or_default();
        let events = unless_idle(self.api.watch(&parameters, version)).await??;
        publish(Update::Watching);
        Ok(events.boxed())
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
            let version = list_response::read(chunks, |object: K| {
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
    async fn follow(
        &mut self,
        mut events: BoxStream<'static, kube::Result<WatchEvent<K>>>,
        publish: &mut impl FnMut(Update<T>),
    ) -> kube::Result<()> {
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
                WatchEvent::Error(status) => return Err(Error::Api(status)),
            }
        }
        Ok(())
    }
}

fn watch_end(result: &kube::Result<()>, duration: Duration) -> WatchEnd {
    match result {
        Err(Error::Api(_)) => WatchEnd::Refused,
        _ => WatchEnd::After(duration),
    }
}

fn is_unknown_version(status: &Status) -> bool {
    matches!(status.code, GONE | GATEWAY_TIMEOUT)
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
        let lists = async { vec![sizes.recv().await.unwrap(), sizes.recv().await.unwrap()] };
        let sizes = timeout(IDLE_TIMEOUT, lists).await.expect("a second list");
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

    /// The restored cluster may have fallen behind the version of the watch, or have passed it again.
    #[tokio::test]
    async fn objects_are_listed_again_after_an_outage_of_the_api_server() {
        let outage = [(200, list("5000", 3)), (503, "Service Unavailable".into())];
        let too_large = (GATEWAY_TIMEOUT, "Too large resource version".into());
        let behind = [&outage[..], &[too_large, (200, list("7", 2))]].concat();
        let ahead = [&outage[..], &[(200, list("5009", 2))]].concat();
        let (behind, ahead) = tokio::join!(exchange(behind), exchange(ahead));
        let requests = ["list 0", "watch 5000", "list 5000", "list etcd"];
        assert_eq!(behind.0, requests);
        assert_eq!(ahead.0, requests[..3]);
        assert_eq!([behind.1, ahead.1], [[3, 2]; 2]);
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
