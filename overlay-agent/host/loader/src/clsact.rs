//! Attaches TC programs as filters of the clsact qdisc, for kernels without TCX (before Linux 6.6).
//!
//! A filter belongs to no process and cannot be pinned. The agent recognizes its filters by
//! priority and handle, and the handle also identifies the program. Filters are replaced in place,
//! which cls_bpf does atomically. The qdisc is never deleted, because other software may share it.

use std::os::fd::BorrowedFd;

use overlay_dataplane::objects::Program;
use overlay_primitives::ownership::{Owned, Ownership};

use super::{
    error::BpfError,
    hook::{self, Hook, PROGRAMS},
    netlink::{Filter, Netlink, NetlinkError},
};

/// The highest TC priority. A filter that ran earlier and returned `TC_ACT_OK` would end the chain
/// before the overlay's filter.
const PRIORITY: u16 = 1;

/// Base of the filter handles: ASCII "ovl" in the upper three bytes. The lowest byte holds the
/// program's index in [`PROGRAMS`].
const HANDLE_BASE: u32 = 0x6f76_6c00;

/// A clsact filter that runs one of the overlay's programs.
#[derive(Debug)]
pub(super) struct AttachedFilter {
    pub(super) program: Program,
    pub(super) ifindex: u32,
    pub(super) filter: Filter,
}

fn filter_handle(program: &str) -> u32 {
    PROGRAMS
        .iter()
        .position(|known| *known == program)
        .map_or(HANDLE_BASE, |position| HANDLE_BASE | position as u32)
}

impl Ownership for Filter {
    /// The program that the filter must be marked for.
    type Evidence<'a> = Program;

    fn is_ours(&self, program: Program) -> bool {
        self.priority == PRIORITY && self.handle == filter_handle(hook::name(program))
    }
}

/// Lists the BPF filters of any software on one hook of a device.
fn filters(netlink: &mut Netlink, ifindex: u32, hook: Hook) -> Result<Vec<Filter>, NetlinkError> {
    match netlink.filters(ifindex, hook) {
        // The device or its qdisc does not exist.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::EINVAL)) => {
            Ok(Vec::new())
        }
        listed => listed,
    }
}

/// Lists the overlay's filters on all devices of the current network namespace.
pub(super) fn list(netlink: &mut Netlink) -> Result<Vec<AttachedFilter>, BpfError> {
    let devices = netlink
        .clsact_devices()
        .map_err(BpfError::netlink("list the clsact qdiscs"))?;
    let mut attached = Vec::new();
    for ifindex in devices {
        for hook in [Hook::TcIngress, Hook::TcEgress] {
            let action = format!("list the {} filters of ifindex {ifindex}", hook.name());
            for filter in filters(netlink, ifindex, hook).map_err(BpfError::netlink(action))? {
                let program = PROGRAMS
                    .into_iter()
                    .find(|name| filter_handle(name) == filter.handle)
                    .and_then(hook::tc_program)
                    .filter(|program| hook::for_program(*program) == hook);
                if let Some(program) = program.filter(|it| filter.is_ours(*it)) {
                    attached.push(AttachedFilter {
                        program,
                        ifindex,
                        filter,
                    });
                }
            }
        }
    }
    Ok(attached)
}

/// Attaches the program to the device, atomically replacing any earlier version. The kernel replaces
/// only a filter with the request's priority and handle, so it compares the mark itself.
pub(super) fn attach(
    netlink: &mut Netlink,
    program: Program,
    ifindex: u32,
    device: &str,
    fd: BorrowedFd<'_>,
) -> Result<(), BpfError> {
    let hook = hook::for_program(program);
    let name = hook::name(program);
    let failed = |hint| {
        move |source: NetlinkError| BpfError::Attach {
            attempt: "attach",
            program: name,
            device: device.to_owned(),
            ifindex,
            hook: hook.name(),
            source: source.into(),
            hint: Some(hint),
        }
    };
    netlink.add_clsact(ifindex).map_err(failed(
        "the device needs a clsact qdisc (kernel module sch_ingress): if it has an `ingress` qdisc \
         instead, delete that qdisc (`tc qdisc del dev DEVICE ingress`)",
    ))?;
    netlink
        .set_filter(ifindex, hook, PRIORITY, filter_handle(name), fd, name)
        .map_err(failed(
            "the kernel needs the module cls_bpf, and TC priority 1 must be unused or contain only \
             BPF filters for all protocols: check `tc filter show dev DEVICE`",
        ))
}

/// Deletes the program's filter from the device. Succeeds if the filter does not exist.
pub(super) fn detach(
    netlink: &mut Netlink,
    program: Program,
    ifindex: u32,
    device: &str,
) -> Result<(), BpfError> {
    let hook = hook::for_program(program);
    let name = hook::name(program);
    let delete = |listed: Vec<Filter>, netlink: &mut Netlink| {
        let mut own = listed.into_iter().flat_map(|it| Owned::check(it, program));
        own.try_for_each(|filter| netlink.delete_filter(ifindex, hook, &filter))
    };
    filters(netlink, ifindex, hook)
        .and_then(|listed| delete(listed, netlink))
        .map_err(|source| BpfError::Attach {
            attempt: "detach",
            program: name,
            device: device.to_owned(),
            ifindex,
            hook: hook.name(),
            source: source.into(),
            hint: None,
        })
}

#[cfg(test)]
mod tests {
    use overlay_ebpf::abi::program;

    use super::*;

    #[test]
    fn filter_handles_are_stable_across_releases() {
        assert_eq!(filter_handle(program::ENDPOINT_TX), 0x6f76_6c00);
        assert_eq!(filter_handle(program::UNDERLAY_AUDIT), 0x6f76_6c05);
    }
}
