//! Tests that the agent's cost and the latency of CNI ADD do not depend on kube-proxy's rules.

use std::{
    fs,
    io::{Write as _, stdout},
    ops::Range,
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_firewall::nftables::NftablesSocket;
use overlay_nftables::{Batch, Chain, Expression, Family, Generation, Position, Rule, TableId};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    lab::{
        Netns, NodeSpec, Spec,
        checks::netfilter::nft,
        eventually,
        proxy_rules::{ProxyMode, ProxyRules},
    },
    process_memory,
};
use serde_json::{Value, json};

use crate::{plain_cni::Container, plain_gateways::SUBNETS};

/// The number of operations that the benchmark times for each case.
const SAMPLES: u32 = 300;

/// Creates one node whose agent has not started.
fn node() -> Result<Cluster> {
    let node = NodeSpec::new().dual().container("a", &[]);
    let mut cluster = Cluster::new(Spec::new().default_map_sizes().routed().node(node))?;
    let lock_file = lock_file(&cluster);
    let agent = cluster.agent_mut(1)?;
    agent.set_environment("XTABLES_LOCKFILE", lock_file);
    agent.enable_metrics()?;
    Ok(cluster)
}

fn lock_file(cluster: &Cluster) -> PathBuf {
    cluster.lab.directory().join("xtables.lock")
}

/// Starts the agent, and attaches a container to a network with egress.
fn start(cluster: &mut Cluster) -> Result<()> {
    cluster.agent_mut(1)?.start()?;
    cluster.init(1, &[])?;
    cluster.create_network("blue", &[&SUBNETS[..], &["--opt=egress"]].concat())?;
    cluster.attach("a", "blue", &[]).map(drop)
}

/// Returns the CPU time of the agent's thread that follows nftables.
fn nftables_cpu_time(cluster: &Cluster) -> Result<Duration> {
    for task in fs::read_dir(format!("/proc/{}/task", cluster.agent(1)?.pid()?))? {
        let task = task?.path();
        if fs::read_to_string(task.join("comm")).is_ok_and(|name| name == "nftables\n") {
            let times = fs::read_to_string(task.join("schedstat"))?;
            let nanoseconds = times.split(' ').next().unwrap_or_default();
            return Ok(Duration::from_nanos(nanoseconds.parse()?));
        }
    }
    bail!("the agent has no thread named nftables")
}

/// Returns the CPU time of the agent and of its exited child processes.
fn cpu_time(cluster: &Cluster) -> Result<Duration> {
    const CLOCK_TICK: Duration = Duration::from_millis(10);
    let stat = fs::read_to_string(format!("/proc/{}/stat", cluster.agent(1)?.pid()?))?;
    let (_, fields) = stat.rsplit_once(") ").context("no process name")?;
    // The fields are `utime`, `stime`, `cutime` and `cstime`.
    let ticks = fields.split(' ').skip(11).take(4).map(str::parse::<u32>);
    Ok(CLOCK_TICK * ticks.sum::<Result<u32, _>>()?)
}

/// Returns the number of the reconciler's full checks.
fn check_count(cluster: &Cluster) -> Result<u64> {
    const METRIC: &str = "overlay_reconciler_pass_seconds_count{pass=\"check\"} ";
    let metrics = cluster.scrape(1)?;
    let count = metrics.lines().find_map(|line| line.strip_prefix(METRIC));
    Ok(count.context("the metric is missing")?.parse()?)
}

#[test]
fn kube_proxy_changes_cause_no_check_and_no_listing_of_all_chains() -> Result<()> {
    const CHANGES: u32 = 16;
    let mut cluster = node()?;
    let host = &cluster.lab.nodes[0].netns;
    let install = |mode| ProxyRules::install(host, mode, lock_file(&cluster), 60, 40);
    let mut proxies = [
        install(ProxyMode::IptablesNft)?,
        install(ProxyMode::Nftables)?,
    ];
    start(&mut cluster)?;
    let host = &cluster.lab.nodes[0].netns;
    let first_listing = nftables_cpu_time(&cluster)?;
    // New devices cause checks for a few seconds, so a round may have to be repeated.
    eventually(SETTLE_TIMEOUT, || {
        let (checks, cpu) = (check_count(&cluster)?, nftables_cpu_time(&cluster)?);
        for change in 0..CHANGES {
            proxies[change as usize % 2].replace_backend(host)?;
            // A longer pause than the reconciler's debounce delay, so that checks cannot merge.
            thread::sleep(Duration::from_millis(120));
        }
        let checks = check_count(&cluster)? - checks;
        let cpu = nftables_cpu_time(&cluster)? - cpu;
        println!("{checks} checks, and {cpu:?} of CPU time after {first_listing:?} at the start");
        ensure!(checks < u64::from(CHANGES / 3), "{checks} checks");
        ensure!(cpu < first_listing * (CHANGES / 4), "{cpu:?} of CPU time");
        Ok(())
    })?;

    let add_base_chain = |name: &str| {
        let hook = "{ type filter hook forward priority 0; policy drop; }";
        nft(host, &format!("add chain ip kube-proxy {name} {hook}\n"))
    };
    let wait_for_accept_rule = |name: &str| {
        eventually(SETTLE_TIMEOUT, || {
            let chain = host.run("nft", &format!("list chain ip kube-proxy {name}"))?;
            ensure!(chain.contains("overlay: from gateways"), "{chain}");
            Ok(())
        })
    };
    add_base_chain("notified")?;
    wait_for_accept_rule("notified")?;
    cluster.agent(1)?.set_paused(true)?;
    host.enter(overflow_notifications)??;
    add_base_chain("missed")?;
    cluster.agent(1)?.set_paused(false)?;
    wait_for_accept_rule("missed")
}

