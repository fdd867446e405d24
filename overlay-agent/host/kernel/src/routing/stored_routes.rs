//! Reads the file of `unreachable` routes while an administrator may be saving it.
//!
//! The file is the only record of fallback routes, and deleting a line unblocks that subnet. Many
//! editors truncate or rename a file before they write it, which briefly looks like the deletion of
//! all lines.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use ipnet::IpNet;
use overlay_storage::{StateError, unreachable};
use parking_lot::Mutex;

/// Time for an editor to finish saving before missing lines count as deleted.
const SAVE_DELAY: Duration = Duration::from_secs(2);

type Routes = BTreeMap<IpNet, Option<IpNet>>;

#[derive(Debug, Default)]
pub(crate) struct RouteFile {
    /// The routes that the file held when it was last read or written.
    known: Mutex<Routes>,
    /// The routes that were deleted from the file after the last [`Self::read_for_plan`].
    deleted: Mutex<BTreeSet<IpNet>>,
}

impl RouteFile {
    /// Returns the stored routes. If a route is missing since the last access, the file is read
    /// again after [`SAVE_DELAY`].
    pub(crate) async fn read(&self, state_dir: &Path) -> Routes {
        let mut routes = self.read_now(state_dir);
        if !self.known.lock().keys().all(|to| routes.contains_key(to)) {
            tokio::time::sleep(SAVE_DELAY).await;
            routes = self.read_now(state_dir);
        }
        let before = std::mem::replace(&mut *self.known.lock(), routes.clone());
        let deleted = before.into_keys().filter(|to| !routes.contains_key(to));
        self.deleted.lock().extend(deleted);
        routes
    }

    /// Like [`Self::read`], for deciding which routes to keep.
    pub(crate) async fn read_for_plan(&self, state_dir: &Path) -> Routes {
        let routes = self.read(state_dir).await;
        self.deleted.lock().clear();
        routes
    }

    /// An unreadable file counts as unchanged, so that it neither stops the data plane nor unblocks
    /// a subnet.
    fn read_now(&self, state_dir: &Path) -> Routes {
        unreachable::read(state_dir).map_or_else(|_| self.known.lock().clone(), |file| file.routes)
    }

    /// Omits the fallback routes that an administrator has deleted since the plan was made. The next
    /// plan adds such a route again if it is still needed.
    pub(crate) fn write(&self, state_dir: &Path, mut routes: Routes) -> Result<(), StateError> {
        routes.retain(|to, network| network.is_none() || !self.deleted.lock().contains(to));
        unreachable::write(state_dir, &routes)?;
        *self.known.lock() = routes;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use overlay_storage::atomic_file::testing::Directory;

    use super::*;

    const KEPT: &str = "fd00:20::/64 10.0.9.0/24\n";

    async fn file_with_two_routes(state: &Path) -> (RouteFile, Routes) {
        let text = format!("10.20.0.0/24 10.0.9.0/24\n{KEPT}");
        fs::write(unreachable::path(state), text).unwrap();
        let file = RouteFile::default();
        let routes = file.read(state).await;
        assert_eq!(routes.len(), 2);
        (file, routes)
    }

    #[tokio::test(start_paused = true)]
    async fn file_that_is_being_saved_loses_only_the_deleted_line() {
        let truncate = |path: &Path| fs::write(path, "").unwrap();
        let rename = |path: &Path| fs::rename(path, path.with_extension("bak")).unwrap();
        for start_saving in [truncate, rename] {
            let directory = Directory::new();
            let (state, path) = (directory.path(), unreachable::path(directory.path()));
            let (file, _) = file_with_two_routes(state).await;
            start_saving(&path);
            let finish_saving = async { fs::write(&path, KEPT).unwrap() };
            let (routes, ()) = tokio::join!(biased; file.read(state), finish_saving);
            let subnets: Vec<_> = routes.keys().map(ToString::to_string).collect();
            assert_eq!(subnets, ["fd00:20::/64"]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unreadable_file_keeps_its_routes() {
        let directory = Directory::new();
        let (state, path) = (directory.path(), unreachable::path(directory.path()));
        let (file, routes) = file_with_two_routes(state).await;
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert_eq!(file.read(state).await, routes);
    }

    #[tokio::test(start_paused = true)]
    async fn own_deletions_cause_no_delay() {
        let directory = Directory::new();
        let (file, _) = file_with_two_routes(directory.path()).await;
        file.write(directory.path(), Routes::new()).unwrap();
        let read = tokio::time::timeout(Duration::ZERO, file.read(directory.path()));
        assert_eq!(read.await, Ok(Routes::new()));
    }

    #[tokio::test(start_paused = true)]
    async fn plan_does_not_restore_a_line_that_was_deleted_after_it_was_made() {
        let (directory, file) = (tempfile::tempdir().unwrap(), RouteFile::default());
        let (state, subnet) = (directory.path(), |text: &str| text.parse().unwrap());
        let routes = Routes::from([(subnet("10.20.0.0/24"), Some(subnet("10.0.9.0/24")))]);
        file.write(state, routes.clone()).unwrap();
        let planned = file.read_for_plan(state).await;
        unreachable::write(state, &Routes::new()).unwrap();
        assert_eq!(file.read(state).await, Routes::new());
        file.write(state, planned).unwrap();
        assert_eq!(file.read_for_plan(state).await, Routes::new());
        // A later plan can add the route again.
        file.write(state, routes.clone()).unwrap();
        assert_eq!(file.read(state).await, routes);
    }
}
