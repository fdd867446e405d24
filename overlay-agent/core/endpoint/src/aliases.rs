//! DNS aliases of endpoints, such as a service name that many containers share.
//!
//! Aliases are gossiped in rows ([`EndpointAttributes`](super::row::EndpointAttributes)), which
//! releases before 0.4 cannot read. While any member runs such a release, each alias is instead
//! gossiped as an endpoint record in a network that does not exist. Every release stores and
//! forwards such a record, but none treats it as a real endpoint.
//!
//! | Record field | Contents |
//! |---|---|
//! | `vni` | [`ALIAS_VNI`] |
//! | `mac` | `02`, a number chosen by the owning node (two bytes), the endpoint's VNI (three bytes) |
//! | `ips` | the endpoint's addresses |
//! | `name` | the alias |
//!
//! A record's `name` cannot contain dots. For an alias with dots, the `mac` starts with `06`, each
//! dot is escaped as `_-`, and each underscore as `__`.

use std::collections::{BTreeMap, BTreeSet};

use compact_str::CompactString;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_gossip::record::{EndpointRecord, MAX_NAME_LEN, RecordKey, is_dns_label};
use overlay_primitives::address::list::Addresses;

use super::owner_table::{Indexed, LookupKey, OwnerTable};

/// The VNI that marks an endpoint record as an alias. If a real network uses this VNI, aliases are
/// not gossiped while any member runs a release without rows.
pub const ALIAS_VNI: Vni = match Vni::new(Vni::MAX) {
    Ok(vni) => vni,
    Err(_) => panic!("the largest VNI is one"),
};

/// Maximum number of aliases per node. The limit leaves room for the node's endpoint records within
/// [`overlay_gossip::store::MAX_RECORDS_PER_OWNER`].
const MAX_ALIASES_PER_NODE: usize = 1024;

/// The first MAC byte of the record for an alias without dots. Both prefixes are locally
/// administered, so they cannot collide with vendor-assigned addresses.
const MAC_PREFIX_PLAIN: u8 = 0x02;
/// The first MAC byte of the record for an alias whose dots are escaped.
const MAC_PREFIX_DOTTED: u8 = 0x06;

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

impl Alias {
    /// Decodes an alias from an endpoint record. Returns `None` if the record does not encode an
    /// alias.
    pub fn from_record(record: &EndpointRecord) -> Option<Self> {
        let [kind @ (MAC_PREFIX_PLAIN | MAC_PREFIX_DOTTED), _, _, a, b, c] = record.mac.0 else {
            return None;
        };
        let vni = Vni::new(u32::from_be_bytes([0, a, b, c])).ok()?;
        (record.vni == ALIAS_VNI).then(|| Self {
            vni,
            name: match kind {
                MAC_PREFIX_DOTTED => unescape_dots(&record.name),
                _ => record.name.clone(),
            },
            addresses: record.ips.clone(),
        })
    }

    fn to_record(&self, number: u16) -> EndpointRecord {
        EndpointRecord {
            vni: ALIAS_VNI,
            mac: self.mac(number),
            ips: self.addresses.clone(),
            name: match self.name.contains('.') {
                true => escape_dots(&self.name),
                false => self.name.clone(),
            },
        }
    }

    fn mac(&self, number: u16) -> MacAddr {
        let ([_, a, b, c], [high, low]) = (self.vni.get().to_be_bytes(), number.to_be_bytes());
        let kind = match self.name.contains('.') {
            true => MAC_PREFIX_DOTTED,
            false => MAC_PREFIX_PLAIN,
        };
        MacAddr([kind, high, low, a, b, c])
    }
}

fn escape_dots(name: &str) -> CompactString {
    name.replace('_', "__").replace('.', "_-").into()
}

