//! Limits each sender's share of `policy_denials`, `counted_flows` and `counted_pairs`.

use overlay_ebpf::abi::{AddressKey, Ip, Quota, ReportTable, ReportUser};

use super::{
    atomic::{add, load},
    maps,
    subprog::Status,
};

/// Counts a new entry of `table` against the quota of `sender`. Returns `None` if the quota is used
/// up.
#[inline(always)]
pub fn charge(table: ReportTable, vni: u32, sender: &Ip) -> Option<()> {
    let &[high, low] = sender.words();
    let status = charge_report_quota(high, low, vni, table as u32, table.capacity() as u64);
    status.is_ok().then_some(())
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn charge_report_quota(
    high: u64,
    low: u64,
    vni: u32,
    table: u32,
    capacity: u64,
) -> Status {
    let address = Ip::of([high, low]).bytes;
    let sender = AddressKey { vni, address };
    // One key serves all three lookups, to save stack.
    let mut user = ReportUser { table, sender };
    if maps::address(&user.sender).is_none() {
        user.sender.address = ReportUser::OTHER_ADDRESSES;
    }
    // A sender without a counter must not be hidden.
    let Some(held) = maps::report_usage(&user) else {
        return Status::Ok;
    };
    user.sender.vni = 0;
    user.sender.address = ReportUser::OTHER_ADDRESSES;
    let Some(total) = maps::report_usage(&user) else {
        return Status::Ok;
    };
    if !Quota::admits(load(held), load(total), capacity) {
        return Status::Failed;
    }
    add(held, 1);
    add(total, 1);
    Status::Ok
}
