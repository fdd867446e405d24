//! Keeps the counters in `report_usage` equal to the tables whose entries the agent removes.

use std::{collections::BTreeMap, path::Path};

use overlay_ebpf::abi::{AddressKey, Ip, ReportTable, ReportUser, map};

use super::{
    error::BpfError,
    pin_root::PinRoot,
    pinned_table::{open_table, table},
};

type UsageMap = table!(ReportUser => u64);
type Counters = BTreeMap<ReportUser, u64>;

/// Access to the map `report_usage`. The map does not affect forwarding, so the data plane's lock is
/// not needed.
#[derive(Debug)]
pub struct ReportUsage(UsageMap);

impl ReportUsage {
    /// Opens the map. Returns `None` if no data plane with this map is pinned at `root`.
    pub fn open(root: &Path) -> Result<Option<Self>, BpfError> {
        let pins = PinRoot::new(root);
        if !pins.has_map(map::REPORT_USAGE) {
            return Ok(None);
        }
        let usage: UsageMap = open_table(&pins, map::REPORT_USAGE)?;
        Ok(Some(Self(usage.without_grace_period())))
    }

    fn read(&self, table: ReportTable) -> Result<Counters, BpfError> {
        let mut counters = self.0.read()?;
        counters.retain(|user, _| user.table == table as u32);
        Ok(counters)
    }

    /// Returns the sender with the most entries, if the table is short of room.
    pub fn largest_user(&self, table: ReportTable) -> Result<Option<AddressKey>, BpfError> {
        Ok(largest_user(table, self.read(table)?))
    }

    /// Replaces the counters of `table`, given the VNI and the sender of each entry that remains.
    /// Entries that are added in the meantime stay uncounted until the next call.
    ///
    /// Returns the [largest user](Self::largest_user) according to the replaced counters.
    pub fn recount(
        &mut self,
        table: ReportTable,
        senders: impl IntoIterator<Item = (u32, Ip)>,
    ) -> Result<Option<AddressKey>, BpfError> {
        let old = self.read(table)?;
        let new = count(table, &old, senders);
        for user in old.keys().filter(|user| !new.contains_key(user)) {
            self.0.delete(user)?;
        }
        for (user, held) in &new {
            if old.get(user) == Some(held) {
                continue;
            }
            match self.0.put(user, held) {
                // The BPF programs also do without a counter that does not fit.
                Ok(()) | Err(BpfError::MapFull { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(largest_user(table, old))
    }
}

fn largest_user(table: ReportTable, mut counters: Counters) -> Option<AddressKey> {
    let total = counters.remove(&ReportUser::total(table as u32));
    let is_short = table.is_short(total.unwrap_or(0) as usize);
    let largest = counters.into_iter().max_by_key(|(_, held)| *held);
    largest.filter(|_| is_short).map(|(user, _)| user.sender)
}

/// Counts entries by sender. The BPF programs have decided which senders have a counter in `old`.
fn count(
    table: ReportTable,
    old: &Counters,
    senders: impl IntoIterator<Item = (u32, Ip)>,
) -> Counters {
    let (table, mut new) = (table as u32, Counters::new());
    for (vni, Ip { bytes: address }) in senders {
        let sender = AddressKey { vni, address };
        let mut user = ReportUser { table, sender };
        if !old.contains_key(&user) {
            user.sender.address = ReportUser::OTHER_ADDRESSES;
        }
        *new.entry(user).or_default() += 1;
        *new.entry(ReportUser::total(table)).or_default() += 1;
    }
    new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recount_drops_idle_senders_and_combines_unknown_addresses() {
        let table = ReportTable::Flows as u32;
        let user = |byte: u8| {
            let (vni, address) = (7, [byte; 16]);
            let sender = AddressKey { vni, address };
            ReportUser { table, sender }
        };
        let total = ReportUser::total(table);
        let old = Counters::from([(total, 30), (user(1), 10), (user(2), 20)]);
        let senders = [1, 8, 9].map(|byte| (7, Ip { bytes: [byte; 16] }));
        let expected = Counters::from([(total, 3), (user(0), 2), (user(1), 1)]);
        assert_eq!(count(ReportTable::Flows, &old, senders), expected);
    }
}