fn unescape_dots(name: &str) -> CompactString {
    let mut out = CompactString::default();
    let mut letters = name.chars();
    while let Some(letter) = letters.next() {
        out.push(match letter {
            '_' => match letters.next() {
                Some('-') => '.',
                _ => '_',
            },
            letter => letter,
        });
    }
    out
}

/// Whether `name` consists of valid DNS labels and fits in a record after its dots are escaped.
pub fn is_valid_alias(name: &str) -> bool {
    let mut labels = name.split('.');
    labels.all(|label| is_dns_label(label, b"-_"))
        && (!name.contains('.') || escape_dots(name).len() <= MAX_NAME_LEN)
}

/// The gossip records to withdraw and to publish after an endpoint's aliases have changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AliasChanges {
    pub withdrawn: Vec<RecordKey>,
    pub published: Vec<EndpointRecord>,
}

/// The DNS aliases of this node's endpoints.
#[derive(Debug, Default)]
pub struct LocalAliases {
    /// The aliases, keyed by VNI and by the number that is encoded in the record's MAC address.
    records: BTreeMap<(Vni, u16), LocalAlias>,
}

#[derive(Debug)]
struct LocalAlias {
    /// The name of the endpoint that has the alias.
    endpoint: String,
    alias: Alias,
}

impl LocalAliases {
    /// Replaces an endpoint's aliases with `names`. Invalid names, and names beyond the per-node
    /// limit, are skipped.
    pub fn set(
        &mut self,
        vni: Vni,
        endpoint: &str,
        addresses: &Addresses,
        names: &BTreeSet<String>,
    ) -> AliasChanges {
        let mut missing: BTreeSet<&str> = names
            .iter()
            .map(String::as_str)
            .filter(|name| is_valid_alias(name))
            .collect();
        let mut changes = AliasChanges::default();
        self.records.retain(|&(entry_vni, number), entry| {
            let is_same_endpoint = entry_vni == vni && entry.endpoint == endpoint;
            if !is_same_endpoint
                || (entry.alias.addresses == *addresses
                    && missing.remove(entry.alias.name.as_str()))
            {
                return true;
            }
            let mac = entry.alias.mac(number);
            changes.withdrawn.push(RecordKey::Endpoint {
                vni: ALIAS_VNI,
                mac,
            });
            false
        });
        for name in missing {
            if self.records.len() >= MAX_ALIASES_PER_NODE {
                break;
            }
            let Some(number) = (0..=u16::MAX).find(|n| !self.records.contains_key(&(vni, *n)))
            else {
                break;
            };
            let alias = Alias {
                vni,
                name: name.into(),
                addresses: addresses.clone(),
            };
            changes.published.push(alias.to_record(number));
            let endpoint = endpoint.to_owned();
            self.records
                .insert((vni, number), LocalAlias { endpoint, alias });
        }
        // Do not withdraw a record whose key is reused by a newly published record.
        let AliasChanges {
            withdrawn,
            published,
        } = &mut changes;
        withdrawn.retain(|key| {
            !published.iter().any(|record| {
                *key == RecordKey::Endpoint {
                    vni: record.vni,
                    mac: record.mac,
                }
            })
        });
        changes
    }

    /// Transfers the aliases of endpoint `from` to its new name `to`.
    pub fn rename(&mut self, vni: Vni, from: &str, to: &str) {
        for ((entry_vni, _), entry) in &mut self.records {
            if *entry_vni == vni && entry.endpoint == from {
                to.clone_into(&mut entry.endpoint);
            }
        }
    }

    /// Returns the aliases of one endpoint.
    pub fn for_endpoint(&self, vni: Vni, endpoint: &str) -> BTreeSet<String> {
        let entry = self.records.range((vni, 0)..=(vni, u16::MAX));
        let matching = entry.filter(|(_, entry)| entry.endpoint == endpoint);
        matching
            .map(|(_, entry)| entry.alias.name.to_string())
            .collect()
    }

