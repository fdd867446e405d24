//! Handles `overlay init --swarm` and `overlay leave --swarm`.

use std::{collections::BTreeSet, time::Duration};

use anyhow::Result;
use overlay_api::{
    ApiError, Code, REMEDY,
    calls::Taker,
    cluster::{InitRequest, Initialised, LeaveRequest, RotateToken},
    orchestrator::Following,
};
use overlay_api_server::Backend as _;
use overlay_cluster::{id::NodeId, identity::Role, replicated::row_error::check_min_release};
use overlay_handlers::agent::cluster::roster::MembershipState;
use tokio::time::{Instant, sleep};

use super::{
    INFO_TTL,
    member::refuse_other_cluster,
    own_address::{self, DataPathCheck},
    plan::{self, Cluster, Swarm},
    progress::describe,
    records::{self, Directory, SavedState},
    recovery,
    rows::{Binding, Followed},
    state::read_swarm,
};
use crate::{Driver, Scope, client::swarm_queries::SwarmInfo};

/// The first release whose managers admit only the nodes of the swarm.
const MIN_RELEASE: (u32, u32) = (0, 7);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of polls while this host joins or restores the swarm's existing cluster.
const MAX_POLLS: u32 = 180;

/// Converts an error for the API, and keeps the code of an [`ApiError`].
pub fn to_api_error(error: anyhow::Error) -> ApiError {
    let code = error.downcast_ref().map(|it: &ApiError| it.code);
    ApiError::from_error(code.unwrap_or(Code::Conflict), &format_args!("{error:#}"))
}

async fn managed_swarm(driver: &Driver) -> Result<(SwarmInfo, Swarm)> {
    let info = match driver.swarm_info(Duration::ZERO).await {
        Ok(info) => info,
        Err(error) => refuse!("{error}{REMEDY}start Docker on this host"),
    };
    require!(
        !info.is_locked(),
        "this host's swarm is locked{REMEDY}run `docker swarm unlock`"
    );
    require!(
        info.is_active(),
        "this host is not in a Docker Swarm{REMEDY}run `docker swarm init` first"
    );
    match read_swarm(&driver.docker, &info.node_id).await {
        Ok(swarm) => Ok((info, swarm)),
        Err(_) if !info.control_available => refuse!(
            "this host is a worker of its swarm{REMEDY}run the command on a manager of the swarm"
        ),
        Err(error) => refuse!("cannot read the swarm: {error}{REMEDY}check `docker node ls`"),
    }
}

fn read_cluster(driver: &Driver) -> Result<Cluster> {
    driver.agent.current.runtime()?;
    Ok(driver
        .agent
        .read_cluster()
        .ok_or_else(ApiError::not_member)?)
}

/// Makes a cluster follow this host's swarm. Creates the cluster with `request`, unless this host
/// or the swarm has one.
pub async fn follow(driver: &Driver, mut request: InitRequest) -> Result<Following> {
    require!(
        driver.scope != Scope::Off,
        "the Docker network driver is disabled{REMEDY}set `docker.enabled = true` in the \
         configuration file, and restart the agent"
    );
    let (info, swarm) = managed_swarm(driver).await?;
    if request.advertise.is_empty() {
        let mut candidates = own_address::candidates(driver, &info).await?;
        candidates.listen = request.listen.map(|it| it.ip()).or(candidates.listen);
        request.advertise.extend(candidates.for_first_manager());
    }
    let (agent, mut warnings) = (&driver.agent, Vec::new());
    let (generation, mut stored) =
        records::read_with_generation::<Directory>(&driver.docker, &swarm.key).await?;
    let is_unreadable = generation != 0 && stored.is_none();
    if let Some(directory) = &stored
        && is_beyond_recovery(driver, directory, &swarm)
    {
        let backup = records::read::<SavedState>(&driver.docker, &swarm.key).await?;
        stored = stored.filter(|_| backup.is_some());
    }
    if let Some(directory) = &stored {
        wait_for_membership(driver, directory).await?;
    } else if let Some(cluster) = abandoned_cluster(driver, &swarm).await? {
        if cluster.is_manager() {
            recovery::restore(driver, &info, &swarm, Some(&cluster)).await?;
        } else {
            // The old cluster still carries traffic, so an invalid option must not remove it.
            agent.check_init(&request).await?;
            agent.api().leave(LeaveRequest { force: true }).await?;
            warnings.push(format!(
                "cluster {} has lost its managers, so a new cluster replaces it: apply the network \
                 policies again",
                cluster.id
            ));
        }
    }
    if agent.current.membership_state() == MembershipState::Evicted {
        agent.api().leave(LeaveRequest { force: true }).await?;
    }
    let mut created = None;
    if agent.current.membership_state() == MembershipState::NotMember {
        created = Some(create(driver, (&swarm, generation), request).await?);
        if is_unreadable {
            let warning = "the swarm's manager token has changed since the backup of an earlier \
                           cluster, so a new cluster replaces that one: apply the network policies \
                           again";
            warnings.push(warning.into());
        }
    } else {
        if has_settings(&request) {
            warnings.push("the cluster already exists, so the other options have no effect".into());
        }
        if !read_cluster(driver)?.follows(&swarm) {
            adopt(driver, (&swarm, generation)).await?;
        }
    }
    let mut following = describe(&read_cluster(driver)?, &swarm, |it| {
        agent.announcement_of(it)
    });
    following.warnings = warnings;
    if let Some(created) = created {
        following.is_new = true;
        (following.unlock_key, following.cluster_key) = (created.unlock_key, created.cluster_key);
    }
    if let Some(problem) = DataPathCheck::default().run(driver, &info).await {
        let warning = format!("{}: {}", problem.message, problem.remedy);
        following.warnings.push(warning);
    }
    if agent.lacks_autolock_of(&swarm).await {
        let warning = "the swarm has autolock, but the overlay's keys on this host do not: run \
                       `overlay autolock on` on each manager";
        following.warnings.push(warning.into());
    }
    Ok(following)
}

