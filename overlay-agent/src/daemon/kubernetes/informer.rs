//! What matters of all objects of one kind, as the API server has last told.

use std::{
    collections::BTreeMap,
    error::Error,
    fmt::Debug,
    iter,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::StreamExt as _;
use kube::{
    Api, Resource, ResourceExt as _,
    runtime::{
        WatchStreamExt as _,
        watcher::{self, Event},
    },
};
use overlay_core::kubernetes::NamespacedName;
use serde::de::DeserializeOwned;
use tokio::{sync::watch, task::JoinHandle};

use super::api_server_error;

/// Objects that are held whole at a time.
const PAGE_SIZE: u32 = 50;
/// After these a watch is begun anew: only then is an API server missed whose machine has died.
const WATCH_TIMEOUT_SECONDS: u32 = 30;
/// A watch that is back says nothing. One that is not fails again within this time.
const ERROR_TTL: Duration = Duration::from_secs(65);

/// The watch ends when it is dropped.
pub struct Informer<T> {
    cache: watch::Receiver<InformerCache<T>>,
    watch: JoinHandle<()>,
}

struct InformerCache<T> {
    /// `None` until all are listed.
    objects: Option<Arc<BTreeMap<NamespacedName, T>>>,
    last_error: Option<(Instant, String)>,
}

impl<T: Clone + PartialEq + Send + Sync + 'static> Informer<T> {
    /// Of the objects that have these `fields`, and of which something `matters`.
    pub fn start<K>(
        api: Api<K>,
        fields: &str,
        transform: impl Fn(K) -> Option<T> + Send + 'static,
    ) -> Self
    where
        K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
    {
        let (sender, cache) = watch::channel(InformerCache {
            objects: None,
            last_error: None,
        });
        let config = watcher::Config::default()
            .fields(fields)
            .page_size(PAGE_SIZE);
        let config = config.timeout(WATCH_TIMEOUT_SECONDS);
        let watch = tokio::spawn(async move {
            let mut events = pin!(watcher::watcher(api, config).default_backoff());
            let mut listed = BTreeMap::new();
            while let Some(event) = events.next().await {
                sender.send_if_modified(|cache| cache.apply_event(event, &mut listed, &transform));
            }
        });
        Self { cache, watch }
    }

    /// `None` until all are listed.
    pub fn read<R>(&self, read: impl FnOnce(&BTreeMap<NamespacedName, T>) -> R) -> Option<R> {
        self.cache.borrow().objects.as_deref().map(read)
    }

    /// All objects as they are now, or `None` until they are listed. The map is copied only if it changes while a
    /// snapshot is held.
    pub fn snapshot(&self) -> Option<Arc<BTreeMap<NamespacedName, T>>> {
        self.cache.borrow().objects.clone()
    }

    /// Whether something has changed since the last call.
    pub fn take_changed(&mut self) -> bool {
        self.cache.borrow_and_update().has_changed()
    }

    /// Waits until there are news to take.
    pub async fn changed(&self) {
        let _ended = self.cache.clone().changed().await;
    }

    /// An error if it may be out of date.
    pub fn check_health(&self) -> anyhow::Result<()> {
        match &self.cache.borrow().last_error {
            Some((at, reason)) if at.elapsed() < ERROR_TTL => Err(api_server_error(reason)),
            _ => Ok(()),
        }
    }
}

impl<T> Drop for Informer<T> {
    fn drop(&mut self) {
        self.watch.abort();
    }
}

impl<T: Clone + PartialEq> InformerCache<T> {
    /// Returns whether something has changed.
    fn apply_event<K: Resource>(
        &mut self,
        event: watcher::Result<Event<K>>,
        listed: &mut BTreeMap<NamespacedName, T>,
        transform: &impl Fn(K) -> Option<T>,
    ) -> bool {
        let name = |object: &K| (object.namespace().unwrap_or_default(), object.name_any());
        let (name, new) = match event {
            // It was away for long, and lists all again.
            Err(watcher::Error::WatchError(status)) if status.code == 410 => return false,
            Err(error) => {
                self.last_error = Some((Instant::now(), root_cause(&error)));
                return false;
            }
            Ok(Event::Init) => {
                listed.clear();
                return false;
            }
            Ok(Event::InitApply(object)) => {
                listed.extend(Some(name(&object)).zip(transform(object)));
                return false;
            }
            Ok(Event::InitDone) => {
                (self.objects, self.last_error) = (Some(Arc::new(std::mem::take(listed))), None);
                return true;
            }
            Ok(Event::Apply(object)) => (name(&object), transform(object)),
            Ok(Event::Delete(object)) => (name(&object), None),
        };
        self.last_error = None;
        let Some(all) = self
            .objects
            .as_mut()
            .filter(|it| it.get(&name) != new.as_ref())
        else {
            return false;
        };
        let all = Arc::make_mut(all);
        match new {
            Some(new) => all.insert(name, new),
            None => all.remove(&name),
        };
        true
    }
}

/// The cause of an error: what wraps it differs from kind to kind, and would make many problems of one.
pub fn root_cause(error: &(dyn Error + 'static)) -> String {
    let causes = iter::successors(Some(error), |error| (*error).source());
    causes.last().unwrap_or(error).to_string()
}
