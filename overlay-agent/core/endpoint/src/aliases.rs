//! DNS aliases of endpoints, such as a service name that many containers share.
//!
//! Aliases are gossiped in rows ([`EndpointAttributes`](super::row::EndpointAttributes)).

use std::collections::{BTreeMap, BTreeSet};

use compact_str::CompactString;
use overlay_ebpf::abi::Vni;
use overlay_gossip::record::{MAX_NAME_LEN, is_dns_label};
use overlay_primitives::address::list::Addresses;

use super::owner_table::{Indexed, LookupKey, OwnerTable};

/// Maximum number of aliases per node. The limit leaves room for the node's endpoint records within
/// [`overlay_gossip::store::MAX_RECORDS_PER_OWNER`].
const MAX_ALIASES_PER_NODE: usize = 1024;

/// A DNS alias, with the addresses of the endpoint that it resolves to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alias {
    pub vni: Vni,
    pub name: CompactString,
    pub addresses: Addresses,
}

/// The aliases that other nodes have published.
pub type RemoteAliases = OwnerTable<Alias>;

impl Indexed for Alias {
    fn lookup_keys(&self) -> impl Iterator<Item = LookupKey<'_>> {
        let addresses = self.addresses.iter();
        let addresses = addresses.map(|it| LookupKey::Address(self.vni, *it));
        addresses.chain([LookupKey::Name(self.vni, &self.name)])
    }
}

/// Whether `name` consists of valid DNS labels and is short enough. In a name with dots, each dot
/// and underscore counts twice, because nodes of release 0.5 ignore a longer alias.
pub fn is_valid_alias(name: &str) -> bool {
    let mut labels = name.split('.');
    labels.all(|label| is_dns_label(label, b"-_"))
        && (!name.contains('.') || name.len() + name.matches(['.', '_']).count() <= MAX_NAME_LEN)
}

/// The DNS aliases of this node's endpoints, keyed by VNI and endpoint name.
#[derive(Debug, Default)]
pub struct LocalAliases(BTreeMap<(Vni, String), Vec<Alias>>);

impl LocalAliases {
    /// Replaces an endpoint's aliases with `names`. Invalid names, and new names beyond the per-node
    /// limit, are skipped.
    pub fn set(
        &mut self,
        vni: Vni,
        endpoint: &str,
        addresses: &Addresses,
        names: &BTreeSet<String>,
    ) {
        let key = (vni, endpoint.to_owned());
        let old = self.0.remove(&key).unwrap_or_default();
        let mut names = Vec::from_iter(names.iter().filter(|name| is_valid_alias(name)));
        names.sort_by_key(|name| !old.iter().any(|alias| alias.name == **name));
        let room = MAX_ALIASES_PER_NODE - self.0.values().map(Vec::len).sum::<usize>();
        let aliases = Vec::from_iter(names.into_iter().take(room).map(|name| Alias {
            vni,
            name: name.into(),
            addresses: addresses.clone(),
        }));
        if !aliases.is_empty() {
            self.0.insert(key, aliases);
        }
    }

    /// Transfers the aliases of endpoint `from` to its new name `to`.
    pub fn rename(&mut self, vni: Vni, from: &str, to: &str) {
        if let Some(aliases) = self.0.remove(&(vni, from.to_owned())) {
            self.0
                .entry((vni, to.to_owned()))
                .or_default()
                .extend(aliases);
        }
    }

    /// Returns the aliases of one endpoint.
    pub fn for_endpoint(&self, vni: Vni, endpoint: &str) -> BTreeSet<String> {
        let aliases = self.0.get(&(vni, endpoint.to_owned())).into_iter();
        aliases.flatten().map(|it| it.name.to_string()).collect()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Alias> {
        self.0.values().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLUE: Vni = match Vni::new(4097) {
        Ok(vni) => vni,
        Err(_) => panic!("a VNI"),
    };

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    fn addresses(last: u8) -> Addresses {
        [[10, 0, 9, last].into()].into()
    }

    #[test]
    fn aliases_are_replaced_per_endpoint_and_follow_a_rename() {
        let mut aliases = LocalAliases::default();
        aliases.set(BLUE, "web-1", &addresses(2), &names(&["web", "old"]));
        aliases.set(BLUE, "web-2", &addresses(3), &names(&["web"]));
        aliases.set(BLUE, "web-1", &addresses(2), &names(&["web", "a_b.c"]));
        aliases.rename(BLUE, "web-1", "front");
        assert_eq!(aliases.for_endpoint(BLUE, "web-1"), names(&[]));
        assert_eq!(
            aliases.for_endpoint(BLUE, "front"),
            names(&["web", "a_b.c"])
        );
        aliases.set(BLUE, "front", &addresses(2), &names(&[]));
        assert!(aliases.iter().map(|it| &it.addresses).eq([&addresses(3)]));
    }

    #[test]
    fn new_alias_does_not_displace_an_old_one_at_the_limit() {
        let mut aliases = LocalAliases::default();
        let mut all = BTreeSet::from_iter((0..MAX_ALIASES_PER_NODE).map(|n| format!("n{n}")));
        aliases.set(BLUE, "web", &addresses(2), &all);
        all.insert("a".into());
        aliases.set(BLUE, "web", &addresses(2), &all);
        aliases.set(BLUE, "db", &addresses(3), &names(&["b"]));
        assert_eq!(aliases.iter().count(), MAX_ALIASES_PER_NODE);
        assert!(aliases.iter().all(|alias| alias.name.starts_with('n')));
    }

    #[test]
    fn invalid_aliases_are_skipped() {
        let mut aliases = LocalAliases::default();
        let (long, dotted) = ("a".repeat(MAX_NAME_LEN + 1), "a.".repeat(30) + "a");
        let bad = names(&["", "a..b", ".", "-a", "a.-b", "ä", &long, &dotted]);
        aliases.set(BLUE, "web", &addresses(2), &bad);
        assert_eq!(aliases.iter().count(), 0);
    }
}
