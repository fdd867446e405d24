//! Limits the number of concurrent connections, both in total and per source address or node.

use std::{collections::HashMap, hash::Hash, sync::Arc};

use parking_lot::Mutex;

/// A pool of connection permits with a total limit and a limit per key. The key `K` is a source
/// address or a node ID.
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

/// The limit that prevented a connection from getting a permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionLimitError {
    /// All permits of the pool are in use.
    #[error("the limit of {0} connections has been reached")]
    Total(usize),
    /// The source address or node already holds its maximum number of permits.
    #[error("the limit of {0} connections per peer has been reached")]
    PerPeer(usize),
}

/// A permit for one connection. It is released on drop.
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
        let mut in_use = self.in_use.lock();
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
}

impl<K: Eq + Hash> Drop for ConnectionPermit<K> {
    fn drop(&mut self) {
        let mut in_use = self.permits.in_use.lock();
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
    fn connection_permits_are_limited_per_peer_and_in_total_and_released_on_drop() {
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
        assert_eq!(permits.in_use.lock().total, 2);
        let _fourth = permits.try_acquire('c').expect("free");
        assert!(permits.in_use.lock().by_key.len() == 3);
    }
}
