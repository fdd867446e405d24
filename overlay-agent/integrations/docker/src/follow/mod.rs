//! Makes the cluster follow a Docker Swarm: its members are the swarm's nodes, and its managers are
//! the swarm's managers.
//!
//! | Module | Runs on | Purpose |
//! |---|---|---|
//! | [`plan`], [`problems`], [`progress`] | | Decide what changes and what to report, without I/O |
//! | [`addresses`] | | Chooses the member's and the managers' addresses, without I/O |
//! | [`rows`], [`keys`] | | Define the stored state and the derived keys, without I/O |
//! | [`state`] | All hosts | Reads the swarm and the cluster |
//! | [`own_address`] | All hosts | Reads this host's addresses |
//! | [`messages`] | All hosts | Delivers a message to one swarm node |
//! | [`member`] | All hosts | Joins the cluster, and installs the plugin |
//! | [`admission`] | Managers | Admits only the swarm's nodes |
//! | [`records`] | Swarm managers | Keeps the join token and a backup in the swarm |
//! | [`commands`] | Swarm managers | Starts and stops following the swarm |
//! | [`coordinator`] | One manager of both | Invites, promotes, demotes and evicts |
//! | [`recovery`] | One swarm manager | Restores a cluster whose managers are lost |
//! | [`early_driver`] | A restored swarm manager | Lets the swarm start without the plugin |

/// Like `anyhow::bail`, but keeps the text after `{REMEDY}` apart as the remedy.
macro_rules! refuse {
    ($($text:tt)*) => {
        return Err(overlay_api::ApiError::conflict(&format_args!($($text)*)).into())
    };
}

/// Calls [`refuse`] unless a condition holds.
macro_rules! require {
    ($condition:expr, $($text:tt)*) => {
        let holds: bool = $condition;
        if !holds {
            refuse!($($text)*);
        }
    };
}

mod addresses;
mod admission;
pub mod commands;
mod coordinator;
pub mod early_driver;
mod keys;
mod member;
pub mod messages;
mod own_address;
mod plan;
pub mod problems;
mod progress;
pub mod records;
mod recovery;
mod rows;
mod state;

use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use tokio::time::{Instant, sleep};

pub use self::admission::SwarmAdmission;
use self::{
    coordinator::Coordinator,
    member::MemberSync,
    own_address::DataPathCheck,
    plan::Swarm,
    problems::MissingNodes,
    records::Directory,
    recovery::Recovery,
    rows::{Announcement, Binding},
};
use crate::Driver;

/// The intervals between passes: while work remains, on a host in a swarm, and on other hosts.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const RESYNC_INTERVAL: Duration = Duration::from_secs(5);
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum pause between passes. It coalesces bursts of events.
const EVENT_DELAY: Duration = Duration::from_millis(200);
/// Maximum age of the cached role of this host in a swarm, unless Docker has reported an event.
const INFO_TTL: Duration = Duration::from_secs(10);
/// The sources under which this module reports problems.
const SYNC_SOURCE: &str = "swarm sync";
const NODES_SOURCE: &str = "swarm nodes";
const LOCK_SOURCE: &str = "swarm autolock";
const DATA_PATH_SOURCE: &str = "swarm data path";

/// Follows this host's swarm.
pub async fn run(driver: Arc<Driver>, admission: Arc<SwarmAdmission>) {
    loop {
        let follower = Follower::default().run(&driver, &admission);
        driver.event_stream.while_open(follower).await;
        clear_problems(
            &driver,
            &[SYNC_SOURCE, NODES_SOURCE, LOCK_SOURCE, DATA_PATH_SOURCE],
        );
    }
}

/// Waits for a change of the members or, with `any_change`, of the cluster state.
async fn cluster_changed(driver: &Driver, any_change: bool) {
    let Some(mut views) = driver.agent.subscribe_views() else {
        return pending().await;
    };
    let before = views.borrow().clone();
    let _has_stopped = views
        .wait_for(|it| it.version != before.version && (any_change || it.peers != before.peers))
        .await
        .is_err();
}

