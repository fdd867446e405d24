//! Notices that a BPF link was detached or switched to another program.
//!
//! The kernel announces neither change. It does announce the changes of clsact filters and of XDP
//! programs without a link, so those need no watch.

use std::path::PathBuf;

use super::{
    error::BpfError,
    hook,
    pinned::{PinnedBpf, PinnedLink, open_link},
    sys::{self, LinkInfo},
};

/// A link that was attached when it was read. It holds no descriptor, which would keep the link
/// attached after other software has removed its pin.
#[derive(Debug)]
pub struct WatchedLink {
    path: PathBuf,
    program: &'static str,
    info: LinkInfo,
}

impl WatchedLink {
    /// Returns whether the link still runs the same program on the same device.
    pub fn is_intact(&self) -> bool {
        let info = self.info;
        if hook::tc_program(self.program).is_none() {
            let link = open_link(self.path.clone(), self.program);
            return link.is_ok_and(|it| it.is_some_and(|it| it.info == info && info.ifindex != 0));
        }
        let chain = sys::query_chain(info.ifindex, info.attach_type).unwrap_or_default();
        (chain.iter()).any(|it| (it.link, it.program) == (info.id, info.program))
    }
}

impl PinnedBpf {
    /// Returns the pinned links that are attached to a device.
    pub fn watch_links(&self) -> Result<Vec<WatchedLink>, BpfError> {
        let watch = |link: PinnedLink| WatchedLink {
            path: link.path,
            program: link.program,
            info: link.info,
        };
        let links = self.links()?.into_iter().map(watch);
        Ok(links.filter(WatchedLink::is_intact).collect())
    }
}
