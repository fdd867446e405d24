//! The BPF maps that hold the compiled network policies, and their revision.

use aya::maps::MapError;
use bytemuck::{Pod, bytes_of};
use overlay_dataplane::objects::{Change, ObjectTable, PolicyEntries};
use overlay_ebpf::abi::{
    AddressKey, EndpointKey, PolicyBucket, PolicyClassKey, PolicyPeer, PolicyRule, PolicyRuleKey,
    PolicyState, PolicyTarget, PrefixKey, map,
};

use super::{
    error::BpfError,
    in_place::InPlaceWriter,
    pin_root::PinRoot,
    pinned_table::{open_table, table},
    single::SingleEntryMap,
    table::{Table, to_array},
    trie::{LENGTH_SIZE, Trie, trie},
};

/// The maps of [`PolicyEntries`]. A change takes effect immediately for new connections, and with
/// [`Self::advance_revision`] for open ones.
#[derive(Debug)]
pub struct PolicyMaps {
    pub targets: table!(EndpointKey => PolicyTarget),
    pub peers: table!(AddressKey => PolicyPeer),
    pub blocks: trie!(PrefixKey => u64),
    pub classes: table!(PolicyClassKey => u64),
    pub rules: trie!(PolicyRuleKey => PolicyRule),
    state: SingleEntryMap<[u8; size_of::<PolicyState>()]>,
    /// Number of entries in `policy_conns`.
    buckets: u32,
    target_writer: InPlaceWriter,
    peer_writer: InPlaceWriter,
    /// Whether a map may have changed since the revision was advanced.
    has_changes: bool,
}

impl PolicyMaps {
    /// Opens the maps. Returns `None` for a data plane of release 0.4 or earlier, which lacks them
    /// but must still open so that the agent can take it over.
    pub(super) fn open(pins: &PinRoot) -> Result<Option<Self>, BpfError> {
        let names = [
            map::POLICY_STATE,
            map::POLICY_TARGETS,
            map::POLICY_PEERS,
            map::POLICY_BLOCKS,
            map::POLICY_CLASSES,
            map::POLICY_RULES,
            map::POLICY_CONNS,
        ];
        if !names.iter().all(|name| pins.has_map(name)) {
            return Ok(None);
        }
        let connections = pins.open_map(map::POLICY_CONNS)?.info();
        let connections = connections.map_err(BpfError::map("open", map::POLICY_CONNS))?;
        Ok(Some(Self {
            targets: open_table(pins, map::POLICY_TARGETS)?,
            peers: open_table(pins, map::POLICY_PEERS)?,
            blocks: Trie::open(pins, map::POLICY_BLOCKS)?,
            classes: open_table(pins, map::POLICY_CLASSES)?,
            rules: Trie::open(pins, map::POLICY_RULES)?,
            state: SingleEntryMap::open(pins, map::POLICY_STATE)?,
            buckets: connections.max_entries(),
            target_writer: InPlaceWriter::new(0),
            peer_writer: InPlaceWriter::new(0),
            has_changes: false,
        }))
    }

    /// Returns the number of connections that `policy_conns` can hold. The result is `configured` if
    /// that setting leads to the map's size.
    pub fn connection_capacity(&self, configured: u32) -> u32 {
        match PolicyBucket::count(configured) == self.buckets {
            true => configured,
            false => self.buckets * PolicyBucket::WAYS as u32,
        }
    }

    /// Changes an entry of `policy_targets`. The flow caches depend on this map, so call this method
    /// within [`Bpf::change_maps`](super::Bpf::change_maps).
    pub fn apply_target(
        &mut self,
        change: &Change<EndpointKey, PolicyTarget>,
    ) -> Result<(), BpfError> {
        self.has_changes = true;
        // A mix of old and new words allows no connection that both values deny.
        apply_in_place(&mut self.targets, &mut self.target_writer, change)
    }

    pub fn apply_peer(&mut self, change: &Change<AddressKey, PolicyPeer>) -> Result<(), BpfError> {
        self.has_changes = true;
        let applied = apply_in_place(&mut self.peers, &mut self.peer_writer, change);
        applied.map_err(explain_full_map)
    }

    pub fn apply_block(&mut self, change: &Change<PrefixKey, u64>) -> Result<(), BpfError> {
        self.has_changes = true;
        self.blocks.apply_change(change).map_err(explain_full_map)
    }

    pub fn apply_class(&mut self, change: &Change<PolicyClassKey, u64>) -> Result<(), BpfError> {
        self.has_changes = true;
        self.classes.apply_change(change).map_err(explain_full_map)
    }

