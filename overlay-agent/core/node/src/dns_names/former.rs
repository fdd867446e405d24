//! Remembers the names of the form `NAME.NETWORK` whose endpoint or service has gone.
//!
//! A network can have the name of a top-level domain. If such a name were forwarded, the clients of
//! a stopped container would connect to the owner of that name in the public DNS.

use std::{collections::BTreeMap, time::Duration};

use overlay_ebpf::abi::Vni;
use overlay_endpoint::owner_table::{Indexed, OwnerTable, missing_from};
use overlay_primitives::{shared_map::SharedMap, time::Timestamp};

use super::{DnsNames, NetworkZone, is_valid_name};

/// Minimum time for which a name stays local after it has gone.
const RETENTION: Duration = Duration::from_secs(24 * 3600);
/// Maximum additional time. Names expire in batches, because the host reports each change to
/// systemd-resolved.
const EXPIRY_DELAY: Duration = Duration::from_secs(3600);
/// Maximum number of former names. Beyond it, the oldest eighth is evicted.
const MAX_FORMER_NAMES: usize = 8192;
/// Maximum number of existing names in [`StoredNames`].
const MAX_STORED_CURRENT_NAMES: usize = 4096;

/// The names for the next agent process, each with the time at which it went. An existing name has no
/// time. It is stored because it can go while the agent is down.
pub type StoredNames = BTreeMap<String, Option<Timestamp>>;

/// The former names in lower case. A name that exists again stays here until it expires.
#[derive(Debug, Clone, Default)]
pub(super) struct FormerNames {
    gone_at: SharedMap<String, Timestamp>,
    /// No entry of `gone_at` is older than this time.
    oldest: Option<Timestamp>,
}

impl FormerNames {
    pub fn contains(&self, name: &str) -> bool {
        self.gone_at.contains_key(name)
    }

    fn insert(&mut self, name: String, gone_at: Timestamp) {
        self.gone_at.insert(name, gone_at);
        self.oldest = Some(self.oldest.map_or(gone_at, |it| it.min(gone_at)));
        if self.gone_at.len() > MAX_FORMER_NAMES {
            let oldest = self.newest_first().split_off(MAX_FORMER_NAMES / 8 * 7);
            for name in Vec::from_iter(oldest.into_iter().map(str::to_owned)) {
                self.gone_at.remove(&name);
            }
        }
    }

    fn newest_first(&self) -> Vec<&str> {
        let mut all = Vec::from_iter(self.gone_at.iter());
        all.sort_by_key(|(_, gone_at)| std::cmp::Reverse(**gone_at));
        all.into_iter().map(|(name, _)| name.as_str()).collect()
    }

    fn is_expiry_due(&self, now: Timestamp) -> bool {
        (self.oldest).is_some_and(|it| now.since(it) >= RETENTION + EXPIRY_DELAY)
    }

    fn expire(&mut self, now: Timestamp) {
        self.gone_at.retain(|_, it| now.since(*it) < RETENTION);
        self.oldest = self.gone_at.values().min().copied();
    }
}

impl NetworkZone {
    /// Returns `NAME.NETWORK` in lower case, unless the network has no DNS or the name is invalid.
    pub(super) fn qualify(&self, name: &str) -> Option<String> {
        let name = format!("{name}.{}", self.name).to_ascii_lowercase();
        (!self.connectivity.without_dns && is_valid_name(&name)).then_some(name)
    }
}

impl DnsNames {
    /// Returns a table that has only the names of the previous agent process, as former names.
    pub fn from_stored(stored: StoredNames, now: Timestamp) -> Self {
        let mut former = FormerNames::default();
        for (name, gone_at) in stored.into_iter().filter(|(it, _)| is_valid_name(it)) {
            former.insert(name, gone_at.map_or(now, |it| it.min(now)));
        }
        former.expire(now);
        Self {
            former,
            ..Self::default()
        }
    }

    pub fn to_stored(&self) -> StoredNames {
        let local = self.networks.iter().flat_map(|(vni, zone)| {
            let names = zone.by_name.keys();
            names.map(move |name| (*vni, name.as_str()))
        });
        let services = self.cluster.services.iter();
        let endpoints = self.cluster.endpoints.iter();
        let aliases = self.cluster.aliases.iter();
        let current = local
            .chain(services.map(|(it, _)| (it.network, it.name.as_str())))
            .chain(endpoints.map(|(_, it)| (it.vni, it.name.as_str())))
            .chain(aliases.map(|(_, it)| (it.vni, it.name.as_str())))
            .filter_map(|(vni, name)| self.networks.get(&vni)?.qualify(name));
        let former = self.former.gone_at.iter();
        let mut stored = StoredNames::from_iter(former.map(|(name, at)| (name.clone(), Some(*at))));
        stored.extend(current.take(MAX_STORED_CURRENT_NAMES).map(|it| (it, None)));
        stored
    }

    /// Takes over the former names of the `previous` table, and adds the names that have gone since.
    /// The cost depends on the number of local names and on the size of the change.
    #[must_use]
    pub fn succeeding(mut self, previous: &Self, now: Timestamp) -> Self {
        let mut former = previous.former.clone();
        let mut is_changed = former.is_expiry_due(now);
        if is_changed {
            former.expire(now);
        }
        for name in previous.names_missing_from(&self) {
            former.insert(name, now);
            is_changed = true;
        }
        is_changed |= !self.networks.keys().eq(previous.networks.keys())
            || !self.names_missing_from(previous).is_empty();
        self.former = former;
        self.revision = previous.revision + u64::from(is_changed);
        self
    }