fn has_settings(request: &InitRequest) -> bool {
    request.autolock
        || request.key_rotation_interval_seconds.is_some()
        || !request.subnet_pools.is_empty()
        || request.vxlan_port.is_some()
        || request.store.is_some()
        || !request.labels.is_empty()
}

/// Returns whether the cluster in `directory` would need a backup to get a manager again.
fn is_beyond_recovery(driver: &Driver, directory: &Directory, swarm: &Swarm) -> bool {
    let is_member = driver
        .agent
        .read_cluster()
        .is_some_and(|it| it.id == directory.cluster);
    let own = directory
        .manager_nodes
        .iter()
        .filter(|(_, node)| !is_member && node.as_ref() == Some(&swarm.own));
    let wiped = own.map(|(id, _)| *id).collect();
    plan::restorer(&directory.manager_nodes, swarm, &wiped).is_some()
}

/// Returns this host's cluster if it has followed a swarm, and its managers are gone.
async fn abandoned_cluster(driver: &Driver, swarm: &Swarm) -> Result<Option<Cluster>> {
    let is_abandoned = |it: &Cluster| {
        let is_gone = !it.follows(swarm)
            || plan::restorer(&it.manager_nodes(), swarm, &BTreeSet::new()).is_some();
        it.has_lost_managers && !it.followed.swarm.is_empty() && is_gone
    };
    let Some(cluster) = driver.agent.read_cluster().filter(is_abandoned) else {
        return Ok(None);
    };
    if !cluster.follows(swarm) {
        check_no_other_swarm(driver, &cluster).await?;
    }
    sleep(recovery::DELAY).await;
    Ok(driver.agent.read_cluster().filter(is_abandoned))
}

