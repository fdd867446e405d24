//! Tests of the paths that an operator watches.

use super::*;
use crate::probe::path::MAX_UNANSWERED_WHILE_WATCHED;

fn watched_report(prober: &Prober, path: PathId) -> Option<PathReport> {
    BTreeMap::from_iter(prober.watched_reports()).remove(&path)
}

#[test]
fn path_with_two_second_latency_is_not_unreachable() {
    let (mut sim, path) = (Simulation::new(1, &[PathKind::Plain]), plain(index(2)));
    let (mut now, mut sent) = (sim.now(), Vec::<Probe>::new());
    for tick in 0_usize..41 {
        now = now + WATCH_INTERVAL;
        if tick % 5 == 1 {
            sim.prober.advance(now);
        }
        sent.extend(sim.prober.advance_watched(now, &[path]));
        if let Some(earlier) = tick.checked_sub(10) {
            sim.prober.handle_reply(now, path, sent[earlier].sequence);
        }
    }
    let report = watched_report(&sim.prober, path).unwrap();
    assert_eq!(
        (report.reachable, report.loss, report.latency),
        (Some(true), Some(0), Some(10 * WATCH_INTERVAL))
    );
}

#[test]
fn outage_shows_within_a_second_even_if_other_paths_get_busier() {
    let Simulation {
        mut prober, links, ..
    } = Simulation::new(100, &[PathKind::Plain]);
    let mut requested: Vec<_> = links.into_keys().collect();
    // The loss of a new path's probes counts only after three seconds.
    let (cut, mut now) = (requested[0], Instant::from_start(Duration::from_secs(3)));
    let mut tick = |prober: &mut Prober, requested: &[PathId], is_cut: bool| {
        now = now + WATCH_INTERVAL;
        let sent = prober.advance_watched(now, requested);
        for probe in sent.iter().filter(|probe| !is_cut || probe.path != cut) {
            prober.handle_reply(now + Duration::from_millis(3), probe.path, probe.sequence);
        }
        sent.len()
    };
    assert_eq!(tick(&mut prober, &requested, false), MAX_WATCHED_PATHS);
    assert_eq!(watched_report(&prober, requested[99]), None);
    tick(&mut prober, &requested, true);
    requested.reverse();
    for _ in 0..MAX_UNANSWERED_WHILE_WATCHED {
        let report = watched_report(&prober, cut).unwrap();
        assert_eq!((report.reachable, report.loss), (Some(true), Some(0)));
        assert_eq!(tick(&mut prober, &requested, true), MAX_WATCHED_PATHS + 1);
    }
    let failed = watched_report(&prober, cut).unwrap();
    assert_eq!((failed.reachable, failed.loss), (Some(false), Some(100)));
    assert!(WATCH_INTERVAL * (MAX_UNANSWERED_WHILE_WATCHED + 1) <= Duration::from_secs(1));
    // Watching does not make `overlay status` report the path earlier.
    assert_eq!(prober.faulty_reports().count(), 0);

    tick(&mut prober, &requested, false);
    let healed = watched_report(&prober, cut).unwrap();
    assert_eq!(
        (healed.reachable, healed.loss, healed.latency),
        (Some(true), Some(0), Some(Duration::from_millis(3)))
    );
    assert_eq!(tick(&mut prober, &requested, false), MAX_WATCHED_PATHS);

    // Five of the path's seven probes were lost. Each counts once it has timed out.
    prober.advance(now + REPLY_TIMEOUT);
    let settled = prober.report(cut).unwrap();
    assert_eq!((settled.reachable, settled.loss), (Some(true), Some(71)));
}