    /// Returns all aliases, encoded as endpoint records.
    pub fn records(&self) -> Vec<EndpointRecord> {
        let records = self.records.iter();
        records
            .map(|((_, number), entry)| entry.alias.to_record(*number))
            .collect()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Alias> {
        self.records.values().map(|entry| &entry.alias)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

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
    fn dns_alias_round_trips_through_its_gossip_record() {
        let mut aliases = LocalAliases::default();
        let changes = aliases.set(BLUE, "web-1", &addresses(2), &names(&["web", "my_app"]));
        let read: Vec<_> = changes
            .published
            .iter()
            .filter_map(Alias::from_record)
            .collect();
        assert_eq!(read.len(), 2);
        assert_eq!(read, aliases.iter().cloned().collect::<Vec<_>>());
        assert!(
            read.iter()
                .all(|alias| alias.vni == BLUE && alias.addresses == addresses(2))
        );
        let record = EndpointRecord {
            vni: BLUE,
            ..changes.published[0].clone()
        };
        assert_eq!(
            Alias::from_record(&record),
            None,
            "a real endpoint is not an alias"
        );
    }

    #[test]
    fn dotted_dns_alias_is_escaped_in_its_gossip_record() {
        let mut aliases = LocalAliases::default();
        let dotted = names(&["api.example.com", "a_-b.c_d", "_-", "x__y"]);
        let changes = aliases.set(BLUE, "web-1", &addresses(2), &dotted);
        let records = changes.published.iter();
        assert!(records.clone().all(|record| !record.name.contains('.')));
        let read = records
            .filter_map(Alias::from_record)
            .map(|alias| alias.name);
        let read: BTreeSet<String> = read.map(String::from).collect();
        assert_eq!(read, names(&["api.example.com", "a_-b.c_d", "x__y"]));
    }

    proptest! {
        #[test]
        fn any_valid_alias_round_trips(
            name in "[a-z_-]{1,9}([.][a-z0-9_-]{1,9}){0,4}",
            any in "[a-z_-]{0,20}",
        ) {
            let mut aliases = LocalAliases::default();
            let changes = aliases.set(BLUE, "web", &addresses(2), &names(&[&name]));
            let read = changes.published.iter().filter_map(Alias::from_record);
            let read: Vec<_> = read.map(|alias| alias.name.to_string()).collect();
            prop_assert_eq!(read, Vec::from_iter(is_valid_alias(&name).then_some(name)));
            // Unescaping must handle arbitrary input, because names come from other nodes.
            prop_assert!(unescape_dots(&any).len() <= any.len());
        }
    }

    #[test]
    fn only_changed_aliases_are_published() {
        let mut aliases = LocalAliases::default();
        aliases.set(BLUE, "web-1", &addresses(2), &names(&["web", "old"]));
        aliases.set(BLUE, "web-2", &addresses(3), &names(&["web"]));
        let changes = aliases.set(BLUE, "web-1", &addresses(2), &names(&["web"]));
        assert_eq!((changes.withdrawn.len(), changes.published.len()), (1, 0));
        aliases.rename(BLUE, "web-1", "front");
        let none = aliases.set(BLUE, "web-1", &addresses(2), &names(&[]));
        assert_eq!(none, AliasChanges::default());
        let changes = aliases.set(BLUE, "front", &addresses(2), &names(&[]));
        assert_eq!(changes.withdrawn.len(), 1);
        assert_eq!(
            aliases.iter().count(),
            1,
            "the other endpoint must keep its alias"
        );
    }

    #[test]
    fn invalid_aliases_are_skipped() {
        let mut aliases = LocalAliases::default();
        let long = "a".repeat(MAX_NAME_LEN + 1);
        let bad = names(&["", "a..b", ".", "-a", "a.-b", "ä", &long, &"a.".repeat(40)]);
        assert_eq!(
            aliases.set(BLUE, "web", &addresses(2), &bad),
            AliasChanges::default()
        );
    }
}
