//! Checks that policies apply on each path that a connection can take.

use anyhow::{Result, ensure};
use overlay_tests::{ensure_invariant, lab::traffic::Session};

use super::{
    fixture::{DB, DB6, ONLY_WEB, PolicyFixture},
    probes::{self, Beacon, BeaconSink},
};

const CREATE_SERVICE: &str = "service create store --network=blue --ip=10.0.9.100 \
    --ip=fd00:9::100 --selector=app=db --port=80:8080 --publish=8000:80";
const SERVICE: &str = "10.0.9.100:80";
const SERVICE6: &str = "[fd00:9::100]:80";
/// The port that `db` publishes on its own host.
const PUBLISHED: &str = "198.18.2.1:8081";

/// Checks connections to `db` from endpoints, hosts and external clients, directly and through a
/// service.
pub fn check_ingress(fixture: &PolicyFixture) -> Result<()> {
    fixture.run(CREATE_SERVICE)?;
    let (other_host, own_host) = (fixture.host(1)?, fixture.host(2)?);
    let outside = &fixture.cluster.lab.underlay.netns;
    let mut always = fixture.only_web_probes()?;
    for name in ["web", "far-web", "guest", "far-guest"] {
        let (from, is_web) = (fixture.netns(name)?, name.ends_with("web"));
        always.extend([(from, SERVICE, is_web), (from, SERVICE6, is_web)]);
    }
    always.extend([
        (own_host, DB, true),
        (own_host, DB6, true),
        (own_host, "10.0.9.20:9", true),
        (own_host, PUBLISHED, true),
        // The host forwards and masquerades this connection, so it has the gateway's address.
        (fixture.netns("guest")?, PUBLISHED, false),
        (fixture.netns("db")?, SERVICE, true),
    ]);
    // The external client's source address is 198.18.N.254 for a connection to node N.
    let with_clients = |through_1: bool, through_2: bool, from_other_host: bool| {
        let clients = [
            (outside, "198.18.1.1:8000", through_1),
            (outside, "[2001:db8:0:1::1]:8000", through_1),
            (outside, "198.18.2.1:8000", through_2),
            (outside, PUBLISHED, through_2),
            (other_host, DB, from_other_host),
        ];
        [&always[..], &clients].concat()
    };
    probes::wait_until_open(&with_clients(true, true, true))?;
    let session = other_host.enter(|| -> Result<Session> { Session::open(DB.parse()?) })??;
    let gateway = session.greeting.client;

    fixture.apply("db", ONLY_WEB)?;
    probes::wait_for(&with_clients(false, false, false))?;

    let allow = |blocks: &str| {
        let spec = format!(
            "
  podSelector:
    matchLabels: {{app: db}}
  ingress:
  - from: [{blocks}]
    ports: [{{port: 8080}}]"
        );
        fixture.apply("clients", &spec)
    };
    allow(
        "{ipBlock: {cidr: 198.18.0.0/16, except: [198.18.2.0/24]}}, \
         {ipBlock: {cidr: '2001:db8:0:1::/64'}}",
    )?;
    // The block contains the other host, whose processes connect from its gateway's address.
    probes::wait_for(&with_clients(true, false, true))?;
    allow(&format!(
        "{{ipBlock: {{cidr: 198.18.2.254/32}}}}, {{ipBlock: {{cidr: {gateway}/32}}}}"
    ))?;
    probes::wait_for(&with_clients(false, true, true))?;
    fixture.run("policy rm db clients").map(drop)
}