    /// Whether [`Self::succeeding`] would remove former names at `now`.
    pub fn is_expiry_due(&self, now: Timestamp) -> bool {
        self.former.is_expiry_due(now)
    }

    /// Returns the former names of one network, newest first.
    pub fn former_names(&self, vni: Vni) -> Vec<&str> {
        let Some(zone) = self.networks.get(&vni) else {
            return Vec::new();
        };
        let (mut names, suffix) = (self.former.newest_first(), format!(".{}", zone.name));
        names.retain(|it| it.ends_with(&suffix));
        names
    }

    /// Returns the qualified names of the endpoints, aliases and services that `other` lacks. A name
    /// that several endpoints share may still exist in `other`.
    fn names_missing_from(&self, other: &Self) -> Vec<String> {
        let mut missing = Vec::new();
        for (vni, zone) in &self.networks {
            let kept = other.networks.get(vni).map(|it| &it.by_name);
            let names = zone.by_name.keys();
            let names = names.filter(|name| !kept.is_some_and(|it| it.contains_key(*name)));
            missing.extend(names.filter_map(|name| zone.qualify(name)));
        }
        let mut add = |vni: Vni, name: &str| {
            missing.extend(self.networks.get(&vni).and_then(|zone| zone.qualify(name)));
        };
        let (own, other) = (&self.cluster, &other.cluster);
        for_each_missing(&own.endpoints, &other.endpoints, |it| add(it.vni, &it.name));
        for_each_missing(&own.aliases, &other.aliases, |it| add(it.vni, &it.name));
        for id in own.services.changed(&other.services) {
            let Some((service, _)) = own.services.get(id) else {
                continue;
            };
            let kept = other.services.get(id).map(|(it, _)| &it.attributes.aliases);
            if kept.is_none() {
                add(id.0, &id.1);
            }
            for alias in &service.attributes.aliases {
                if !kept.is_some_and(|it| it.contains(alias)) {
                    add(id.0, alias);
                }
            }
        }
        missing
    }
}

/// Visits the items of `table` that `other` lacks.
fn for_each_missing<T: Indexed>(
    table: &OwnerTable<T>,
    other: &OwnerTable<T>,
    mut visit: impl FnMut(&T),
) {
    for owner in table.lists().diff(other.lists()).map(|it| it.key) {
        missing_from(other.items_of(owner), table.items_of(owner)).for_each(&mut visit);
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{BLUE, GREEN, id, ip, vni};
    use overlay_endpoint::aliases::Alias;

    use super::{
        super::tests::{local, names, remote},
        *,
    };

    fn hour(n: u64) -> Timestamp {
        Timestamp::from_secs(n * 3600)
    }

    fn is_local(names: &DnsNames, network: u32, name: &str) -> bool {
        let labels = Vec::from_iter(name.split('.').map(str::as_bytes));
        names.is_local_name(&[vni(network)], &labels)
    }

    fn named_blue(mut names: DnsNames) -> DnsNames {
        names.networks.get_mut(&vni(BLUE)).unwrap().name = "blue".into();
        names
    }

    fn remaining() -> DnsNames {
        named_blue(names(&[local(BLUE, "web", 1)], &[]))
    }

    fn complete() -> DnsNames {
        let local = [local(BLUE, "web", 1), local(BLUE, "Cache", 2)];
        let mut names = names(&local, &[(2, remote(BLUE, "db", 2, 1))]);
        let alias = Alias {
            vni: vni(BLUE),
            name: "sql".into(),
            addresses: [ip(BLUE, 2, 1)].into(),
        };
        names.cluster.aliases.set(id(2), vec![alias]);
        named_blue(names)
    }

    #[test]
    fn former_name_stays_local_for_a_day() {
        let mut names = remaining().succeeding(&complete(), hour(1));
        for (now, expected) in [(1, true), (25, true), (26, false)] {
            names = remaining().succeeding(&names, hour(now));
            for name in ["cache.blue", "DB.blue", "sql.blue"] {
                assert_eq!(is_local(&names, BLUE, name), expected, "{name} at {now}");
                assert!(!is_local(&names, GREEN, name));
            }
            assert!(!is_local(&names, BLUE, "www.blue"));
        }
    }

    #[test]
    fn former_names_survive_a_restart_and_include_those_that_went_meanwhile() {
        let without_db = named_blue(names(&[local(BLUE, "Cache", 2)], &[]));
        let stored = without_db.succeeding(&complete(), hour(1)).to_stored();
        for (now, has_db) in [(24, true), (26, false)] {
            let restored = DnsNames::from_stored(stored.clone(), hour(now));
            let names = remaining().succeeding(&restored, hour(now));
            assert_eq!(is_local(&names, BLUE, "db.blue"), has_db);
            assert!(is_local(&names, BLUE, "cache.blue"));
        }
    }

    #[test]
    fn oldest_former_names_are_evicted_at_the_limit() {
        let mut former = FormerNames::default();
        let count = 3 * MAX_FORMER_NAMES as u64;
        for n in 0..count {
            former.insert(format!("c{n}.blue"), Timestamp::from_secs(n));
            assert!(former.gone_at.len() <= MAX_FORMER_NAMES);
        }
        assert!((count - 7000..count).all(|n| former.contains(&format!("c{n}.blue"))));
    }

    #[test]
    fn revision_changes_only_with_the_names() {
        let first = remaining().succeeding(&DnsNames::default(), hour(1));
        let same = remaining().succeeding(&first, hour(2));
        let more = complete().succeeding(&same, hour(3));
        let fewer = remaining().succeeding(&more, hour(4));
        let revisions = [first, same, more, fewer].map(|it| it.revision);
        assert_eq!(revisions, [1, 1, 2, 3]);
    }
}
