//! Enables flow counting in the BPF programs and reads the per-flow counters.

use std::{collections::BTreeMap, path::Path, time::Duration};

use overlay_ebpf::abi::{CountedFlow, CountedFlowKey, Counting, ReportTable, map};

use super::{
    error::BpfError,
    events::monotonic_now,
    generation::GenerationMap,
    pin_root::PinRoot,
    pinned_table::{open_table, table},
    report_usage::ReportUsage,
    single::SingleEntryMap,
};

type FlowMap = table!(CountedFlowKey => CountedFlow);

/// Access to the flow counting maps. Only the process that holds the data plane's lock may use this
/// type, because it advances the generation counter.
#[derive(Debug)]
pub struct CountedFlows {
    counting: SingleEntryMap<[u64; 2]>,
    generation: GenerationMap,
    flows: FlowMap,
    pairs: FlowMap,
    /// `None` for the data plane of an older release.
    usage: Option<ReportUsage>,
}

impl CountedFlows {
    /// Opens the flow counting maps. Returns `None` if no data plane with these maps is pinned at
    /// `root`.
    pub fn open(root: &Path) -> Result<Option<Self>, BpfError> {
        let pins = PinRoot::new(root);
        if !pins.has_map(map::COUNTED_PAIRS) {
            return Ok(None);
        }
        Ok(Some(Self {
            counting: SingleEntryMap::open(&pins, map::COUNTING)?,
            generation: GenerationMap::open(&pins)?,
            flows: open_table(&pins, map::COUNTED_FLOWS)?,
            pairs: open_table(&pins, map::COUNTED_PAIRS)?,
            usage: ReportUsage::open(root)?,
        }))
    }

    /// Enables flow counting until `duration` has elapsed. Returns the number of packets since the
    /// previous call that were not counted because the maps were full.
    pub fn enable_for(&mut self, duration: Duration) -> Result<u64, BpfError> {
        let nanoseconds =
            |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let before: Counting = bytemuck::cast(self.counting.get()?);
        let until = nanoseconds(monotonic_now() + duration);
        let counting = Counting { until, missed: 0 };
        self.counting.set(bytemuck::cast(counting))?;
        if before.until <= nanoseconds(monotonic_now()) {
            // Counting was off. Invalidate the flow caches, or cached flows would pass uncounted.
            self.generation.advance()?;
        }
        Ok(before.missed)
    }

    /// Disables flow counting and deletes all counters.
    pub fn disable(&mut self) -> Result<(), BpfError> {
        self.finish().map(drop)
    }

    /// Like [`Self::disable`], and returns the deleted counters.
    pub fn finish(&mut self) -> Result<BTreeMap<CountedFlowKey, CountedFlow>, BpfError> {
        self.counting.set([0; 2])?;
        let all = self.read()?;
        self.remove(all.keys())?;
        Ok(all)
    }

    /// Returns the merged entries of the per-flow map and the per-address-pair map. A key without
    /// ports can be in both maps, in which case its counters are summed.
    pub fn read(&self) -> Result<BTreeMap<CountedFlowKey, CountedFlow>, BpfError> {
        let mut all = self.flows.read()?;
        for (key, pair) in self.pairs.read()? {
            let Some(flow) = all.get_mut(&key) else {
                all.insert(key, pair);
                continue;
            };
            flow.seen = flow.seen.max(pair.seen);
            for (end, more) in flow.ends.iter_mut().zip(pair.ends) {
                end.packets += more.packets;
                end.bytes += more.bytes;
                end.dropped += more.dropped;
            }
        }
        Ok(all)
    }

    /// Removes entries, and returns them to the quotas of their senders.
    pub fn remove<'a>(
        &mut self,
        keys: impl IntoIterator<Item = &'a CountedFlowKey>,
    ) -> Result<(), BpfError> {
        for key in keys {
            self.flows.delete(key)?;
            if key.ports == [0; 2] {
                self.pairs.delete(key)?;
            }
        }
        let Some(usage) = &mut self.usage else {
            return Ok(());
        };
        let sender = |(key, flow): (CountedFlowKey, CountedFlow)| {
            (key.vni, key.addresses[flow.reserved as usize & 1])
        };
        usage.recount(
            ReportTable::Flows,
            self.flows.read()?.into_iter().map(sender),
        )?;
        usage.recount(
            ReportTable::Pairs,
            self.pairs.read()?.into_iter().map(sender),
        )?;
        Ok(())
    }
}
