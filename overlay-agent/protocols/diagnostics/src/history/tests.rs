use overlay_api::{Time, history::FailureKind};
use overlay_ebpf::abi::DropReason;

use super::{
    log::{EndpointName, EndpointReading, HistoryLog, MAX_CONTAINERS, MAX_FAILURES, Reading},
    merge::merge,
    *,
};

fn endpoint(network: &str, name: &str, device: u32, sent: u64, failed: u64) -> EndpointReading {
    EndpointReading {
        name: EndpointName {
            network: network.into(),
            name: name.into(),
        },
        device,
        sent_bytes: sent,
        received_bytes: 0,
        failed: Some((name.len() as u64, failed)),
    }
}

fn record(
    log: &mut HistoryLog,
    second: u64,
    endpoints: &[EndpointReading],
    drops: &[(DropReason, u64)],
) {
    let reading = Reading {
        endpoints: endpoints.to_vec(),
        drops: Some(drops.iter().copied().collect()),
    };
    log.record(reading, Duration::from_secs(second));
}

fn report(log: &HistoryLog, seconds: u32, endpoint: Option<&str>) -> HistoryReport {
    let request = HistoryRequest {
        seconds,
        endpoint: endpoint.map(str::to_owned),
        max_items: 100,
    };
    log.report(
        &request,
        |it| !["secret", ""].contains(&it),
        Duration::from_secs(100),
    )
}

fn sent_rates(report: &HistoryReport) -> Vec<Option<u64>> {
    let points = report.points.iter();
    points
        .map(|it| it.map(|it| it.sent_bytes_per_second))
        .collect()
}

fn key(kind: FailureKind, network: &str, source: &str) -> FailureKey {
    FailureKey {
        network: Some(network.into()),
        source: Some(source.into()),
        ..FailureKey::new(kind, "text")
    }
}

#[test]
fn every_period_has_at_most_60_points_that_cover_it() {
    for seconds in 1..=HISTORY_SECONDS {
        let period = Period::new(seconds);
        assert!(period.points <= 60 && period.points as u32 * period.step_seconds >= seconds);
        let oldest = SAMPLE_INTERVAL * (period.samples - 1);
        assert_eq!(period.position(oldest), Some(0), "{seconds}");
        assert_eq!(period.position(oldest + SAMPLE_INTERVAL), None);
    }
}

#[test]
fn time_before_the_first_reading_is_unknown_and_restarted_counters_cause_no_spike() {
    let mut log = HistoryLog::default();
    assert_eq!(sent_rates(&report(&log, 20, None)), [None, None]);
    for (second, device, sent) in [
        (0, 1, 9_000_000),
        (10, 1, 9_001_000),
        (20, 2, 500),
        (30, 2, 200),
    ] {
        record(
            &mut log,
            second,
            &[endpoint("a", "web", device, sent, 0)],
            &[],
        );
    }
    let report = report(&log, 50, None);
    assert_eq!(
        sent_rates(&report),
        [None, None, Some(100), Some(50), Some(20)]
    );
    assert_eq!(
        (report.covered_seconds, report.containers[0].sent_bytes),
        (30, 1700)
    );
}

#[test]
fn failures_of_a_container_count_once_and_only_with_traffic() {
    let mut log = HistoryLog::default();
    for (second, sent, failed) in [(0, 0, 50), (10, 60, 53), (20, 60, 99)] {
        let both = [
            endpoint("a", "web", 1, sent, failed),
            endpoint("b", "web", 2, sent, failed),
        ];
        record(&mut log, second, &both, &[]);
    }
    let report = report(&log, 60, None);
    assert_eq!(report.total.failed, 3);
    assert_eq!(
        (report.failures.len(), report.failures[0].age_seconds),
        (1, 90)
    );
}

#[test]
fn drops_are_divided_among_their_samples_and_exclude_routine_and_denied_packets() {
    use DropReason::{Autoconfiguration, NoPeer, NoRoute, PolicyEgress};
    let mut log = HistoryLog::default();
    record(&mut log, 0, &[], &[(NoPeer, 1000)]);
    log.add_sampled_drop(NoPeer, key(FailureKind::Dropped, "a", "web"), 3);
    log.add_sampled_drop(NoPeer, key(FailureKind::Dropped, "a", "db"), 1);
    let drops = [
        (NoPeer, 1400),
        (NoRoute, 2),
        (Autoconfiguration, 9),
        (PolicyEgress, 5),
    ];
    record(&mut log, 10, &[], &drops);
    let report = report(&log, 60, None);
    assert_eq!((report.total.dropped, report.total.denied), (402, 5));
    let rows = report
        .failures
        .iter()
        .map(|it| (it.key.source.as_deref(), it.count));
    assert_eq!(
        Vec::from_iter(rows),
        [(Some("web"), 300), (Some("db"), 100), (None, 2)]
    );
}

#[test]
fn report_names_nothing_in_a_hidden_network() {
    let mut log = HistoryLog::default();
    record(&mut log, 0, &[], &[]);
    log.add_denial(key(FailureKind::Denied, "secret", "vault"), None, 1);
    let mut unknown_network = key(FailureKind::Denied, "", "vault");
    unknown_network.network = None;
    log.add_denial(unknown_network, None, 1);
    let endpoints = [
        endpoint("secret", "vault", 1, 100, 1),
        endpoint("a", "web", 2, 10, 0),
    ];
    record(&mut log, 10, &endpoints, &[]);
    let json = serde_json::to_string(&report(&log, 60, None)).unwrap();
    assert!(json.contains("web") && !json.contains("vault"), "{json}");
    assert_eq!(sent_rates(&report(&log, 10, Some("vault"))), [Some(0)]);
    assert_eq!(sent_rates(&report(&log, 10, Some("web"))), [Some(1)]);
}

#[test]
fn memory_stays_bounded_under_churn_and_a_flood_of_denials() {
    let mut log = HistoryLog::default();
    for sample in 0..400 {
        let name = |number| format!("c{sample}-{number}");
        for number in 0..300 {
            log.add_denial(key(FailureKind::Denied, "a", &name(number)), None, 9);
        }
        let new = |number| endpoint("a", &name(number), sample * 100 + number, 100, 0);
        let drops = [(DropReason::NoPeer, sample.into())];
        record(
            &mut log,
            u64::from(sample) * 10,
            &Vec::from_iter((0..50).map(new)),
            &drops,
        );
    }
    assert_eq!(
        log.sizes(),
        (360, 360 * MAX_CONTAINERS, 360 * MAX_FAILURES + 1)
    );
    let last = report(&log, 10, None);
    assert_eq!(
        sent_rates(&last),
        [Some(500)],
        "the total includes all containers"
    );
    assert!(
        last.omits_failures
            && last
                .failures
                .iter()
                .any(|it| it.key.kind == FailureKind::Dropped)
    );
    assert!(report(&log, 3600, None).points.iter().all(Option::is_some));
}

#[test]
fn merged_point_is_unknown_only_if_no_host_has_data() {
    let point = |dropped| {
        Some(HistoryPoint {
            dropped,
            ..HistoryPoint::default()
        })
    };
    let host = |name: &str, points: &[Option<HistoryPoint>]| {
        let points = points.to_vec();
        (
            name.to_owned(),
            HistoryReport {
                points,
                ..HistoryReport::default()
            },
        )
    };
    let reports = vec![
        host("a", &[None, point(1), point(2)]),
        host("b", &[None, None, point(u64::MAX), point(7)]),
    ];
    let history = merge(30, Time::from_secs(1000), reports);
    assert_eq!(history.points, [None, point(1), point(u64::MAX)]);
}