/// Waits until the background task has joined or restored the cluster that the swarm already has.
async fn wait_for_membership(driver: &Driver, directory: &Directory) -> Result<()> {
    for _ in 0..MAX_POLLS {
        match driver.agent.read_cluster() {
            Some(cluster) if cluster.id == directory.cluster => return Ok(()),
            Some(cluster) if !cluster.has_lost_managers => {
                return refuse_other_cluster(directory.cluster, cluster.id);
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    }
    refuse!(
        "the swarm already uses cluster {}, but this host could not join it{REMEDY}run `overlay \
         status` to see why",
        directory.cluster
    )
}

async fn create(
    driver: &Driver,
    swarm: (&Swarm, u64),
    request: InitRequest,
) -> Result<Initialised> {
    let created = driver.agent.api().init(request).await?;
    let prepare = async {
        driver.agent.networks.set_egress_default(true).await?;
        link(driver, swarm).await
    };
    if let Err(error) = prepare.await {
        // Another manager of the swarm may have created a cluster at the same time.
        driver
            .agent
            .api()
            .leave(LeaveRequest { force: true })
            .await?;
        return Err(error);
    }
    Ok(created)
}

async fn adopt(driver: &Driver, swarm: (&Swarm, u64)) -> Result<()> {
    let cluster = read_cluster(driver)?;
    check_no_other_swarm(driver, &cluster).await?;
    let view = driver.agent.current.runtime()?.view();
    let managers = view.peers.values().filter(|it| it.role == Role::Manager);
    check_min_release(
        managers.map(|it| (&it.name, &it.contact.software)),
        MIN_RELEASE,
    )?;
    if !cluster.is_manager() {
        recovery::request_promotion(driver, &cluster, swarm.0).await?;
    }
    driver.agent.api().admits(Taker::Manager).await?;
    link(driver, swarm).await
}

/// Records the swarm in the cluster, and the cluster in the swarm. Fails if the swarm's directory is
/// newer than `generation`.
async fn link(driver: &Driver, (swarm, generation): (&Swarm, u64)) -> Result<()> {
    let (agent, mut cluster) = (&driver.agent, read_cluster(driver)?);
    let binding = Binding::new(&swarm.id, &swarm.own);
    cluster.followed.swarm.clone_from(&swarm.id);
    cluster.bindings.insert(cluster.own, binding.clone());
    // This call comes first, because it reports a manager that is locked or has no quorum.
    let directory = agent.directory(&cluster, swarm).await?;
    agent.bind(cluster.own, Some(&binding)).await?;
    // The background task writes this record too, once the cluster follows the swarm.
    records::write(&driver.docker, &swarm.key, &directory, Some(generation)).await?;
    agent
        .write_rows(|rows| Followed::change(rows, Some(&swarm.id)))
        .await?;
    driver.swarm.follow.notify_one();
    Ok(())
}

/// Fails if another member still manages the swarm that the cluster follows. A host can take as long
/// as [`INFO_TTL`] to notice that it has left its swarm.
async fn check_no_other_swarm(driver: &Driver, cluster: &Cluster) -> Result<()> {
    let (followed, started) = (&cluster.followed.swarm, Instant::now());
    let manages = |id: &NodeId| {
        !followed.is_empty() && driver.agent.announcement_of(*id).manages == *followed
    };
    let others = cluster
        .members
        .iter()
        .filter(|(id, it)| it.is_up && **id != cluster.own);
    for (id, member) in others {
        while manages(id) {
            require!(
                started.elapsed() < 2 * INFO_TTL,
                "the cluster follows another swarm, which node {0} manages{REMEDY}run `overlay \
                 leave --swarm` on {0}, or dissolve that swarm",
                member.name
            );
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

pub async fn progress(driver: &Driver) -> Result<Following> {
    let cluster = read_cluster(driver)?;
    let info = driver.swarm_info(INFO_TTL).await?;
    let swarm = read_swarm(&driver.docker, &info.node_id).await?;
    require!(
        cluster.follows(&swarm),
        "the cluster does not follow this host's swarm{REMEDY}run `overlay init --swarm`"
    );
    Ok(describe(&cluster, &swarm, |it| {
        driver.agent.announcement_of(it)
    }))
}

/// Ends the link between the cluster and its swarm. All members stay.
pub async fn unfollow(driver: &Driver) -> Result<()> {
    let cluster = read_cluster(driver)?;
    if cluster.followed.swarm.is_empty() {
        return Ok(());
    }
    let swarm = managed_swarm(driver)
        .await
        .ok()
        .filter(|(_, it)| cluster.follows(it));
    if swarm.is_none() {
        check_no_other_swarm(driver, &cluster).await?;
    }
    // Every worker has seen the token, which is sufficient to join from now on.
    let api = driver.agent.api();
    api.rotate_token(Role::Worker, RotateToken::default())
        .await?;
    driver
        .agent
        .write_rows(|rows| Followed::change(rows, None))
        .await?;
    if let Some((_, swarm)) = swarm {
        // Another cluster may have taken over the swarm.
        let is_own = |it: &Directory| it.cluster == cluster.id;
        if !records::are_foreign(&driver.docker, &swarm.key, is_own).await? {
            records::remove_all(&driver.docker).await?;
        }
    }
    Ok(())
}

/// Fails if `member` would join again at once after its removal, because the swarm lists its node.
pub fn check_removal(driver: &Driver, member: NodeId) -> Result<(), ApiError> {
    let cluster = driver.agent.read_cluster();
    match cluster.as_ref().and_then(|it| it.node_of(member)) {
        None => Ok(()),
        Some(node) => Err(ApiError::new(
            Code::Conflict,
            "the node belongs to the swarm that the cluster follows, so it would join again",
            format!(
                "run `docker node rm --force {node}`; if the swarm is gone, first run `overlay leave --swarm`"
            ),
        )),
    }
}
