//! A thread that keeps the [`ForeignState`] of one [`Backend`] current, and changes its accept rules
//! on request.

use std::{collections::BTreeSet, sync::Arc, thread, time::Duration};

use overlay_dataplane::{firewall::egress::EgressPath, objects::ForeignChain};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until, timeout},
};

use super::state::{self, Backend, ForeignState};
use crate::{FirewallError, packet_copies::CopySource};

/// Interval at which the rules are read again without a detected change.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Bounds of the pause after reading the rules. The pause is as long as the reading took, so that
/// a stream of changes cannot keep the thread busy.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(400);
/// Maximum wait for a result that the caller cannot do without.
const RESULT_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum wait for the first accept rule of a kind of traffic. A new container's first packets
/// may need that rule.
const FIRST_RULE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum wait for the first search for copying rules. Without the wait, every start of the agent
/// would turn GSO off for a moment.
const FIRST_SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum wait for a change after the previous one failed. The previous error is reported if the
/// result takes longer.
const RETRY_TIMEOUT: Duration = Duration::from_millis(50);

/// Whether a call waits for the thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    /// The result reflects all changes before the call.
    UntilDone,
    /// The call uses the latest report, and accept rules are repaired in the background.
    OnlyIfNeeded,
}

#[derive(Debug, Clone, Default)]
struct Request {
    /// Grows with each request.
    number: u64,
    paths: Vec<EgressPath>,
    accepts: BTreeSet<ForeignChain>,
    /// The number of the request that last set `accepts`, or 0.
    accepts_number: u64,
    /// Whether the thread must follow the rules that copy packets.
    follows_copies: bool,
}

#[derive(Debug, Clone, Default)]
struct Report {
    /// The number of the last completed request.
    number: u64,
    /// The last state that could be read.
    state: Option<ForeignState>,
    /// The latest result of [`Backend::copy_source`], or `None` before the first search.
    copy_source: Option<Option<CopySource>>,
    /// The latest result of [`Backend::is_unused`].
    is_unused: bool,
    read_error: Option<Arc<FirewallError>>,
    write_error: Option<Arc<FirewallError>>,
}

type Serve = fn(watch::Receiver<Request>, watch::Sender<Report>, Arc<Notify>);

#[derive(Debug)]
pub(super) struct Worker {
    name: &'static str,
    serve: Serve,
    requests: watch::Sender<Request>,
    /// `None` until the thread has started.
    reports: Mutex<Option<watch::Receiver<Report>>>,
    changed: Arc<Notify>,
}

impl Worker {
    /// `changed` is notified when the state changes, and after each change of the accept rules.
    pub(super) fn new<B: Backend>(name: &'static str, changed: Arc<Notify>) -> Self {
        Self {
            name,
            serve: serve::<B>,
            requests: watch::Sender::new(Request::default()),
            reports: Mutex::new(None),
            changed,
        }
    }

    pub(super) fn set_egress_paths(&self, paths: &[EgressPath]) {
        if self.requests.borrow().paths != paths {
            self.request(|request| request.paths = paths.to_vec());
        }
    }

    /// Makes the thread read an unused firewall again if `is_in_use`. Does not call `is_in_use` while the
    /// thread follows the firewall or handles a request.
    pub(super) fn wake_if(&self, is_in_use: impl FnOnce() -> bool) {
        let latest = self.requests.borrow().number;
        let is_asleep = (self.reports.lock().as_ref()).is_some_and(|reports| {
            let report = reports.borrow();
            report.is_unused && report.number == latest
        });
        if is_asleep && is_in_use() {
            self.request(|_| {});
        }
    }

    pub(super) async fn state(&self, wait: Wait) -> Result<ForeignState, FirewallError> {
        let mut report = self.reports()?.borrow().clone();
        if wait == Wait::UntilDone || report.state.is_none() {
            report = self.result(self.request(|_| {})).await?;
            shared(report.read_error.take())?;
        }
        let mut state = report.state.unwrap_or_default();
        let request = self.requests.borrow();
        // A change in progress counts as done, so that the reconciler does not repeat it.
        if request.accepts_number > report.number && report.write_error.is_none() {
            state.accepts.clone_from(&request.accepts);
            state.displaced.clear();
        }
        Ok(state)
    }

