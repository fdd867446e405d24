//! Computes the delta between two views of one node, so that the node can store a small change
//! without rewriting its whole view.

use std::collections::BTreeMap;

use super::view::{ClusterView, RowChanges, ViewDelta};
use crate::rows::{RowSubject, log::for_subject};

/// The smallest number of peers, leases and rows for which a delta is worth a second file.
const MIN_ENTRIES: usize = 512;
/// A delta may have at most this fraction of the view's entries.
const MAX_DELTA_DIVISOR: usize = 16;

impl ClusterView {
    /// Returns the delta from `base` to this view. Returns `None` if the view is small, if the delta
    /// would be large, or if the view differs in more than its peers, leases and rows.
    pub fn small_delta_from(&self, base: &Self) -> Option<ViewDelta> {
        let entries = self.peers.len() + self.leases.len() + self.rows.len();
        let with_same_tables = Self {
            version: base.version,
            time: base.time,
            peers: base.peers.clone(),
            leases: base.leases.clone(),
            rows: base.rows.clone(),
            ..self.clone()
        };
        if entries < MIN_ENTRIES || self.version < base.version || with_same_tables != *base {
            return None;
        }
        let peers = base.peers.diff(&self.peers);
        let peers: BTreeMap<_, _> = peers.map(|it| (*it.key, it.new.cloned())).collect();
        let leases = base.leases.diff(&self.leases);
        let leases = leases.map(|it| (*it.key, it.new.cloned().unwrap_or_default()));
        let rows = base.rows.diff(&self.rows);
        let mut rows: RowChanges = rows.map(|it| (it.key.clone(), it.new.cloned())).collect();
        // A delta repeats all rows of a changed node.
        for node in peers.keys() {
            let repeated = for_subject(&self.rows, RowSubject::Node(*node));
            rows.extend(repeated.map(|(key, row)| (key.clone(), Some(row.clone()))));
        }
        let delta = ViewDelta {
            from: base.version,
            to: self.version,
            time: self.time,
            trust: None,
            peers,
            networks: BTreeMap::new(),
            leases: leases.collect(),
            epochs: None,
            settings: None,
            rows,
        };
        let len = delta.peers.len() + delta.leases.len() + delta.rows.len();
        (len <= entries / MAX_DELTA_DIVISOR).then_some(delta)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        member::Availability,
        replicated::view::ViewUpdate,
        rows::{RowFields, RowKey, RowReaders, log::Row},
        testing::{self, id},
    };

    fn set_row(view: &mut ClusterView, of: RowSubject, name: usize, version: u64) {
        let key = RowKey {
            of,
            kind: "test".into(),
            name: name.to_string().into(),
        };
        let row = Row {
            version,
            readers: RowReaders::Nodes,
            fields: RowFields::default(),
        };
        view.rows.set(key, (version > 0).then_some(row));
    }

    fn large_view() -> ClusterView {
        let mut view = testing::view();
        for name in 0..MIN_ENTRIES {
            set_row(&mut view, RowSubject::Cluster, name, 1);
        }
        set_row(&mut view, RowSubject::Node(id(2)), 0, 1);
        view
    }

    #[test]
    fn delta_between_two_views_reproduces_the_later_one() {
        let mut base = large_view();
        let mut view = base.clone();
        view.version.revision += 7;
        view.peers.remove(&id(3));
        view.peers.insert(id(9), testing::peer(9));
        view.peers.get_mut(&id(2)).unwrap().availability = Availability::Drain;
        view.leases.remove(&id(3));
        view.leases.insert(id(9), testing::leases(9));
        set_row(&mut view, RowSubject::Cluster, 4, 2);
        set_row(&mut view, RowSubject::Cluster, 5, 0);
        let delta = view.small_delta_from(&base).expect("a delta");
        let sizes = (delta.peers.len(), delta.leases.len(), delta.rows.len());
        assert_eq!(sizes, (3, 2, 3));
        let stored = ViewUpdate::Delta(Box::new(delta)).encode();
        base.apply(ViewUpdate::decode(&stored).unwrap()).unwrap();
        assert_eq!(base, view);
    }

    #[test]
    fn small_view_large_change_and_other_changes_have_no_delta() {
        assert_eq!(testing::view().small_delta_from(&testing::view()), None);
        let base = large_view();
        assert!(base.small_delta_from(&base).is_some());
        let mut view = base.clone();
        view.networks.pop_first();
        assert_eq!(view.small_delta_from(&base), None);
        let mut view = base.clone();
        for name in 0..MIN_ENTRIES / 8 {
            set_row(&mut view, RowSubject::Cluster, name, 2);
        }
        assert_eq!(view.small_delta_from(&base), None);
    }
}
