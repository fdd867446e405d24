//! Limits the number of connections, in all and for each source or node.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// The permits for connections, counted by the source or node that holds them.
#[derive(Debug)]
pub struct ConnectionPermits<K> {
    max_total: usize,
    max_per_key: usize,
    in_use: Mutex<PermitCounts<K>>,
}

#[derive(Debug)]
struct PermitCounts<K> {
    total: usize,
    by_key: HashMap<K, usize>,
}

/// Why a connection gets no permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionLimitError {
    /// All permits are taken.
    #[error("the limit of {0} connections has been reached")]
    Total(usize),
    /// The source or node has as many permits as it may have.
    #[error("the limit of {0} connections per peer has been reached")]
    PerPeer(usize),
}

/// The permit of one connection. Dropping it makes it free again.
#[derive(Debug)]
pub struct ConnectionPermit<K: Eq + Hash> {
    permits: Arc<ConnectionPermits<K>>,
    key: K,
}

impl<K: Eq + Hash + Copy> ConnectionPermits<K> {
    pub fn new(max_total: usize, max_per_key: usize) -> Arc<Self> {
        let in_use = PermitCounts {
            total: 0,
            by_key: HashMap::new(),
        };
        Arc::new(Self {
            max_total,
            max_per_key,
            in_use: Mutex::new(in_use),
        })
    }

    pub fn try_acquire(
        self: &Arc<Self>,
        key: K,
    ) -> Result<ConnectionPermit<K>, ConnectionLimitError> {
        let mut in_use = self.lock();
        if in_use.total >= self.max_total {
            return Err(ConnectionLimitError::Total(self.max_total));
        }
        if in_use.by_key.get(&key).copied().unwrap_or(0) >= self.max_per_key {
            return Err(ConnectionLimitError::PerPeer(self.max_per_key));
        }
        *in_use.by_key.entry(key).or_insert(0) += 1;
        in_use.total += 1;
        Ok(ConnectionPermit {
            permits: self.clone(),
            key,
        })
    }

    /// The number of permits that are taken.
    pub fn in_use(&self) -> usize {
        self.lock().total
    }
}

impl<K> ConnectionPermits<K> {
    fn lock(&self) -> MutexGuard<'_, PermitCounts<K>> {
        self.in_use.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Eq + Hash> Drop for ConnectionPermit<K> {
    fn drop(&mut self) {
        let mut in_use = self.permits.lock();
        in_use.total -= 1;
        if let Some(count) = in_use.by_key.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                in_use.by_key.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_are_limited_per_key_and_in_total_and_released_on_drop() {
        let permits = ConnectionPermits::new(3, 2);
        let first = permits.try_acquire('a').expect("free");
        let _second = permits.try_acquire('a').expect("free");
        assert_eq!(
            permits.try_acquire('a').err(),
            Some(ConnectionLimitError::PerPeer(2))
        );
        let _third = permits.try_acquire('b').expect("free");
        assert_eq!(
            permits.try_acquire('c').err(),
            Some(ConnectionLimitError::Total(3))
        );
        drop(first);
        assert_eq!(permits.in_use(), 2);
        let _fourth = permits.try_acquire('c').expect("free");
        assert!(permits.lock().by_key.len() == 3);
    }
}