    pub fn apply_rule(
        &mut self,
        change: &Change<PolicyRuleKey, PolicyRule>,
    ) -> Result<(), BpfError> {
        self.has_changes = true;
        self.rules.apply_change(change).map_err(explain_full_map)
    }

    /// Replaces the large tables in `entries` with the kernel's. These are all except the targets.
    pub fn read_large(&self, entries: &mut PolicyEntries) -> Result<(), BpfError> {
        entries.peers = self.peers.read_reusing(&entries.peers, |it| it)?;
        entries.classes = self.classes.read_reusing(&entries.classes, |it| it)?;
        entries.blocks = self.blocks.read_reusing(&entries.blocks)?;
        entries.rules = self.rules.read_reusing(&entries.rules)?;
        Ok(())
    }

    /// Applies [`Table::differs`] or its equivalent to each large table.
    pub fn differ(&self, all: [&PolicyEntries; 3]) -> Result<bool, BpfError> {
        Ok(self.peers.differs(all.map(|it| &it.peers), |it| it)?
            || self.classes.differs(all.map(|it| &it.classes), |it| it)?
            || self.blocks.differs(all.map(|it| &it.blocks))?
            || self.rules.differs(all.map(|it| &it.rules))?)
    }

    /// Makes the maps equal to `entries`, and advances the revision. This method is for tests: it
    /// does not order the changes so that they are safe while packets flow.
    pub fn write_all(&mut self, entries: &PolicyEntries) -> Result<(), BpfError> {
        let mut current = PolicyEntries::default();
        self.read_large(&mut current)?;
        current.targets = self.targets.read()?;
        changes(&entries.classes, &current.classes).try_for_each(|it| self.apply_class(&it))?;
        changes(&entries.rules, &current.rules).try_for_each(|it| self.apply_rule(&it))?;
        changes(&entries.blocks, &current.blocks).try_for_each(|it| self.apply_block(&it))?;
        changes(&entries.peers, &current.peers).try_for_each(|it| self.apply_peer(&it))?;
        changes(&entries.targets, &current.targets).try_for_each(|it| self.apply_target(&it))?;
        self.advance_revision()
    }

    pub fn state(&self) -> Result<PolicyState, BpfError> {
        Ok(bytemuck::pod_read_unaligned(&self.state.get()?))
    }

    /// Whether this process has changed a map since it advanced the revision, or other software has
    /// reset the revision.
    pub fn has_stale_revision(&self) -> Result<bool, BpfError> {
        Ok(self.has_changes || self.state()?.revision == 0)
    }

    /// Makes the BPF programs evaluate each open connection again. If the revision is 0, this first
    /// chooses the multipliers.
    pub fn advance_revision(&mut self) -> Result<(), BpfError> {
        let mut state = self.state()?;
        if state.revision == 0 {
            let bytes = bytemuck::bytes_of_mut(&mut state.multipliers);
            getrandom::fill(bytes).map_err(BpfError::Random)?;
            state.multipliers = state.multipliers.map(|it| it | 1);
            // An array entry is not written atomically, so the revision needs a write of its own.
            self.state.set(to_array(&state))?;
        }
        state.revision += 1;
        self.state.set(to_array(&state))?;
        self.has_changes = false;
        Ok(())
    }
}

/// Like [`Table::apply_change`], but updates an existing entry without a grace period.
fn apply_in_place<K: Pod + Ord, V: Pod, const KS: usize, const VS: usize>(
    table: &mut Table<K, V, KS, VS>,
    writer: &mut InPlaceWriter,
    change: &Change<K, V>,
) -> Result<(), BpfError> {
    if let Change::Set(key, value) = change
        && table.get(key)?.is_some()
        && writer.write(table.fd(), bytes_of(key), bytes_of(value))
    {
        return Ok(());
    }
    table.apply_change(change)
}

/// Returns the changes that turn `current` into `desired`, with the removals first.
fn changes<T: ObjectTable>(
    desired: &T,
    current: &T,
) -> impl Iterator<Item = Change<T::Key, T::Value>> {
    let removed = desired.keys_to_remove(current).into_iter();
    let set = desired.entries_to_set(current).into_iter();
    (removed.map(Change::Remove)).chain(set.map(|(key, value)| Change::Set(key, value)))
}

/// Replaces the error for a full map, because no setting enlarges these maps.
fn explain_full_map(error: BpfError) -> BpfError {
    match error {
        BpfError::MapFull { map, .. } => BpfError::PolicyMapFull { map },
        BpfError::Map {
            map,
            source: MapError::SyscallError(source),
            ..
        } if source.io_error.raw_os_error() == Some(libc::ENOSPC) => {
            BpfError::PolicyMapFull { map }
        }
        error => error,
    }
}
