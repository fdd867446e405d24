//! Grace periods: waiting until all BPF program invocations in progress have finished.
//!
//! The kernel immediately reuses the memory of a deleted or replaced hash map entry
//! (`bpf_mem_cache_free`, kernel/bpf/hashtab.c), even if a BPF program is still reading it. The
//! program then sees the value of **another key**, such as another container's network. With two
//! CPUs, this race reproduces within seconds. User space therefore waits for a grace period between
//! freeing an entry and allocating the next one.

use std::{
    collections::BTreeSet,
    io,
    os::fd::{AsFd as _, OwnedFd},
    sync::OnceLock,
    thread,
};

use aya_obj::generated::bpf_map_type;
use parking_lot::{Condvar, Mutex};

use super::sys;

/// Tracks grace periods for all maps. One grace period covers every entry that was freed before it
/// started.
struct GracePeriods {
    state: Mutex<GraceState>,
    completed: Condvar,
}

struct GraceState {
    /// Sequence number of the most recently started grace period, counting from 1. `last_completed`
    /// is the highest number that has completed successfully.
    last_started: u64,
    last_completed: u64,
    running: BTreeSet<u64>,
    /// Whether entries were freed since the latest grace period started.
    has_pending_frees: bool,
}

impl GracePeriods {
    const fn new() -> Self {
        Self {
            state: Mutex::new(GraceState {
                last_started: 0,
                last_completed: 0,
                running: BTreeSet::new(),
                has_pending_frees: false,
            }),
            completed: Condvar::new(),
        }
    }

    fn record_free(&self) -> GraceCookie {
        let mut state = self.state.lock();
        state.has_pending_frees = true;
        GraceCookie(state.last_started)
    }

    /// Blocks until a grace period that started after `cookie` has completed. Calls `wait` only if
    /// no other thread is already running such a grace period.
    fn synchronize(
        &self,
        cookie: GraceCookie,
        wait: impl Fn() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        while state.last_completed <= cookie.0 {
            if state.running.iter().any(|number| *number > cookie.0) {
                self.completed.wait(&mut state);
                continue;
            }
            state.last_started += 1;
            state.has_pending_frees = false;
            let number = state.last_started;
            state.running.insert(number);
            drop(state);
            let waited = wait();
            state = self.state.lock();
            state.running.remove(&number);
            if waited.is_ok() {
                state.last_completed = state.last_completed.max(number);
            }
            self.completed.notify_all();
            waited?;
        }
        Ok(())
    }
}

static GRACE_PERIODS: GracePeriods = GracePeriods::new();

/// Records when a map entry was freed, as the number of the last grace period started before then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GraceCookie(u64);

impl GraceCookie {
    pub(super) fn now() -> Self {
        GRACE_PERIODS.record_free()
    }

    /// Blocks until all BPF program invocations that were in progress when the cookie was created
    /// have finished. This takes a few milliseconds, unless a grace period has already elapsed.
    pub(super) fn synchronize(self) -> io::Result<()> {
        GRACE_PERIODS.synchronize(self, wait_for_running_programs)
    }
}

/// Starts a grace period on a background thread if entries were freed, so that the next map write
/// does not have to wait.
pub fn start_grace_period() {
    if GRACE_PERIODS.state.lock().has_pending_frees {
        let spawned = thread::Builder::new()
            .name("grace".into())
            .spawn(|| GraceCookie::now().synchronize());
        // If spawning fails, the next map write waits for the grace period itself.
        drop(spawned);
    }
}

/// Blocks until all BPF program invocations in progress have finished.
///
/// Updating a map of maps guarantees this on every kernel configuration (`maybe_wait_bpf_programs`,
/// kernel/bpf/syscall.c). membarrier(2) is unsuitable because it fails with `nohz_full`.
fn wait_for_running_programs() -> io::Result<()> {
    static MAPS: OnceLock<SyncMaps> = OnceLock::new();
    let maps = match MAPS.get() {
        Some(maps) => maps,
        None => {
            let maps = SyncMaps::create()?;
            MAPS.get_or_init(|| maps)
        }
    };
    sys::map_of_maps_set(maps.outer.as_fd(), maps.inner.as_fd())
}

struct SyncMaps {
    outer: OwnedFd,
    inner: OwnedFd,
}

impl SyncMaps {
    fn create() -> io::Result<Self> {
        let inner = sys::map_create(bpf_map_type::BPF_MAP_TYPE_ARRAY, None)?;
        let outer = sys::map_create(
            bpf_map_type::BPF_MAP_TYPE_ARRAY_OF_MAPS,
            Some(inner.as_fd()),
        )?;
        Ok(Self { outer, inner })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn one_bpf_grace_period_covers_all_previously_freed_entries() {
        let (periods, count) = (GracePeriods::new(), Cell::new(0));
        let wait = || {
            count.set(count.get() + 1);
            Ok(())
        };
        let (first, second) = (periods.record_free(), periods.record_free());
        periods.synchronize(first, wait).unwrap();
        periods.synchronize(second, wait).unwrap();
        assert_eq!(count.get(), 1);
        periods.synchronize(periods.record_free(), wait).unwrap();
        assert_eq!(count.get(), 2);
    }

    #[test]
    fn entry_freed_during_grace_period_waits_for_next_successful_grace_period() {
        let periods = GracePeriods::new();
        let first = periods.record_free();
        let during_wait = Cell::new(None);
        periods
            .synchronize(first, || {
                during_wait.set(Some(periods.record_free()));
                Ok(())
            })
            .unwrap();
        let fail = || Err(io::ErrorKind::OutOfMemory.into());
        let during_wait = during_wait.get().unwrap();
        periods.synchronize(during_wait, fail).unwrap_err();
        periods.synchronize(during_wait, fail).unwrap_err();
        periods.synchronize(during_wait, || Ok(())).unwrap();
        periods.synchronize(during_wait, fail).unwrap();
    }
}
