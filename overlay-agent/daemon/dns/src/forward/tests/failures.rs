//! Tests of the report about an upstream that has stopped working.

use std::future::pending;

use tokio::time::sleep;

use super::*;

/// The time between a client's queries. Three of them span the delay of the problem.
const PAUSE: Duration = Duration::from_secs(6);

/// A fake of Docker's DNS server in one container.
struct FakeDocker {
    forwarder: Forwarder,
    has_egress: bool,
    /// Returns the response code for a name, or `None` for no response.
    respond: fn(&str) -> Option<ResponseCode>,
    probes: AtomicUsize,
}

impl FakeDocker {
    fn new(respond: fn(&str) -> Option<ResponseCode>) -> Self {
        Self {
            // No query goes to the host's resolver.
            forwarder: Forwarder::new(vec![(Ipv4Addr::LOCALHOST, 53).into()], limits()),
            has_egress: true,
            respond,
            probes: AtomicUsize::new(0),
        }
    }

    async fn resolve(&self, name: &str) {
        let send = |query: &Query| {
            let name = query.question().name();
            (self.probes).fetch_add(name.is_root().into(), Ordering::Relaxed);
            let code = (self.respond)(&name.to_string());
            let response = code.and_then(|code| query.error_response(code));
            async move {
                match response {
                    Some(response) => Some(Ok(response)),
                    None => pending().await,
                }
            }
        };
        let query = query_to(ForwardTarget::Docker, name, Transport::Udp, true);
        let response = (self.forwarder).forward_with_one_attempt(&query, send, self.has_egress);
        assert!(response.await.is_some());
    }

    /// Resolves `names` three times, and returns whether a failure is reported afterwards.
    async fn is_reported_after(&self, names: &[&str]) -> bool {
        for _ in 0..3 {
            for name in names {
                self.resolve(name).await;
            }
            sleep(PAUSE).await;
        }
        !self.forwarder.failures().is_empty()
    }

    fn probes(&self) -> usize {
        self.probes.load(Ordering::Relaxed)
    }
}

fn servfail(_: &str) -> Option<ResponseCode> {
    Some(ResponseCode::ServFail)
}

fn servfail_except_root(name: &str) -> Option<ResponseCode> {
    Some(match name {
        "." => ResponseCode::NoError,
        _ => ResponseCode::ServFail,
    })
}

#[tokio::test(start_paused = true)]
async fn dead_resolver_is_reported_until_it_is_replaced_and_delays_no_response() {
    let dead = unresponsive_resolver().await;
    let bounds = ForwardLimits {
        resolver_timeout: limits().total_timeout,
        ..limits()
    };
    let forwarder = Forwarder::new(vec![dead], bounds);
    for _ in 0..3 {
        assert_eq!(forwarder.failures().len(), 0);
        let started = Instant::now();
        let query = query("example.com.", Transport::Udp);
        let response = forwarder.forward(&query).await;
        assert_eq!(parse_response(response).1, ResponseCode::ServFail);
        // The timer rounds up to the next millisecond.
        let took = started.elapsed() - Duration::from_millis(1);
        assert!(took <= limits().total_timeout, "{took:?}");
        sleep(PAUSE).await;
    }
    assert!(
        forwarder.failures()[0]
            .description()
            .contains(&dead.to_string())
    );
    forwarder.set_resolvers(vec![working_resolver(1).await]);
    assert_eq!(forwarder.failures().len(), 0);
}

#[tokio::test]
async fn probe_requests_recursion_even_if_the_client_did_not() {
    let resolver = spawn_resolver(|query| {
        let mut response = response_to(query, 1);
        if !Message::from_vec(query).unwrap().recursion_desired {
            response.metadata.response_code = ResponseCode::Refused;
        }
        vec![response.to_vec().unwrap()]
    });
    let forwarder = Forwarder::new(vec![resolver.await], limits());
    let failed = query_to(HOST, "example.com.", Transport::Udp, false);
    assert_eq!(forwarder.probe_host(&failed).await, Some(Outcome::Answered));
}

#[tokio::test(start_paused = true)]
async fn dead_resolvers_behind_docker_are_reported_until_a_query_is_answered() {
    for respond in [servfail, |_: &str| None] {
        let mut docker = FakeDocker::new(respond);
        assert!(docker.is_reported_after(&["example.com."]).await);
        docker.respond = |_| Some(ResponseCode::NXDomain);
        docker.resolve("example.com.").await;
        assert_eq!(docker.forwarder.failures().len(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn container_names_that_docker_resolves_do_not_hide_dead_resolvers() {
    let docker = FakeDocker::new(|name| match name {
        "redis." => Some(ResponseCode::NoError),
        _ => Some(ResponseCode::ServFail),
    });
    assert!(docker.is_reported_after(&["example.com.", "redis."]).await);
}

#[tokio::test(start_paused = true)]
async fn lame_domains_are_not_reported() {
    for names in [&["lame.example."][..], &["one.example.", "two.example."]] {
        let docker = FakeDocker::new(servfail_except_root);
        assert!(!docker.is_reported_after(names).await, "{names:?}");
        assert_ne!(docker.probes(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn later_probe_ends_the_report_while_a_lame_domain_keeps_failing() {
    let mut docker = FakeDocker::new(servfail);
    assert!(docker.is_reported_after(&["lame.example."]).await);
    docker.respond = servfail_except_root;
    assert!(!docker.is_reported_after(&["lame.example."]).await);
}

#[tokio::test(start_paused = true)]
async fn host_without_resolvers_is_not_reported() {
    let docker = FakeDocker::new(servfail);
    docker.forwarder.set_resolvers(Vec::new());
    assert!(!docker.is_reported_after(&["example.com."]).await);
}

#[tokio::test(start_paused = true)]
async fn container_without_egress_causes_neither_a_report_nor_a_probe() {
    let mut docker = FakeDocker::new(servfail);
    docker.has_egress = false;
    assert!(!docker.is_reported_after(&["example.com."]).await);
    assert_eq!(docker.probes(), 0);
}

#[tokio::test(start_paused = true)]
async fn probe_that_a_forwarding_loop_returns_causes_no_further_probe() {
    let docker = FakeDocker::new(servfail);
    assert!(docker.is_reported_after(&["example.com."]).await);
    let before = docker.probes();
    docker.is_reported_after(&["."]).await;
    // The fake also counts the three returned queries.
    assert_eq!(docker.probes(), before + 3);
}

#[tokio::test(start_paused = true)]
async fn probes_are_rate_limited_and_never_overlap() {
    let docker = FakeDocker::new(servfail_except_root);
    for _ in 0..30 {
        docker.resolve("lame.example.").await;
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(docker.probes(), 1);

    let mut docker = FakeDocker::new(|name| (name != ".").then_some(ResponseCode::ServFail));
    docker.forwarder.limits.total_timeout = 10 * PAUSE;
    let is_reported = docker.is_reported_after(&["example.com."; 3]).await;
    assert_eq!((is_reported, docker.probes()), (false, 1));
}
