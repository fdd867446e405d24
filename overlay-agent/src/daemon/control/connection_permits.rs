//! Limits the number of connections, in all and for each source or node.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// The permits for connections, counted by the source or node that holds them.
#[derive(Debug)]
pub struct ConnectionPermits<K> {
    all: usize,
    each: usize,
    taken: Mutex<Taken<K>>,
}

#[derive(Debug)]
struct Taken<K> {
    all: usize,
    by: HashMap<K, usize>,
}

/// Why a connection gets no permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoConnectionPermit {
    /// All permits are taken.
    #[error("the limit of {0} connections has been reached")]
    All(usize),
    /// The source or node has as many permits as it may have.
    #[error("the limit of {0} connections per peer has been reached")]
    Each(usize),
}

/// The permit of one connection. Dropping it makes it free again.
#[derive(Debug)]
pub struct ConnectionPermit<K: Eq + Hash> {
    permits: Arc<ConnectionPermits<K>>,
    key: K,
}

impl<K: Eq + Hash + Copy> ConnectionPermits<K> {
    pub fn new(all: usize, each: usize) -> Arc<Self> {
        let taken = Taken {
            all: 0,
            by: HashMap::new(),
        };
        Arc::new(Self {
            all,
            each,
            taken: Mutex::new(taken),
        })
    }

    pub fn take(self: &Arc<Self>, key: K) -> Result<ConnectionPermit<K>, NoConnectionPermit> {
        let mut taken = self.lock();
        if taken.all >= self.all {
            return Err(NoConnectionPermit::All(self.all));
        }
        if taken.by.get(&key).copied().unwrap_or(0) >= self.each {
            return Err(NoConnectionPermit::Each(self.each));
        }
        *taken.by.entry(key).or_insert(0) += 1;
        taken.all += 1;
        Ok(ConnectionPermit {
            permits: self.clone(),
            key,
        })
    }

    /// The number of permits that are taken.
    pub fn taken(&self) -> usize {
        self.lock().all
    }
}

impl<K> ConnectionPermits<K> {
    fn lock(&self) -> MutexGuard<'_, Taken<K>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Eq + Hash> Drop for ConnectionPermit<K> {
    fn drop(&mut self) {
        let mut taken = self.permits.lock();
        taken.all -= 1;
        if let Some(count) = taken.by.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                taken.by.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_bounded_for_each_and_for_all_and_come_back() {
        let permits = ConnectionPermits::new(3, 2);
        let first = permits.take('a').expect("free");
        let _second = permits.take('a').expect("free");
        assert_eq!(permits.take('a').err(), Some(NoConnectionPermit::Each(2)));
        let _third = permits.take('b').expect("free");
        assert_eq!(permits.take('c').err(), Some(NoConnectionPermit::All(3)));
        drop(first);
        assert_eq!(permits.taken(), 2);
        let _fourth = permits.take('c').expect("free");
        assert!(permits.lock().by.len() == 3);
    }
}