    /// Returns a reason why the rules may copy packets. Rules that have not been read count as such a
    /// reason.
    pub(super) async fn copy_source(&self, wait: Wait) -> Option<CopySource> {
        let is_first = !self.requests.borrow().follows_copies;
        let search = || self.result(self.request(|request| request.follows_copies = true));
        let report = match wait {
            Wait::UntilDone => search().await.ok(),
            Wait::OnlyIfNeeded if is_first => {
                let searched = timeout(FIRST_SEARCH_TIMEOUT, search()).await;
                searched.ok().and_then(Result::ok)
            }
            Wait::OnlyIfNeeded => self.reports().ok().map(|it| it.borrow().clone()),
        };
        let searched = report.and_then(|it| it.copy_source);
        searched.unwrap_or(Some(CopySource::Unreadable("firewall rules")))
    }

    /// Returns whether the latest report has a reason why the rules may copy packets.
    pub(super) fn reports_copy_source(&self) -> bool {
        let reports = self.reports.lock();
        (reports.as_ref()).is_some_and(|it| matches!(it.borrow().copy_source, Some(Some(_))))
    }

    pub(super) async fn set_accepts(
        &self,
        desired: BTreeSet<ForeignChain>,
        wait: Wait,
    ) -> Result<(), FirewallError> {
        let state = self.state(wait).await?;
        if state.accepts == desired && state.displaced.is_empty() {
            return Ok(());
        }
        let installed = || state.accepts.iter().chain(&state.displaced);
        let has_first_rule =
            (desired.iter()).any(|new| installed().all(|it| it.traffic != new.traffic));
        let last_error = self.reports()?.borrow().write_error.clone();
        let number = self.request(|request| {
            request.accepts = desired;
            request.accepts_number = request.number;
        });
        let limit = match wait {
            Wait::UntilDone => return shared(self.result(number).await?.write_error),
            Wait::OnlyIfNeeded if last_error.is_some() => RETRY_TIMEOUT,
            Wait::OnlyIfNeeded if has_first_rule => FIRST_RULE_TIMEOUT,
            Wait::OnlyIfNeeded => return Ok(()),
        };
        match timeout(limit, self.result(number)).await {
            Ok(report) => shared(report?.write_error),
            Err(_) => shared(last_error),
        }
    }

    /// Sends a request, and returns its number.
    fn request(&self, modify: impl FnOnce(&mut Request)) -> u64 {
        self.requests.send_modify(|request| {
            request.number += 1;
            modify(request);
        });
        self.requests.borrow().number
    }

    /// Waits for the report on a request.
    async fn result(&self, number: u64) -> Result<Report, FirewallError> {
        let mut reports = self.reports()?;
        let done = reports.wait_for(|report| report.number >= number);
        match timeout(RESULT_TIMEOUT, done).await {
            Ok(Ok(report)) => Ok(report.clone()),
            Ok(Err(_)) => Err(self.failure("has exited")),
            Err(_) => Err(self.failure("does not respond")),
        }
    }

    /// Returns the thread's reports. Starts the thread if it is not running.
    fn reports(&self) -> Result<watch::Receiver<Report>, FirewallError> {
        let mut slot = self.reports.lock();
        if let Some(reports) = slot.as_ref().filter(|it| it.has_changed().is_ok()) {
            return Ok(reports.clone());
        }
        let (sender, reports) = watch::channel(Report::default());
        let (serve, requests, changed) =
            (self.serve, self.requests.subscribe(), self.changed.clone());
        let thread = thread::Builder::new().name(self.name.to_owned());
        match thread.spawn(move || serve(requests, sender, changed)) {
            Ok(_) => Ok(slot.insert(reports).clone()),
            Err(error) => Err(self.failure(&format!("cannot start: {error}"))),
        }
    }

    fn failure(&self, reason: &str) -> FirewallError {
        FirewallError::Worker {
            firewall: self.name,
            reason: reason.to_owned(),
        }
    }
}

fn shared(error: Option<Arc<FirewallError>>) -> Result<(), FirewallError> {
    error.map_or(Ok(()), |error| Err(FirewallError::Shared(error)))
}

/// Runs until the [`Worker`] is dropped.
fn serve<B: Backend>(
    requests: watch::Receiver<Request>,
    reports: watch::Sender<Report>,
    changed: Arc<Notify>,
) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    match runtime {
        Ok(runtime) => runtime.block_on(run::<B>(requests, reports, changed)),
        Err(error) => tracing::error!(%error, "cannot monitor the host's firewall"),
    }
}