/// Changes the ruleset until the kernel drops notifications for the agent, which must be paused.
fn overflow_notifications() -> Result<()> {
    /// The column `Drops` in the table of netlink sockets.
    const DROPS: usize = 8;
    let table = TableId::new(Family::INET, "flood");
    let chain = Chain {
        name: "c".to_owned(),
        base: None,
    };
    let rule = Rule {
        chain: chain.name.clone(),
        expressions: vec![Expression::NoTrack; 100],
        ..Rule::default()
    };
    let mut batch = Batch::default();
    batch.destroy_table(&table);
    batch.add_table(&table, 0);
    batch.add_chain(&table, &chain);
    for _ in 0..200 {
        batch.add_rule(&table, &rule, Position::Last);
    }
    let socket = NftablesSocket::open()?;
    for _ in 0..1_000 {
        socket.commit(&batch)?;
        let sockets = fs::read_to_string("/proc/thread-self/net/netlink")?;
        let mut rows = sockets
            .lines()
            .map(|line| Vec::from_iter(line.split_whitespace()));
        if rows.any(|row| row[1] == libc::NETLINK_NETFILTER.to_string() && row[DROPS] != "0") {
            return Ok(());
        }
    }
    bail!("the kernel dropped no notification")
}

/// Returns the periods in which a transaction held the kernel's nftables lock, until `stop` is set.
///
/// Every other transaction waits for that lock. Since Linux 6.16, so does the creation of any
/// network device (`nf_tables_netdev_event`). No CNI plugin can avoid this wait.
fn watch_transaction_lock(stop: &AtomicBool) -> Result<Vec<Range<Instant>>> {
    let socket = NftablesSocket::open()?;
    // The kernel rejects this batch as soon as it has the lock.
    let mut probe = Batch::default();
    probe.require_generation(Generation(u32::MAX));
    probe.delete_table(&TableId::new(Family::INET, "probe"));
    let mut periods = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        ensure!(socket.commit(&probe).is_err());
        periods.push(started..Instant::now());
        thread::sleep(Duration::from_millis(2));
    }
    periods.retain(|period| period.end - period.start > Duration::from_millis(2));
    Ok(periods)
}

/// Changes the rules every two seconds until `stop` is set. Returns the period of each change.
fn keep_changing(
    rules: &mut ProxyRules,
    host: &Netns,
    stop: &AtomicBool,
) -> Result<Vec<Range<Instant>>> {
    let mut periods = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        rules.replace_backend(host)?;
        periods.push(started..Instant::now());
        thread::sleep(Duration::from_secs(2).saturating_sub(started.elapsed()));
    }
    Ok(periods)
}

/// Adds and deletes containers one after another. Returns the period of each ADD.
fn add_containers(cluster: &Cluster, config: &Value) -> Result<Vec<Range<Instant>>> {
    let add = |number: u32| {
        let netns = Netns::new(&format!("{}-{number}", cluster.lab.netns("a")?.name()))?;
        let container = Container::new(cluster, 1, &number.to_string(), &netns)?;
        let started = Instant::now();
        container.call_ok("ADD", config)?;
        let period = started..Instant::now();
        container.call_ok("DEL", &Value::Null)?;
        Ok(period)
    };
    (0..SAMPLES).map(add).collect()
}

/// Creates and deletes veth pairs with `ip`, which is the least that any CNI plugin must do. Returns
/// the duration of each creation.
fn add_bare_devices(host: &Netns) -> Result<Vec<Duration>> {
    let add = |_| {
        let started = Instant::now();
        host.ip("link add bare type veth peer name bare-peer")?;
        let duration = started.elapsed();
        host.ip("link delete bare")?;
        Ok(duration)
    };
    (0..SAMPLES).map(add).collect()
}

fn overlap(one: &Range<Instant>, other: &Range<Instant>) -> Range<Instant> {
    let start = one.start.max(other.start);
    start..one.end.min(other.end).max(start)
}

/// Returns the median, the 99th percentile and the maximum.
fn percentiles(times: impl Iterator<Item = Duration>) -> [Duration; 3] {
    let mut times: Vec<_> = times.collect();
    times.sort();
    let index = |percent: usize| (times.len() * percent).div_ceil(100).saturating_sub(1);
    [50, 99, 100].map(|percent| times.get(index(percent)).copied().unwrap_or_default())
}

