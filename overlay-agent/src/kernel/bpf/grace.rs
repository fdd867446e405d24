//! Waiting for the programs that are running.
//!
//! The kernel gives the memory of an entry that was deleted or replaced to the next one at once
//! (`bpf_mem_cache_free`, kernel/bpf/hashtab.c), while a program may still be reading it: the program
//! then sees the entry of **another key**, such as another container's network. Two CPUs show it
//! within seconds. So user space waits between freeing an entry and the next that needs memory.

use std::{
    collections::BTreeSet,
    io,
    os::fd::{AsFd as _, OwnedFd},
    sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError},
    thread,
};

use aya_obj::generated::bpf_map_type;

use super::sys;

/// One wait serves all maps of which entries were freed before it began.
struct GracePeriods {
    state: Mutex<GraceState>,
    completed: Condvar,
}

struct GraceState {
    /// Numbers of waits, from 1: the newest that has begun and the newest that has ended well.
    last_started: u64,
    last_completed: u64,
    running: BTreeSet<u64>,
    /// Entries were freed since the newest wait began.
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

    fn state(&self) -> MutexGuard<'_, GraceState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_free(&self) -> GraceCookie {
        let mut state = self.state();
        state.has_pending_frees = true;
        GraceCookie(state.last_started)
    }

    /// Does not begin a wait where another thread waits already.
    fn synchronize(
        &self,
        cookie: GraceCookie,
        wait: impl Fn() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut state = self.state();
        while state.last_completed <= cookie.0 {
            if state.running.iter().any(|number| *number > cookie.0) {
                let waited = self.completed.wait(state);
                state = waited.unwrap_or_else(PoisonError::into_inner);
                continue;
            }
            state.last_started += 1;
            state.has_pending_frees = false;
            let number = state.last_started;
            state.running.insert(number);
            drop(state);
            let waited = wait();
            state = self.state();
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

/// When an entry was freed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GraceCookie(u64);

impl GraceCookie {
    pub(super) fn now() -> Self {
        GRACE_PERIODS.record_free()
    }

    /// Returns when every program run that was under way then has ended: at once, or after some
    /// milliseconds.
    pub(super) fn synchronize(self) -> io::Result<()> {
        GRACE_PERIODS.synchronize(self, wait_for_running_programs)
    }
}

/// Waits on a thread of its own if entries were freed, so that the next write need not.
pub fn start_grace_period() {
    if GRACE_PERIODS.state().has_pending_frees {
        let spawned = thread::Builder::new()
            .name("grace".into())
            .spawn(|| GraceCookie::now().synchronize());
        // The next write waits.
        drop(spawned);
    }
}

/// Returns when every program run that was under way has ended.
///
/// The kernel promises this for an update of a map of maps (`maybe_wait_bpf_programs`,
/// kernel/bpf/syscall.c), on every configuration; membarrier(2) refuses with `nohz_full`.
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
    fn one_grace_period_covers_all_earlier_frees() {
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
    fn free_during_grace_period_needs_another_successful_one() {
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
