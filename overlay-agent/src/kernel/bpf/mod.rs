//! The BPF side of the data plane: loading, pinning, taking over, attaching, map access, counters
//! and events.
//!
//! Everything is pinned below one directory, `ROOT/v{ABI}/{maps,progs,links,object}`, so traffic goes on
//! when the agent ends, and the next agent takes it over: maps stay, programs change atomically
//! where they are attached. [`Bpf`] holds a lock on the directory; [`PinnedBpf`] only looks.
//!
//! All calls are synchronous and act on the network namespace of the calling thread.
//!
//! Minimum kernel version: 6.1.

mod attach;
mod clear;
mod clsact;
mod counted_flows;
mod counters;
mod cpus;
mod error;
mod events;
mod flow_lease;
mod generation;
mod grace;
mod hook;
mod loader;
mod lock;
#[cfg(feature = "aya-log")]
mod logs;
mod map_spec;
mod maps;
mod netlink;
mod pin_root;
mod pinned;
mod pinned_table;
mod prefixes;
mod probe;
mod services;
mod single;
mod sys;
mod table;
mod verify;

use std::{
    ops::{Deref, DerefMut},
    path::Path,
};

use self::{generation::GenerationMap, lock::PinLock};
#[cfg(feature = "aya-log")]
use overlay_core::dataplane::desired::MapSizes;

pub use self::{
    attach::TcHook,
    clear::clear,
    counted_flows::CountedFlows,
    error::{BpfError, ForeignProgram},
    events::{DropEvents, RingBufReader, enable_capture, monotonic_now},
    grace::start_grace_period,
    loader::{Loader, PreloadedPrograms},
    logs::LogReader,
    maps::{ConfigMap, Maps, MapsDigest, ObservedMaps, PeerMap, peer_underlay_ifindexes},
    netlink::NetlinkError,
    pinned::PinnedBpf,
    probe::{attach_redirect_peer_probe, is_jit_enabled, supports_decap_l3, supports_tcx},
    table::Table,
    verify::{ProgramReport, ProgramVerdict},
};
pub use overlay_protocols::config::DEFAULT_PIN_ROOT;

/// A loaded data plane that this process alone may change. It stays when the value is dropped.
#[derive(Debug)]
pub struct Bpf {
    pinned: PinnedBpf,
    generation: GenerationMap,
    /// TCX, or clsact.
    tcx: bool,
    lock: PinLock,
}

impl Bpf {
    /// Loads the data plane to a pin directory, usually [`DEFAULT_PIN_ROOT`], or takes over the one
    /// that is there. See [`Loader::load`].
    pub fn load(root: &Path, sizes: &MapSizes) -> Result<Self, BpfError> {
        Loader::new(root).sizes(*sizes).load()
    }

    /// Loads every program of the embedded object into the kernel and unloads it again.
    pub fn verify() -> Result<Vec<ProgramVerdict>, BpfError> {
        Self::verify_object(crate::bpf_object::BPF_OBJECT)
    }

    /// As [`Self::verify`], for another object.
    pub fn verify_object(object: &[u8]) -> Result<Vec<ProgramVerdict>, BpfError> {
        verify::verify(object)
    }

    /// Changes the maps: the only way to do so. When it returns, no program acts upon what it remembers of
    /// them from before, also if the change failed half-way.
    pub fn change_maps<T, E: From<BpfError>>(
        &mut self,
        change: impl FnOnce(&mut Maps) -> Result<T, E>,
    ) -> Result<T, E> {
        let changed = change(&mut self.pinned.maps);
        let advanced = self.generation.advance();
        let changed = changed?;
        advanced?;
        Ok(changed)
    }

    /// Whether TC programs are attached by TCX, and not by clsact.
    pub fn uses_tcx(&self) -> bool {
        self.tcx
    }

    /// Takes every program off its device and removes every pin.
    pub fn clear(self) -> Result<(), BpfError> {
        let Self { pinned, lock, .. } = self;
        let root = pinned.root().to_path_buf();
        drop(pinned);
        clear::clear_locked(&root, lock)
    }
}

impl Deref for Bpf {
    type Target = PinnedBpf;

    fn deref(&self) -> &PinnedBpf {
        &self.pinned
    }
}

impl DerefMut for Bpf {
    fn deref_mut(&mut self) -> &mut PinnedBpf {
        &mut self.pinned
    }
}
