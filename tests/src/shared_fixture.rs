//! A fixture that the tests of a `one_cluster*` module share.

use std::{
    sync::{Mutex, MutexGuard, Once, PoisonError, mpsc},
    thread,
};

use anyhow::{Context as _, Result};

use crate::lab::{Family, Lab};

type Cleanup = Box<dyn FnOnce() + Send>;

/// The functions that drop the fixtures when the process exits. Rust never drops a `static`.
static CLEANUPS: Mutex<Vec<Cleanup>> = Mutex::new(Vec::new());

/// A value that is built on first use, lent to one test at a time, and dropped at process exit.
///
/// ```no_run
/// # use overlay_tests::{SharedFixture, cluster::{Cluster, spec_with_containers}};
/// static CLUSTER: SharedFixture<Cluster> =
///     SharedFixture::new(|| Cluster::up(spec_with_containers(&["a", "b"])));
///
/// fn nodes_are_healthy() -> anyhow::Result<()> {
///     CLUSTER.with(|cluster| cluster.wait_until_healthy())
/// }
/// ```
///
/// A test that passes must leave the value usable for the other tests, in any order. The value is
/// built on its own thread, so tests do not inherit a namespace that the build function enters.
#[derive(Debug)]
pub struct SharedFixture<T> {
    build: fn() -> Result<T>,
    instance: Mutex<Option<Instance<T>>>,
    cleanup_registered: Once,
}

#[derive(Debug)]
struct Instance<T> {
    value: T,
    /// Keeps the thread that built `value` alive. A child process with `PR_SET_PDEATHSIG` is killed
    /// when the thread that started it exits.
    _builder: mpsc::Sender<()>,
}

impl<T: Send + 'static> SharedFixture<T> {
    pub const fn new(build: fn() -> Result<T>) -> Self {
        Self {
            build,
            instance: Mutex::new(None),
            cleanup_registered: Once::new(),
        }
    }

    /// Runs `test` with the value. If `test` fails or panics, the value is dropped, and the next
    /// test gets a new one.
    pub fn with<R>(&'static self, test: impl FnOnce(&mut T) -> Result<R>) -> Result<R> {
        self.cleanup_registered
            .call_once(|| at_exit(Box::new(move || drop(lock(&self.instance).take()))));
        let mut slot = lock(&self.instance);
        let mut instance = match slot.take() {
            Some(instance) => instance,
            None => self.instantiate().context("build the shared fixture")?,
        };
        let result = test(&mut instance.value)?;
        *slot = Some(instance);
        Ok(result)
    }

    fn instantiate(&self) -> Result<Instance<T>> {
        let build = self.build;
        let (result_sender, result) = mpsc::channel();
        let (builder, dropped) = mpsc::channel();
        thread::spawn(move || {
            let _sent = result_sender.send(build());
            let _disconnected = dropped.recv();
        });
        Ok(Instance {
            value: result.recv().context("the build function panicked")??,
            _builder: builder,
        })
    }
}

/// Defines the module `one_cluster`, with a test for each listed function. Each function receives
/// the value of the [`SharedFixture`] that precedes the list.
#[macro_export]
macro_rules! one_cluster {
    ($fixture:ident: $($test:ident),+ $(,)?) => {
        mod one_cluster {
            $(
                #[test]
                fn $test() -> ::anyhow::Result<()> {
                    super::$fixture.with(super::$test)
                }
            )+
        }
    };
}

/// One [`SharedFixture`] for each address family of the underlay.
#[derive(Debug)]
pub struct PerFamily<T> {
    ipv4: SharedFixture<T>,
    ipv6: SharedFixture<T>,
}

impl<T: Send + 'static> PerFamily<T> {
    pub const fn new(ipv4: fn() -> Result<T>, ipv6: fn() -> Result<T>) -> Self {
        Self {
            ipv4: SharedFixture::new(ipv4),
            ipv6: SharedFixture::new(ipv6),
        }
    }

    /// Like [`SharedFixture::with`], for the fixture of `family`.
    pub fn with(
        &'static self,
        family: Family,
        test: impl FnOnce(&mut T) -> Result<()>,
    ) -> Result<()> {
        let fixture = match family {
            Family::V4 => &self.ipv4,
            Family::V6 => &self.ipv6,
        };
        fixture
            .with(test)
            .with_context(|| format!("{family:?} underlay"))
    }
}

impl PerFamily<Lab> {
    /// Like [`Self::with`], but first calls [`Lab::renew_flow_leases`].
    pub fn with_fast_path(
        &'static self,
        family: Family,
        test: impl FnOnce(&mut Lab) -> Result<()>,
    ) -> Result<()> {
        self.with(family, |lab| {
            lab.renew_flow_leases()?;
            test(lab)
        })
    }
}

/// Ignores poisoning, because a test that panics leaves an empty slot.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn at_exit(cleanup: Cleanup) {
    extern "C" fn run_last_cleanup() {
        let cleanup = lock(&CLEANUPS).pop();
        // The exiting thread has already lost its thread-local variables.
        let _panicked = cleanup.map(|cleanup| thread::spawn(cleanup).join());
    }
    lock(&CLEANUPS).push(cleanup);
    // SAFETY: the handler is a function of this executable, so it is valid until the process exits.
    let status = unsafe { libc::atexit(run_last_cleanup) };
    assert_eq!(status, 0, "cannot register an exit handler");
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn value_is_kept_after_success_and_rebuilt_after_failure_or_panic() {
        static USES: SharedFixture<u32> = SharedFixture::new(|| Ok(0));
        let count = || {
            let incremented = USES.with(|uses| {
                *uses += 1;
                Ok(*uses)
            });
            incremented.unwrap()
        };
        assert_eq!([count(), count()], [1, 2]);
        USES.with::<()>(|_| bail!("failure")).unwrap_err();
        assert_eq!([count(), count()], [1, 2]);
        let panicking = thread::spawn(|| USES.with::<()>(|_| panic!("failure")));
        assert!(panicking.join().is_err());
        assert_eq!(count(), 1);
    }
}
