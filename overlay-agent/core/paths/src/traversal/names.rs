//! Caches the addresses of DNS names, and decides when to look a name up again.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use overlay_primitives::time::Instant;

/// The minimum time between two lookups of one name.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(3);
/// A name is dropped from the cache if no search has needed it for this long.
const UNUSED_LIFETIME: Duration = Duration::from_secs(600);
const MAX_ADDRESSES_PER_FAMILY: usize = 4;

#[derive(Debug, Default)]
pub(super) struct NameCache {
    /// The addresses of each name, and the time of its latest lookup.
    entries: BTreeMap<String, (Vec<IpAddr>, Instant)>,
    pub lookups: Vec<String>,
}

impl NameCache {
    pub fn addresses(&self, name: &str) -> &[IpAddr] {
        self.entries.get(name).map_or(&[], |(found, _)| found)
    }

    /// Queues a lookup of `name`, unless there has just been one.
    pub fn refresh(&mut self, name: &str, now: Instant) {
        match self.entries.get_mut(name) {
            Some((_, at)) if now.since(*at) < LOOKUP_INTERVAL => return,
            Some((_, at)) => *at = now,
            None => {
                (self.entries).retain(|_, (_, at)| now.since(*at) < UNUSED_LIFETIME);
                self.entries.insert(name.to_owned(), (Vec::new(), now));
            }
        }
        self.lookups.push(name.to_owned());
    }

    /// Records the result of a lookup, and returns whether it differs from the previous one. A
    /// failed lookup keeps the previous addresses, because DNS often fails together with the path.
    pub fn record(&mut self, name: &str, found: &[IpAddr]) -> bool {
        let mut found = found.to_vec();
        found.sort_unstable();
        found.dedup();
        let of_family = |v4| {
            let all = found.iter().filter(move |it| it.is_ipv4() == v4);
            all.copied().take(MAX_ADDRESSES_PER_FAMILY)
        };
        let found = Vec::from_iter(of_family(true).chain(of_family(false)));
        match self.entries.get_mut(name) {
            Some((known, _)) if !found.is_empty() && *known != found => {
                *known = found;
                true
            }
            _ => false,
        }
    }
}
