//! An informer that watches one kind of Kubernetes object and caches only the fields that the agent
//! needs.

use std::{error::Error, fmt::Debug, iter};

use futures_util::FutureExt as _;
use kube::{Api, Resource, api::GetParams};
use overlay_primitives::shared_map::SharedMap;
use serde::de::DeserializeOwned;
use tokio::{sync::watch, task::JoinHandle};

use super::{
    reflector::{Reflector, Update},
    selector::Selector,
};
use crate::{api_server_error, decisions::NamespacedName, permission_error};

/// Where the API server reads an object.
#[derive(Debug, Clone, Copy)]
pub enum Consistency {
    /// From its watch cache, which can lag. Requests that every agent makes must use this.
    Cached,
    /// From etcd.
    Latest,
}

impl From<Consistency> for GetParams {
    fn from(consistency: Consistency) -> Self {
        match consistency {
            Consistency::Cached => Self::any(),
            Consistency::Latest => Self::default(),
        }
    }
}

/// A cache of Kubernetes objects that a background watch keeps up to date. Dropping the informer
/// stops the watch.
///
/// The cache can lag behind etcd. Confirm its content with a consistent read before an action that
/// cannot be undone.
pub struct Informer<T> {
    cache: watch::Receiver<InformerCache<T>>,
    watch: JoinHandle<()>,
}

struct InformerCache<T> {
    /// The cached objects. `None` until the initial list is complete.
    objects: Option<SharedMap<NamespacedName, T>>,
    last_error: Option<WatchError>,
}

struct WatchError {
    reason: String,
    /// Whether the agent's service account lacks the permission.
    is_forbidden: bool,
}

/// Notifies one of several tasks that share an informer of the changes to its cache.
pub struct Subscription<T>(watch::Receiver<InformerCache<T>>);

impl<T> Subscription<T> {
    /// Waits for a change that this subscription has not reported yet.
    pub async fn changed(&mut self) {
        let _ended = self.0.changed().await;
    }
}

impl<T: Clone + PartialEq + Send + Sync + 'static> Informer<T> {
    /// Starts watching the objects that match `selector`. The cache stores the
    /// result of `transform`, and omits objects for which it returns `None`.
    pub fn start<K>(
        api: Api<K>,
        selector: Selector<K>,
        transform: impl Fn(K) -> Option<T> + Send + Sync + 'static,
    ) -> Self
    where
        K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
    {
        let (sender, cache) = watch::channel(InformerCache {
            objects: None,
            last_error: None,
        });
        let fields = selector.to_query();
        let transform = move |it: K| selector.matches(&it).then(|| transform(it)).flatten();
        let reflector = Reflector::new(api, &fields, transform).run(move |update| {
            sender.send_if_modified(|cache| cache.apply(update));
        });
        let watch = tokio::spawn(reflector.boxed());
        Self { cache, watch }
    }

    /// Calls `read` with the cached objects. Returns `None` until the initial list is complete.
    pub fn read<R>(&self, read: impl FnOnce(&SharedMap<NamespacedName, T>) -> R) -> Option<R> {
        self.cache.borrow().objects.as_ref().map(read)
    }

    /// Returns a snapshot of the cached objects, or `None` until the initial list is complete.
    pub fn snapshot(&self) -> Option<SharedMap<NamespacedName, T>> {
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

    pub fn subscribe(&self) -> Subscription<T> {
        Subscription(self.cache.clone())
    }

    /// Returns an error if the watch has failed and not restarted, in which case the cache may be stale.
    pub fn check_health(&self) -> anyhow::Result<()> {
        match &self.cache.borrow().last_error {
            Some(error) if error.is_forbidden => Err(permission_error(&error.reason)),
            Some(error) => Err(api_server_error(&error.reason)),
            None => Ok(()),
        }
    }
}

impl<T> Drop for Informer<T> {
    fn drop(&mut self) {
        self.watch.abort();
    }
}

impl<T: Clone + PartialEq> InformerCache<T> {
    /// Applies an update and returns whether the cached objects changed.
    fn apply(&mut self, update: Update<T>) -> bool {
        let (name, new) = match update {
            Update::Failed(error) => {
                self.last_error = Some(WatchError {
                    reason: root_cause(&error),
                    is_forbidden: matches!(&error, kube::Error::Api(status) if status.is_forbidden()),
                });
                return false;
            }
            Update::Watching => {
                self.last_error = None;
                return false;
            }
            Update::Listed(objects) => {
                self.objects = Some(objects.into_iter().collect());
                return true;
            }
            Update::Changed(name, new) => (name, new),
        };
        self.objects.as_mut().is_some_and(|all| all.set(name, new))
    }
}

/// Returns the message of the innermost error. The outer errors differ between object kinds, so
/// they would turn one failure into several reported problems.
pub fn root_cause(error: &(dyn Error + 'static)) -> String {
    let causes = iter::successors(Some(error), |error| (*error).source());
    causes.last().unwrap_or(error).to_string()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use kube::core::Status;

    use super::*;
    use crate::ProblemError;

    #[tokio::test]
    async fn forbidden_watch_keeps_the_cached_objects_and_names_the_missing_permission() {
        let (sender, cache) = watch::channel(InformerCache {
            objects: None,
            last_error: None,
        });
        let watch = tokio::spawn(async {});
        let informer = Informer { cache, watch };
        let apply = |update| sender.send_if_modified(|cache| cache.apply(update));
        apply(Update::Listed(BTreeMap::from([(
            NamespacedName::default(),
            7,
        )])));
        let status = Status::failure("cannot watch networkpolicies", "Forbidden").with_code(403);
        apply(Update::Failed(kube::Error::Api(status.boxed())));

        assert_eq!(informer.read(SharedMap::len), Some(1));
        let error = informer.check_health().unwrap_err();
        let ProblemError(problem) = error.downcast::<ProblemError>().unwrap();
        assert!(problem.message.contains("cannot watch networkpolicies"));
        assert!(problem.remedy.contains("only the image"), "{problem:?}");
        apply(Update::Watching);
        assert!(informer.check_health().is_ok());
    }
}
