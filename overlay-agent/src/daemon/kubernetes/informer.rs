//! An informer that watches one kind of Kubernetes object and caches only the fields that the agent
//! needs.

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

/// Number of objects per list request. This limits how many complete objects are in memory at a
/// time.
const PAGE_SIZE: u32 = 50;
/// The watch is restarted after this many seconds. A restart is the only way to detect an API
/// server whose machine has died.
const WATCH_TIMEOUT_SECONDS: u32 = 30;
/// Time for which a watch error is reported. A recovered watch may produce no event, but a watch
/// that is still broken fails again within this time.
const ERROR_TTL: Duration = Duration::from_secs(65);

/// A cache of Kubernetes objects that a background watch keeps up to date. Dropping the informer
/// stops the watch.
pub struct Informer<T> {
    cache: watch::Receiver<InformerCache<T>>,
    watch: JoinHandle<()>,
}

struct InformerCache<T> {
    /// The cached objects. `None` until the initial list is complete.
    objects: Option<Arc<BTreeMap<NamespacedName, T>>>,
    last_error: Option<(Instant, String)>,
}

impl<T: Clone + PartialEq + Send + Sync + 'static> Informer<T> {
    /// Starts watching the objects that match the field selector `fields`. The cache stores the
    /// result of `transform`, and omits objects for which it returns `None`.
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

    /// Calls `read` with the cached objects. Returns `None` until the initial list is complete.
    pub fn read<R>(&self, read: impl FnOnce(&BTreeMap<NamespacedName, T>) -> R) -> Option<R> {
        self.cache.borrow().objects.as_deref().map(read)
    }

    /// Returns a snapshot of the cached objects, or `None` until the initial list is complete. The
    /// map is copied only if it changes while a snapshot is held.
    pub fn snapshot(&self) -> Option<Arc<BTreeMap<NamespacedName, T>>> {
        self.cache.borrow().objects.clone()
    }

    /// Returns whether the cache has changed since the last call.
    pub fn take_changed(&mut self) -> bool {
        self.cache.borrow_and_update().has_changed()
    }

    /// Waits until the cache has a change that [`Self::take_changed`] has not consumed.
    pub async fn changed(&self) {
        let _ended = self.cache.clone().changed().await;
    }

    /// Returns an error if the watch failed recently, in which case the cache may be stale.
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
    /// Applies a watch event and returns whether the cached objects changed.
    fn apply_event<K: Resource>(
        &mut self,
        event: watcher::Result<Event<K>>,
        listed: &mut BTreeMap<NamespacedName, T>,
        transform: &impl Fn(K) -> Option<T>,
    ) -> bool {
        let name = |object: &K| (object.namespace().unwrap_or_default(), object.name_any());
        let (name, new) = match event {
            // 410 Gone means that the watch's resource version has expired. The watcher lists all
            // objects again.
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

/// Returns the message of the innermost error. The outer errors differ between object kinds, so
/// they would turn one failure into several reported problems.
pub fn root_cause(error: &(dyn Error + 'static)) -> String {
    let causes = iter::successors(Some(error), |error| (*error).source());
    causes.last().unwrap_or(error).to_string()
}
