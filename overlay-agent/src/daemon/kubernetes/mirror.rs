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

use super::unanswered;

/// Objects that are held whole at a time.
const PAGE: u32 = 50;
/// After these a watch is begun anew: only then is an API server missed whose machine has died.
const WATCH_SECONDS: u32 = 30;
/// A watch that is back says nothing. One that is not fails again within this time.
const FAILS_AGAIN: Duration = Duration::from_secs(65);

/// The watch ends when it is dropped.
pub struct Mirror<T> {
    known: watch::Receiver<Known<T>>,
    watch: JoinHandle<()>,
}

struct Known<T> {
    /// `None` until all are listed.
    all: Option<Arc<BTreeMap<NamespacedName, T>>>,
    failed: Option<(Instant, String)>,
}

impl<T: Clone + PartialEq + Send + Sync + 'static> Mirror<T> {
    /// Of the objects that have these `fields`, and of which something `matters`.
    pub fn start<K>(
        api: Api<K>,
        fields: &str,
        matters: impl Fn(K) -> Option<T> + Send + 'static,
    ) -> Self
    where
        K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
    {
        let (tell, known) = watch::channel(Known {
            all: None,
            failed: None,
        });
        let config = watcher::Config::default().fields(fields).page_size(PAGE);
        let config = config.timeout(WATCH_SECONDS);
        let watch = tokio::spawn(async move {
            let mut events = pin!(watcher::watcher(api, config).default_backoff());
            let mut listed = BTreeMap::new();
            while let Some(event) = events.next().await {
                tell.send_if_modified(|known| known.take(event, &mut listed, &matters));
            }
        });
        Self { known, watch }
    }

    /// `None` until all are listed.
    pub fn look<R>(&self, look: impl FnOnce(&BTreeMap<NamespacedName, T>) -> R) -> Option<R> {
        self.known.borrow().all.as_deref().map(look)
    }

    /// All objects as they are now, or `None` until they are listed. The map is copied only if it changes while a
    /// snapshot is held.
    pub fn snapshot(&self) -> Option<Arc<BTreeMap<NamespacedName, T>>> {
        self.known.borrow().all.clone()
    }

    /// Whether something has changed since the last call.
    pub fn take_news(&mut self) -> bool {
        self.known.borrow_and_update().has_changed()
    }

    /// Waits until there are news to take.
    pub async fn news(&self) {
        let _ended = self.known.clone().changed().await;
    }

    /// An error if it may be out of date.
    pub fn check(&self) -> anyhow::Result<()> {
        match &self.known.borrow().failed {
            Some((at, why)) if at.elapsed() < FAILS_AGAIN => Err(unanswered(why)),
            _ => Ok(()),
        }
    }
}

impl<T> Drop for Mirror<T> {
    fn drop(&mut self) {
        self.watch.abort();
    }
}

impl<T: Clone + PartialEq> Known<T> {
    /// Returns whether something has changed.
    fn take<K: Resource>(
        &mut self,
        event: watcher::Result<Event<K>>,
        listed: &mut BTreeMap<NamespacedName, T>,
        matters: &impl Fn(K) -> Option<T>,
    ) -> bool {
        let name = |object: &K| (object.namespace().unwrap_or_default(), object.name_any());
        let (name, new) = match event {
            // It was away for long, and lists all again.
            Err(watcher::Error::WatchError(status)) if status.code == 410 => return false,
            Err(error) => {
                self.failed = Some((Instant::now(), in_short(&error)));
                return false;
            }
            Ok(Event::Init) => {
                listed.clear();
                return false;
            }
            Ok(Event::InitApply(object)) => {
                listed.extend(Some(name(&object)).zip(matters(object)));
                return false;
            }
            Ok(Event::InitDone) => {
                (self.all, self.failed) = (Some(Arc::new(std::mem::take(listed))), None);
                return true;
            }
            Ok(Event::Apply(object)) => (name(&object), matters(object)),
            Ok(Event::Delete(object)) => (name(&object), None),
        };
        self.failed = None;
        let Some(all) = self.all.as_mut().filter(|it| it.get(&name) != new.as_ref()) else {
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
pub fn in_short(error: &(dyn Error + 'static)) -> String {
    let causes = iter::successors(Some(error), |error| (*error).source());
    causes.last().unwrap_or(error).to_string()
}
