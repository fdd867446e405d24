//! Tests that flows, events and metrics report the denials of network policies by name.

use std::{
    fs,
    net::{SocketAddr, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_api::{
    EventCode, Subject,
    event::Event,
    flow::{Flow, Verdict},
};
use overlay_tests::{
    SharedFixture,
    cluster::{Cluster, SETTLE_TIMEOUT, node_name, spec_with_containers},
    lab::{
        command::BackgroundProcess,
        eventually,
        traffic::{Backend, Session},
    },
    one_cluster,
};

const NETWORK: &str = "blue";
/// Isolates `db`, and allows only TCP port 80.
const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: only-http
spec:
  podSelector:
    matchLabels:
      app: postgres
  ingress:
    - ports:
        - port: 80
";

/// The container `web` on node 1, and the isolated container `db` on node 2.
struct DenialFixture {
    _backend: Backend,
    cluster: Cluster,
}

impl DenialFixture {
    fn start() -> Result<Self> {
        let mut cluster = Cluster::new(spec_with_containers(&["web", "db"]))?;
        cluster.agent(2)?.enable_metrics()?;
        let sizes = "{ policy_connections = 1024 }";
        cluster.agent(2)?.configure_data_plane("map_sizes", sizes)?;
        cluster.form(1, &[])?;
        cluster.create_network(NETWORK, &[])?;
        cluster.attach("web", NETWORK, &["--label=app=frontend"])?;
        cluster.attach("db", NETWORK, &["--label=app=postgres"])?;
        cluster.wait_for_ping("web", "db", NETWORK)?;
        let file = cluster.lab.directory().join("policy.yaml");
        fs::write(&file, POLICY)?;
        cluster.overlay(1, &["policy", "apply", "-f", &file.to_string_lossy()])?;
        Ok(Self {
            _backend: Backend::start(cluster.lab.netns("db")?, "db")?,
            cluster,
        })
    }

    fn set_mode(&self, mode: &str) -> Result<()> {
        self.cluster.overlay(1, &["policy", "mode", mode])?;
        // The first denial in this mode shows that the kernel has the rules. Denials count
        // under other labels until the identity of `web` has arrived through gossip.
        eventually(SETTLE_TIMEOUT, || {
            self.send_datagrams([9])?;
            self.denial_event(mode, "udp 9")?;
            self.metric(mode).map(drop)
        })
    }

    /// Returns the number of packets that policies have dropped on node 2.
    fn policy_drops(&self) -> Result<u64> {
        let node = self.cluster.lab.node(2)?;
        Ok(node.drops("PolicyIngress")? + node.drops("PolicyEgress")?)
    }

    fn db(&self, port: u16) -> Result<SocketAddr> {
        Ok((self.cluster.lab.ip("db", NETWORK)?, port).into())
    }

    fn send_datagrams(&self, ports: impl IntoIterator<Item = u16>) -> Result<()> {
        let web = self.cluster.lab.netns("web")?;
        let socket = web.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        for port in ports {
            socket.send_to(b"x", self.db(port)?)?;
        }
        Ok(())
    }

    /// Returns the events of node 2 that match all `filters`.
    fn events(&self, filters: &[&str]) -> Result<Vec<Event>> {
        let mut arguments = vec!["events", "--format", "json"];
        arguments.extend(filters.iter().flat_map(|&filter| ["--filter", filter]));
        let lines = self.cluster.overlay(2, &arguments)?;
        let events = lines.lines().map(serde_json::from_str::<Event>);
        Ok(events.collect::<Result<_, _>>()?)
    }

    fn denial_event(&self, mode: &str, protocol: &str) -> Result<Event> {
        let mut events = self.events(&["policy=only-http", "source=web"])?;
        events.retain(|it| it.attributes["mode"] == mode && it.attributes["protocol"] == protocol);
        events.pop().with_context(|| format!("no {protocol} event"))
    }

    /// Returns the number of denials from `web` to `db` in the metrics of node 2.
    fn metric(&self, mode: &str) -> Result<u64> {
        let series = format!(
            "overlay_policy_denials_total{{network=\"blue\",direction=\"ingress\",mode=\"{mode}\",\
             policy=\"default/only-http\",source=\"frontend\",destination=\"postgres\"}} "
        );
        let text = self.cluster.scrape(2)?;
        let value = text.lines().find_map(|line| line.strip_prefix(&series));
        Ok(value
            .with_context(|| format!("no {series}: {text}"))?
            .parse()?)
    }

    fn wait_for_metric(&self, mode: &str, expected: u64) -> Result<()> {
        eventually(SETTLE_TIMEOUT, || {
            let counted = self.metric(mode)?;
            ensure!(counted == expected, "{counted} denials, not {expected}");
            Ok(())
        })
    }

    /// Keeps flow monitoring on until the result is dropped.
    fn monitor_flows(&self) -> Result<BackgroundProcess> {
        BackgroundProcess::spawn(&mut self.cluster.command(1, &["flows", "--follow"])?)
    }

    /// Returns a flow to port 8080 with a denial in this mode, as node 1 lists it.
    fn denied_flow(&self, mode: &str) -> Result<Flow> {
        let filter = format!("denial={mode}");
        let arguments = [
            "flows",
            "-d0s",
            "--filter",
            "port=8080",
            "--filter",
            &filter,
        ];
        let mut flows: Vec<Flow> = serde_json::from_value(self.cluster.cli_json(1, &arguments)?)?;
        let flow = flows.pop().context("no denied flow")?;
        let denial = flow.denial.as_ref().context("no denial")?;
        ensure!(
            denial.policies == ["default/only-http"]
                && denial.node == node_name(2)
                && [flow.client.title(), flow.server.title()] == ["web", "db"],
            "{flow:#?}"
        );
        Ok(flow)
    }
}

static FIXTURE: SharedFixture<DenialFixture> = SharedFixture::new(DenialFixture::start);

one_cluster! {
    FIXTURE:
    enforced_denials_appear_by_name_in_flows_events_and_metrics,
    audit_mode_reports_what_would_be_denied_and_drops_nothing,
}

fn enforced_denials_appear_by_name_in_flows_events_and_metrics(
    fixture: &mut DenialFixture,
) -> Result<()> {
    fixture.set_mode("enforce")?;
    let cluster = &fixture.cluster;
    let (web, db) = (cluster.lab.netns("web")?, fixture.db(8080)?);
    let _monitor = fixture.monitor_flows()?;
    let flow = eventually(SETTLE_TIMEOUT, || {
        let connected =
            web.enter(|| TcpStream::connect_timeout(&db, Duration::from_millis(300)))?;
        ensure!(connected.is_err(), "the connection was allowed");
        fixture.denied_flow("enforce")
    })?;
    let reason = flow.drop.as_ref().map(|it| it.reason.as_str());
    ensure!(reason == Some("PolicyIngress"), "{flow:#?}");
    let table = cluster.overlay(1, &["flows", "-d0s", "--filter", "policy=only-http"])?;
    ensure!(
        table.contains("on node-2, denied by ingress policy default/only-http"),
        "{table}"
    );

    let event = eventually(SETTLE_TIMEOUT, || {
        fixture.denial_event("enforce", "tcp 8080")
    })?;
    let text = "web to db (tcp 8080) denied by ingress policy default/only-http";
    ensure!(
        event.code == EventCode::POLICY_DENIED
            && event.attributes["text"] == text
            && event.subjects.contains(&Subject::endpoint(NETWORK, "db")),
        "{event:#?}"
    );
    ensure!(fixture.metric("enforce")? >= 2);
    cluster.wait_until_healthy()
}

fn audit_mode_reports_what_would_be_denied_and_drops_nothing(
    fixture: &mut DenialFixture,
) -> Result<()> {
    fixture.set_mode("audit")?;
    let drops_before = fixture.policy_drops()?;
    let cluster = &fixture.cluster;
    let (web, db) = (cluster.lab.netns("web")?, fixture.db(8080)?);
    let _monitor = fixture.monitor_flows()?;
    let session = web.enter(|| Session::open(db))??;
    let flow = eventually(SETTLE_TIMEOUT, || {
        session.echo(b"audited")?;
        fixture.denied_flow("audit")
    })?;
    ensure!(flow.verdict == Verdict::Forwarded, "{flow:#?}");
    let table = cluster.overlay(1, &["flows", "-d0s", "--filter", "port=8080"])?;
    let verdict = "would be denied by ingress policy default/only-http";
    ensure!(table.contains(verdict), "{table}");

    let event = eventually(SETTLE_TIMEOUT, || fixture.denial_event("audit", "tcp 8080"))?;
    ensure!(
        event.action == "audit"
            && event.attributes["count"] == "1"
            && event.attributes["text"].ends_with(verdict),
        "{event:#?}"
    );
    ensure!(fixture.metric("audit")? >= 2);
    let drops = fixture.policy_drops()?;
    ensure!(drops == drops_before, "{drops} drops, not {drops_before}");
    Ok(())
}

#[test]
fn denials_are_counted_once_across_a_restart_and_a_port_scan_stays_bounded() -> Result<()> {
    let mut fixture = DenialFixture::start()?;
    fixture.set_mode("enforce")?;
    let agent = fixture.cluster.agent_mut(2)?;
    agent.stop()?;
    agent.start()?;
    eventually(SETTLE_TIMEOUT, || {
        let text = fixture.cluster.scrape(2)?;
        let isolated =
            "overlay_policy_isolated_endpoints{direction=\"ingress\",mode=\"enforce\"} 1";
        ensure!(text.contains(isolated), "{text}");
        // The metric's labels need the identity of `web`, which arrives through gossip.
        let explained =
            (fixture.cluster).overlay(2, &["policy", "explain", "web", "db", "9/udp"])?;
        ensure!(explained.starts_with("denied"), "{explained}");
        fixture.cluster.check_healthy(2)
    })?;
    // The kernel's entry for this port still has the count from before the restart.
    fixture.send_datagrams([9; 5])?;
    fixture.wait_for_metric("enforce", 5)?;

    let omitted = eventually(SETTLE_TIMEOUT, || {
        fixture.send_datagrams(10_000..50_000)?;
        let status = fixture.cluster.overlay_allowing_problems(2, &["status"])?;
        let words = Vec::from_iter(status.split_whitespace()).join(" ");
        let expected = "endpoint web in network blue caused the most";
        ensure!(words.contains(expected), "{status}");
        fixture.events(&["event=omit"])?.pop().context("no event")
    })?;
    ensure!(omitted.code == EventCode::POLICY_DENIALS_OMITTED);
    fixture.denial_event("enforce", "many ports")?;
    // The map has room again after the scan.
    eventually(SETTLE_TIMEOUT, || {
        fixture.send_datagrams([7])?;
        fixture.denial_event("enforce", "udp 7")
    })?;
    let events = fixture.events(&["name=PolicyIngress"])?;
    ensure!(events.len() < 50, "{} events", events.len());
    ensure!(events.iter().all(|it| it.code == EventCode::POLICY_DENIED));
    fixture.cluster.wait_until_healthy()?;
    check_largest_user_is_named(&fixture.cluster)
}

/// Fills the connection table of node 2 with flows from `db`.
fn check_largest_user_is_named(cluster: &Cluster) -> Result<()> {
    let (db, web) = (cluster.lab.netns("db")?, cluster.lab.ip("web", NETWORK)?);
    let socket = db.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    eventually(SETTLE_TIMEOUT, || {
        for port in 10_000..12_000_u16 {
            socket.send_to(b"x", (web, port))?;
        }
        let status = cluster.overlay_allowing_problems(2, &["status"])?;
        // The report may break its lines between any two words.
        let words = Vec::from_iter(status.split_whitespace()).join(" ");
        let expected = "endpoint db in network blue holds the most";
        ensure!(words.contains(expected), "{status}");
        Ok(())
    })
}
