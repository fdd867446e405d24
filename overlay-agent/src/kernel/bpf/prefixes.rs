//! Reads and writes the `prefixes` map, a longest-prefix-match trie of subnets.

use std::{collections::BTreeMap, fmt};

use aya::maps::{LpmTrie, Map, MapData, MapError, lpm_trie::Key};
use overlay_core::dataplane::objects::Change;
use overlay_ebpf::abi::{Address, AddressKey, PrefixKey, map::PREFIXES};

use super::{error::BpfError, pin_root::PinRoot, single::map_error, table::to_array};

type Trie = LpmTrie<MapData, [u8; size_of::<AddressKey>()], [u8; size_of::<Address>()]>;

/// The `prefixes` map. Holds `None` for a data plane of release 0.3, which lacks the map but must
/// still open so that the agent can take it over.
pub struct Prefixes(Option<Trie>);

impl fmt::Debug for Prefixes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Prefixes").finish_non_exhaustive()
    }
}

impl Prefixes {
    pub(super) fn open(pins: &PinRoot) -> Result<Self, BpfError> {
        if !pins.map_path(PREFIXES).exists() {
            return Ok(Self(None));
        }
        let trie = Map::from_map_data(pins.open_map(PREFIXES)?).and_then(Trie::try_from);
        Ok(Self(Some(trie.map_err(map_error("open", PREFIXES))?)))
    }

    pub fn read(&self) -> Result<BTreeMap<PrefixKey, Address>, BpfError> {
        let entries = self.0.iter().flat_map(Trie::iter).map(|entry| {
            let (key, value) = entry.map_err(map_error("read", PREFIXES))?;
            let key = PrefixKey {
                length: key.prefix_len(),
                first: bytemuck::cast(key.data()),
            };
            Ok((key, bytemuck::cast(value)))
        });
        entries.collect()
    }

    pub fn apply_change(&mut self, change: &Change<PrefixKey, Address>) -> Result<(), BpfError> {
        let trie = self.0.as_mut().ok_or(BpfError::Missing {
            kind: "map",
            name: PREFIXES,
        })?;
        let key = Key::new(change.key().length, to_array(&change.key().first));
        let result = match change.value() {
            Some(value) => trie.insert(&key, to_array(value), 0),
            None => trie.remove(&key),
        };
        match result {
            Err(MapError::SyscallError(error))
                if error.io_error.raw_os_error() == Some(libc::ENOENT) =>
            {
                Ok(())
            }
            result => result.map_err(map_error("write to", PREFIXES)),
        }
    }
}