fn clear_problems(driver: &Driver, sources: &[&'static str]) {
    for source in sources {
        driver.agent.problems.set_problem(source, None);
    }
}

/// The state for one run of the Docker daemon.
#[derive(Default)]
struct Follower {
    member: MemberSync,
    coordinator: Option<Coordinator>,
    recovery: Recovery,
    missing: MissingNodes,
    data_path: DataPathCheck,
    /// Whether Docker has reported an event since the messages were last read.
    has_event: bool,
}

impl Follower {
    async fn run(mut self, driver: &Driver, admission: &SwarmAdmission) -> Infallible {
        let (mut pause, mut failing_since) = (BUSY_INTERVAL, None);
        loop {
            let waiting_since = Instant::now();
            let changed = cluster_changed(driver, self.coordinator.is_some());
            // The first notification means that the event stream is open.
            tokio::select! {
                () = driver.swarm.follow.notified() => self.has_event = true,
                () = changed, if pause != IDLE_INTERVAL => {}
                () = sleep(pause) => {}
            }
            // Every container can cause events, and each event costs an expensive request.
            let spacing = if pause == IDLE_INTERVAL {
                3 * BUSY_INTERVAL
            } else {
                BUSY_INTERVAL
            };
            sleep(EVENT_DELAY.max(spacing.saturating_sub(waiting_since.elapsed()))).await;
            pause = match self.sync(driver, admission).await {
                Ok(pause) => {
                    failing_since = None;
                    clear_problems(driver, &[SYNC_SOURCE]);
                    pause
                }
                Err(error) => {
                    tracing::debug!("failed to follow the swarm: {error:#}");
                    let failing = failing_since.get_or_insert_with(Instant::now).elapsed();
                    let problem = Some(problems::sync_failed(&error));
                    driver.agent.problems.set_problem(SYNC_SOURCE, problem);
                    (failing / 4).clamp(BUSY_INTERVAL, 2 * RESYNC_INTERVAL)
                }
            };
        }
    }

    /// Runs one pass, and returns the delay until the next one.
    async fn sync(&mut self, driver: &Driver, admission: &SwarmAdmission) -> Result<Duration> {
        let max_age = if self.has_event {
            EVENT_DELAY
        } else {
            INFO_TTL
        };
        let info = match driver.swarm_info(max_age).await {
            Ok(info) if info.is_active() => info,
            other => {
                *self = Self::default();
                clear_problems(driver, &[NODES_SOURCE, LOCK_SOURCE, DATA_PATH_SOURCE]);
                driver.agent.announce(&Announcement::default());
                // A host that is joining a swarm may already have received its invitation.
                self.has_event = true;
                let is_joining = other.map_or(true, |it| it.is_pending());
                return Ok(if is_joining {
                    BUSY_INTERVAL
                } else {
                    IDLE_INTERVAL
                });
            }
        };
        if self.has_event {
            self.data_path.on_event();
        }
        let unused = self.data_path.run(driver, &info).await;
        driver.agent.problems.set_problem(DATA_PATH_SOURCE, unused);
        let mut received = Ok(());
        if std::mem::take(&mut self.has_event) {
            received = self.member.receive(driver, &info.node_id).await;
            self.has_event = received.is_err();
        }
        // Docker reports a swarm without a leader itself, and the cluster must keep working then.
        let swarm = match info.managed_swarm() {
            Some(_) => state::read_swarm(&driver.docker, &info.node_id).await.ok(),
            None => None,
        };
        let directory = match &swarm {
            Some(swarm) => records::read::<Directory>(&driver.docker, &swarm.key).await,
            None => Ok(None),
        };
        if directory.is_err() {
            // The plugin does not depend on the swarm's records.
            self.member.announce(driver, &info).await?;
        }
        let directory = directory?;
        if self
            .member
            .has_just_left(driver, directory.as_ref())
            .await?
        {
            return Ok(BUSY_INTERVAL);
        }
        let mut managed = Ok(false);
        if let Some(swarm) = &swarm {
            managed = match self
                .recovery
                .sync(driver, &info, swarm, directory.as_ref())
                .await
            {
                Ok(true) => return Ok(BUSY_INTERVAL),
                Ok(false) => self.manage(driver, swarm, directory.as_ref()).await,
                failed => failed,
            };
        } else {
            (self.coordinator, self.recovery) = (None, Recovery::default());
            clear_problems(driver, &[NODES_SOURCE, LOCK_SOURCE]);
        }
        let record = swarm.as_ref().zip(directory.as_ref());
        let joined = self.member.sync(driver, admission, &info, record).await;
        let is_busy = managed? | joined?;
        received?;
        Ok(if is_busy {
            BUSY_INTERVAL
        } else {
            RESYNC_INTERVAL
        })
    }

    /// Does the work of a swarm manager. Returns whether work remains.
    async fn manage(
        &mut self,
        driver: &Driver,
        swarm: &Swarm,
        directory: Option<&Directory>,
    ) -> Result<bool> {
        let agent = &driver.agent;
        let coordinator = self.coordinator.take();
        let Some(cluster) = agent.read_cluster() else {
            clear_problems(driver, &[NODES_SOURCE, LOCK_SOURCE]);
            return Ok(false);
        };
        let missing = self.missing.update(&cluster, swarm, Instant::now());
        agent.problems.set_problem(NODES_SOURCE, missing);
        let is_unlocked = cluster.follows(swarm) && agent.lacks_autolock_of(swarm).await;
        agent
            .problems
            .set_problem(LOCK_SOURCE, is_unlocked.then(problems::keys_unlocked));
        let Some(quorum) = agent.current.quorum().filter(|_| cluster.follows(swarm)) else {
            return Ok(false);
        };
        // A manager of both needs no proof of its node.
        if cluster.node_of(cluster.own) != Some(&swarm.own) {
            agent
                .bind(cluster.own, Some(&Binding::new(&swarm.id, &swarm.own)))
                .await?;
            return Ok(true);
        }
        if plan::coordinator(&cluster, swarm, quorum.leader) != Some(cluster.own) {
            return Ok(false);
        }
        ensure!(
            directory.is_none_or(|it| it.cluster == cluster.id),
            "another cluster has taken over the swarm"
        );
        let coordinator = self.coordinator.insert(match coordinator {
            Some(running) => running,
            None => Coordinator::start(driver).await?,
        });
        coordinator
            .sync(driver, (&cluster, swarm), directory, &quorum.voters)
            .await
    }
}