/// Runs `work` while the rules keep changing. Also returns the periods in which such a change held
/// the kernel's lock.
fn beside_changes<T>(
    rules: &mut ProxyRules,
    host: &Netns,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, Vec<Range<Instant>>)> {
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let changes = scope.spawn(|| keep_changing(rules, host, &stop));
        let locked = scope.spawn(|| host.enter(|| watch_transaction_lock(&stop)));
        let result = work();
        stop.store(true, Ordering::Relaxed);
        let changes = changes.join().expect("no panic")?;
        let locked = locked.join().expect("no panic")??;
        let both = locked
            .iter()
            .flat_map(|lock| changes.iter().map(|it| overlap(lock, it)));
        Ok((result?, both.filter(|period| !period.is_empty()).collect()))
    })
}

fn published_port() -> Value {
    json!({"runtimeConfig": {"portMappings": [{"hostPort": 8080, "containerPort": 80}]}})
}

/// Returns the p99 of an ADD with a port on a host without kube-proxy's rules.
fn measure_baseline() -> Result<Duration> {
    let mut cluster = node()?;
    start(&mut cluster)?;
    let adds = add_containers(&cluster, &published_port())?;
    let times = percentiles(adds.iter().map(|it| it.end - it.start));
    writeln!(stdout(), "without rules: ADD with a port: {times:.0?}")?;
    Ok(times[1])
}

/// Prints the results of one mode, and returns the highest p99 without the kernel's lock.
fn measure(mode: ProxyMode) -> Result<Duration> {
    const IDLE: Duration = Duration::from_secs(20);
    let mut cluster = node()?;
    let host = &cluster.lab.nodes[0].netns;
    let mut rules = ProxyRules::install(host, mode, lock_file(&cluster), 3_000, 10)?;
    let started = Instant::now();
    start(&mut cluster)?;
    // The test harness shows `println!` output only on failure, so write to stdout directly.
    let mut out = stdout();
    writeln!(
        out,
        "{mode:?}: first endpoint after {:.0?}",
        started.elapsed()
    )?;

    let host = &cluster.lab.nodes[0].netns;
    let port = published_port();
    let mut worst = Duration::ZERO;
    for (case, config) in [("without a port", &Value::Null), ("with a port", &port)] {
        let (adds, locked) = beside_changes(&mut rules, host, || add_containers(&cluster, config))?;
        let length = |period: &Range<Instant>| period.end - period.start;
        let waited = |add| -> Duration { locked.iter().map(|it| length(&overlap(add, it))).sum() };
        let total = percentiles(adds.iter().map(length));
        let own = percentiles(adds.iter().map(|add| length(add) - waited(add)));
        let lock = percentiles(locked.iter().map(length))[2];
        writeln!(
            out,
            "{mode:?}: ADD {case}: median, p99 and maximum {total:.0?}; without the wait for the \
             kernel's lock {own:.0?}; a change held that lock for up to {lock:.0?}"
        )?;
        worst = worst.max(own[1]);
    }

    let (bare, _) = beside_changes(&mut rules, host, || add_bare_devices(host))?;
    let bare = percentiles(bare.into_iter());
    writeln!(out, "{mode:?}: `ip link add` alone: {bare:.0?}")?;

    let (cpu, _) = beside_changes(&mut rules, host, || {
        let before = cpu_time(&cluster)?;
        thread::sleep(IDLE);
        Ok(cpu_time(&cluster)? - before)
    })?;
    let before = cpu_time(&cluster)?;
    thread::sleep(IDLE);
    let quiet = cpu_time(&cluster)? - before;
    let pid = cluster.agent(1)?.pid()?;
    let (rss, peak) = (
        process_memory::kib(pid, "VmRSS")?,
        process_memory::kib(pid, "VmHWM")?,
    );
    writeln!(
        out,
        "{mode:?}: the agent's CPU time in {IDLE:?}: {cpu:.0?} with changes, {quiet:.0?} without; \
         RSS {rss} KiB, peak {peak} KiB"
    )?;
    Ok(worst)
}

#[test]
#[ignore = "a benchmark that needs an idle machine: `cargo xtask test plain_large_ruleset --long`"]
fn add_is_fast_beside_30_000_changing_backends() -> Result<()> {
    let modes = [
        ProxyMode::IptablesNft,
        ProxyMode::Nftables,
        ProxyMode::IptablesLegacy,
    ];
    // A slow machine exceeds 60 ms even without rules.
    let limit = Duration::from_millis(60).max(2 * measure_baseline()?);
    for (mode, p99) in modes.map(|mode| (mode, measure(mode))) {
        let p99 = p99?;
        ensure!(p99 <= limit, "{mode:?}: p99 is {p99:?}, above {limit:?}");
    }
    Ok(())
}