/// Checks the connections that the guests open to endpoints, hosts and external servers.
pub fn check_egress(fixture: &PolicyFixture) -> Result<()> {
    let (guest, far_guest) = (fixture.netns("guest")?, fixture.netns("far-guest")?);
    let with_db = |is_allowed: bool| {
        let mut probes = vec![
            (guest, "10.0.9.1:9", false),
            (guest, "198.18.2.1:9", false),
            (guest, "198.18.1.1:9", false),
            // The address belongs to the endpoint's own host, which would forward the connection.
            (guest, PUBLISHED, false),
        ];
        for from in [guest, far_guest] {
            probes.extend([
                (from, "10.0.9.11:9", true),
                (from, "[fd00:9::21]:9", true),
                (from, "10.0.9.20:9", false),
                (from, "198.18.1.254:9", true),
                (from, "198.18.2.254:9", false),
                (from, DB, is_allowed),
                (from, SERVICE, is_allowed),
                (from, SERVICE6, is_allowed),
            ]);
        }
        probes
    };
    probes::wait_until_open(&with_db(true))?;
    // The service's own address and port are listed, but rules apply to the backend's.
    let spec = "
  podSelector:
    matchLabels: {app: guest}
  policyTypes: [Egress]
  egress:
  - to:
    - podSelector:
        matchLabels: {app: web}
    - ipBlock: {cidr: 198.18.1.254/32}
    - ipBlock: {cidr: 10.0.9.100/32}
  - ports: [{port: 80}]";
    fixture.apply("guests", spec)?;
    probes::wait_for(&with_db(false))?;
    let to_db = "
  - to: [{podSelector: {matchLabels: {app: db}}}]
    ports: [{port: 8080}]";
    fixture.apply("guests", &format!("{spec}{to_db}"))?;
    probes::wait_for(&with_db(true))?;

    // A cluster that was upgraded from 0.5 starts in this mode.
    fixture.run("policy mode audit --host-paths")?;
    probes::wait_for(&[
        (guest, "10.0.9.1:9", true),
        (guest, "198.18.2.1:9", true),
        (guest, PUBLISHED, false),
    ])?;
    let status = fixture.cluster.status(1)?["problems"].to_string();
    ensure!(status.contains("policy_host_paths_audited"), "{status}");
    // Upgrade scripts wait for the exit status 0.
    fixture.cluster.overlay(1, &["status"])?;
    fixture.run("policy mode enforce --host-paths")?;
    probes::wait_for(&[(guest, "10.0.9.1:9", false)])?;
    fixture.run("policy rm guests").map(drop)
}

/// Attaches an endpoint while datagrams are already being sent to it and from it.
pub fn check_new_endpoint(fixture: &mut PolicyFixture) -> Result<()> {
    const LATE: &str = "10.0.9.30";
    let spec = "
  podSelector:
    matchExpressions: [{key: app, operator: In, values: [late, db]}]
  ingress:
  - from: [{podSelector: {matchLabels: {app: web}}}]
  egress:
  - to: [{podSelector: {matchLabels: {app: web}}}]";
    fixture.apply("late", spec)?;
    // The policy also selects `db`, which shows when the policy has reached the node.
    let (web, guest) = (fixture.netns("web")?, fixture.netns("guest")?);
    probes::wait_for(&[(web, DB, true), (guest, DB, false)])?;

    let late = fixture.netns("late")?;
    let (at_late, at_web) = (BeaconSink::start(late)?, BeaconSink::start(web)?);
    let at_guest = BeaconSink::start(guest)?;
    let mut beacons = vec![
        Beacon::start(late, "10.0.9.21", "late")?,
        Beacon::start(late, "10.0.9.22", "late")?,
    ];
    for name in ["web", "far-web", "guest", "far-guest"] {
        // Without a neighbour entry, the sender would pause for a second after each ARP request.
        let from = fixture.netns(name)?;
        from.ip(&format!(
            "neigh replace {LATE} lladdr 02:42:0a:00:09:1e dev eth0"
        ))?;
        beacons.push(Beacon::start(from, LATE, name)?);
    }
    fixture.attach("late", "late", 30, &[])?;
    at_web.wait_for("late")?;
    at_late.wait_for("web")?;
    at_late.wait_for("far-web")?;
    let denied = [
        at_late.count("guest"),
        at_late.count("far-guest"),
        at_guest.count("late"),
    ];
    ensure_invariant!(denied == [0; 3], "denied datagrams arrived: {denied:?}");

    fixture.run("policy rm late")?;
    at_late.wait_for("guest")?;
    at_late.wait_for("far-guest")?;
    at_guest.wait_for("late")
}