async fn run<B: Backend>(
    mut requests: watch::Receiver<Request>,
    reports: watch::Sender<Report>,
    changed: Arc<Notify>,
) {
    let mut report = Report::default();
    let mut backend = loop {
        report.number = requests.borrow_and_update().number;
        match B::open(changed.clone()) {
            Ok(backend) => break backend,
            Err(error) => report.read_error = Some(Arc::new(error)),
        }
        reports.send_replace(report.clone());
        if requests.changed().await.is_err() {
            return;
        }
    };
    report = Report::default();
    let mut resync_at = Instant::now();
    loop {
        let started = Instant::now();
        let request = requests.borrow_and_update().clone();
        if request.number != report.number || started >= resync_at {
            backend.invalidate();
            resync_at = started + RESYNC_INTERVAL;
        }
        let is_news = handle(&mut backend, &request, &mut report);
        if report.read_error.is_some() {
            resync_at = Instant::now() + RETRY_DELAY;
        }
        reports.send_replace(report.clone());
        if is_news {
            changed.notify_one();
        }
        let pause = started.elapsed().clamp(MIN_PAUSE, MAX_PAUSE);
        tokio::select! {
            requested = requests.changed() => if requested.is_err() {
                return;
            },
            () = sleep_until(resync_at) => {}
            () = async {
                sleep(pause).await;
                backend.changed().await;
            }, if !report.is_unused => {}
        }
    }
}

/// Updates `report`, and returns whether the reconciler must check the firewall again.
fn handle(backend: &mut impl Backend, request: &Request, report: &mut Report) -> bool {
    let mut has_changed = false;
    if request.accepts_number > report.number {
        let error = state::write(backend, &request.accepts).err();
        // The reconciler retries a failed change by itself, after a delay.
        has_changed = error.is_none() || report.write_error.is_none();
        report.write_error = error.map(Arc::new);
    }
    report.number = request.number;
    match state::read(backend, &request.paths) {
        Ok(state) => {
            has_changed |= report.state.as_ref() != Some(&state);
            report.state = Some(state);
            report.read_error = None;
        }
        Err(error) => {
            if report.read_error.is_none() {
                tracing::warn!(%error, "failed to read the host's firewall rules; retrying");
            }
            report.read_error = Some(Arc::new(error));
        }
    }
    report.is_unused = backend.is_unused();
    // This comes last, because the steps above consume notifications.
    if request.follows_copies {
        let searched = Some(backend.copy_source());
        has_changed |= report.copy_source != searched;
        report.copy_source = searched;
    }
    has_changed
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use overlay_dataplane::firewall::{Table, UnlistedChain};

    use super::*;
    use crate::foreign::state::Overview;

    static HAS_TABLE: AtomicBool = AtomicBool::new(false);

    /// A firewall without chains, which is in use while [`HAS_TABLE`] is set.
    struct Optional {
        has_table: bool,
    }

    impl Backend for Optional {
        fn open(_: Arc<Notify>) -> Result<Self, FirewallError> {
            Ok(Self { has_table: false })
        }

        fn is_unused(&self) -> bool {
            !self.has_table
        }

        async fn changed(&mut self) {
            std::future::pending().await
        }

        fn invalidate(&mut self) {}

        fn overview(&mut self) -> Result<Overview, FirewallError> {
            self.has_table = HAS_TABLE.load(Ordering::SeqCst);
            Ok(Overview::default())
        }

        fn copy_source(&mut self) -> Option<CopySource> {
            None
        }

        fn evaluate<T>(
            &mut self,
            _: &ForeignChain,
            _: impl Fn(&Table) -> Result<T, UnlistedChain>,
        ) -> Result<T, FirewallError> {
            unreachable!("there is no chain")
        }

        fn replace_accept_rule(&mut self, _: &ForeignChain, _: bool) -> Result<(), FirewallError> {
            unreachable!("there is no chain")
        }
    }

    #[tokio::test]
    async fn caller_polls_a_firewall_only_while_it_is_unused() -> Result<(), FirewallError> {
        let worker = Worker::new::<Optional>("test", Arc::default());
        worker.wake_if(|| panic!("the caller polls before the first report"));
        // The second round follows the removal of the last table.
        for _ in 0..2 {
            HAS_TABLE.store(false, Ordering::SeqCst);
            worker.state(Wait::UntilDone).await?;
            let before = worker.requests.borrow().number;
            worker.wake_if(|| false);
            HAS_TABLE.store(true, Ordering::SeqCst);
            worker.wake_if(|| true);
            assert_eq!(worker.requests.borrow().number, before + 1);
            worker.wake_if(|| panic!("the caller polls during a request"));
            worker.result(before + 1).await?;
            worker.wake_if(|| panic!("the caller polls a firewall that is in use"));
        }
        Ok(())
    }
}
