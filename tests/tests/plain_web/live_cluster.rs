//! Tests that the web UI shows the container traffic and the events of a real three-node cluster.

use std::{
    fs::File,
    io::Write as _,
    net::{SocketAddr, TcpStream},
    os::{fd::AsRawFd as _, unix::process::CommandExt as _},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    browser::{Browser, ENTER, ESCAPE, TAB},
    cluster::{COMMAND_TIMEOUT, Cluster},
    http,
    lab::{
        command, eventually, overlay_binary,
        traffic::{PacedFlow, Session},
    },
};
use rustix::process::Signal;

use super::{UI_TIMEOUT, WebProcess, assert_layout_ok, selector_for};
use crate::plain_services::ServiceFixture;

/// Maximum time until the web UI must show a change in the cluster.
const MAX_UPDATE_DELAY: Duration = Duration::from_secs(2);
const MARKUP: &str = "<img src=x onerror=alert(1)>";

#[test]
fn web_ui_shows_container_traffic_and_cluster_events() -> Result<()> {
    let fixture = ServiceFixture::start(&[&["client"], &["orders", "search"], &["billing"]], &[])?;
    let (cluster, directory) = (&fixture.cluster, fixture.cluster.lab.directory());
    cluster.overlay(
        1,
        &[
            "node",
            "update",
            "node-2",
            "--label-add",
            &format!("note={MARKUP}"),
        ],
    )?;
    let start_traffic = |from, to, rate| {
        let to = SocketAddr::new(cluster.lab.ip(to, "blue")?, 8080);
        PacedFlow::start(cluster.lab.netns(from)?, to, rate)
    };
    let _traffic = [
        start_traffic("client", "orders", 1_000_000)?,
        start_traffic("search", "billing", 100_000)?,
        start_traffic("orders", "search", 20_000)?,
    ];
    let mut web = WebProcess::start(cluster.command(1, &["web"])?, directory)?;
    check_access_control(cluster, &web.address)?;
    let browser = Browser::start(&cluster.lab.node(1)?.netns, directory)?;
    browser.open(&web.address)?;
    browser.wait_for_text("#cluster", &["3 of 3 hosts", "4 containers"], UI_TIMEOUT)?;

    check_rates_on_click(&browser)?;
    check_list_search(&browser, &fixture)?;
    check_keyboard_navigation(&browser)?;
    check_dependencies_and_flows(&browser, &fixture)?;
    check_live_updates(&browser, cluster)?;
    check_container_in_two_networks_counts_once(&browser, cluster)?;
    check_history(&browser)?;

    command::send_signal(web.process.id(), Signal::INT)?;
    ensure!(
        web.process.wait()?.success(),
        "Ctrl-C must exit with status 0"
    );
    browser
        .wait_for_text(
            "#trouble",
            &["overlay web is no longer running"],
            UI_TIMEOUT,
        )
        .map(drop)
}

fn check_dependencies_and_flows(browser: &Browser, fixture: &ServiceFixture) -> Result<()> {
    let closed_port = SocketAddr::new(fixture.cluster.lab.ip("billing", "blue")?, 9);
    ensure!(
        fixture
            .client()?
            .enter(|| Session::open(closed_port))?
            .is_err()
    );
    browser.click("a[href='#dependencies']")?;
    // All containers except the client are backends of the service `web`.
    browser.wait_for_text("#graph .card", &["web, service ×3"], UI_TIMEOUT)?;
    browser.click("[data-grouping=workload]")?;
    for edge in [
        &["client to orders: tcp 8080", "Mbit/s"][..],
        &["client to billing: tcp 9", "refused"],
    ] {
        browser.wait_for_text("#graph .line", edge, UI_TIMEOUT)?;
    }
    let positions =
        "[...document.querySelectorAll('#graph .card')].map((it) => it.getAttribute('transform'))";
    let before = browser.evaluate(positions, &[])?;
    std::thread::sleep(Duration::from_millis(1500));
    ensure!(
        browser.evaluate(positions, &[])? == before,
        "the graph moves while only the rates change"
    );
    browser.click("#graph [aria-label^='client to orders'] text")?;
    wait_for_rate(browser, "To the server", 8.0)?;
    browser.save_screenshot("running-dependencies")?;
    assert_layout_ok(browser)?;

    browser.click("a[href='#flows']")?;
    browser.press("/")?;
    browser.paste(&format!("{} refused", closed_port.ip()))?;
    let row = ["client:", "billing:9", "refused by the server"];
    browser.wait_for_text("tbody tr:only-child", &row, UI_TIMEOUT)?;
    browser.press(ESCAPE)?;

    browser.click("a[href='#services']")?;
    browser.click("tbody tr button")?;
    let address = fixture.addresses[0].to_string();
    let parts = [address.as_str(), "80:8080", "app=web", "3 of 3", "billing"];
    browser.wait_for_text("#details", &parts, UI_TIMEOUT)?;
    browser.press(ESCAPE)?;
    browser.click("a[href='#map']")
}

/// Checks the history of the client, which has sent 8 Mbit/s since the start of the test.
fn check_history(browser: &Browser) -> Result<()> {
    browser.click(&selector_for(&["container", "node-1", "blue", "client"]))?;
    browser.wait_for_text(".chart.rate .tone", &["sent", "Mbit/s"], UI_TIMEOUT)?;
    browser.save_screenshot("running-history")?;
    assert_layout_ok(browser)
}

fn check_container_in_two_networks_counts_once(browser: &Browser, cluster: &Cluster) -> Result<()> {
    cluster.create_network("green", &["--subnet", "10.8.0.0/24"])?;
    let netns = cluster.lab.netns("client")?.name();
    let place = ["--name", "client", "--netns", netns, "--interface", "eth1"];
    cluster.overlay(1, &[&["endpoint", "attach", "green"], &place[..]].concat())?;
    let second = selector_for(&["container", "node-1", "green", "client"]);
    browser.wait_for_text(&second, &["client"], UI_TIMEOUT)?;
    browser
        .wait_for_text("#cluster", &["3 containers"], UI_TIMEOUT)
        .map(drop)
}

fn check_access_control(cluster: &Cluster, address: &str) -> Result<()> {
    let (socket, secret) = address
        .trim_start_matches("http://")
        .split_once('/')
        .context(address.to_owned())?;
    let (socket, host): (SocketAddr, _) = (socket.parse()?, &cluster.lab.node(1)?.netns);
    let status = |path: &str| {
        let stream = host.enter(|| TcpStream::connect(socket))??;
        anyhow::Ok(http::request_over(stream, "GET", path, None)?.status)
    };
    ensure!(status("/overview")? == 403 && status(&format!("/{secret}overview"))? == 200);
    let outside = SocketAddr::new(cluster.address(1)?, socket.port());
    ensure!(
        host.enter(|| TcpStream::connect(outside))?.is_err(),
        "the web UI is reachable on a non-loopback address"
    );

    let (status, error) =
        cluster.expect_failure(1, &["web", "--port", &socket.port().to_string()])?;
    ensure!(
        status == 1 && error.contains("the port is already in use"),
        "{error}"
    );
    // Execute the binary through a file descriptor, because an unprivileged user may lack access to
    // its parent directories.
    let program = File::open(overlay_binary()?)?;
    let mut unprivileged = Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()));
    unprivileged
        .arg("--socket")
        .arg(cluster.agent(1)?.socket())
        .arg("web");
    let output = command::run(unprivileged.uid(65_534).gid(65_534), COMMAND_TIMEOUT)?;
    // Either the mode of the socket or the agent denies access.
    let is_denied = output.stderr.contains("is not allowed to access the agent")
        || output.stderr.contains("is not allowed to use the agent");
    ensure!(output.stdout.is_empty() && is_denied, "{output:?}");
    Ok(())
}

/// Waits until the details panel shows a rate of about `megabits` Mbit/s under the label `name`.
/// The tolerance allows for packet headers.
fn wait_for_rate(browser: &Browser, name: &str, megabits: f64) -> Result<()> {
    eventually(UI_TIMEOUT, || {
        let (names, values) = (browser.texts("#details dt")?, browser.texts("#details dd")?);
        let (_, value) = names
            .iter()
            .zip(&values)
            .find(|(it, _)| *it == name)
            .context("the details panel has no such entry")?;
        let shown = match value.split_once(' ') {
            Some((number, "Mbit/s")) => number.parse()?,
            Some((number, "kbit/s")) => number.parse::<f64>()? / 1000.0,
            _ => 0.0,
        };
        ensure!(
            (0.9..1.2).contains(&(shown / megabits)),
            "{name} is {value}, not {megabits} Mbit/s"
        );
        Ok(())
    })
}

fn check_rates_on_click(browser: &Browser) -> Result<()> {
    let [fast, slow, idle] = [
        ["node-1", "node-2"],
        ["node-2", "node-3"],
        ["node-1", "node-3"],
    ]
    .map(|[one, other]| format!("#map {}", selector_for(&["line", one, other, "plain"])));
    browser.wait_for_text(&fast, &["unencrypted", "Mbit/s"], UI_TIMEOUT)?;
    browser.click(&format!("{fast} text"))?;
    wait_for_rate(browser, "To node-2", 8.0)?;
    browser.wait_for_text(
        "#details",
        &[" ms", "0%", "1450 bytes", "client ↔ orders", "--encrypted"],
        UI_TIMEOUT,
    )?;
    browser.save_screenshot("running-line")?;
    let width = |line: &str| {
        let width =
            "+document.querySelector(arguments[0] + ' .stroke').getAttribute('stroke-width')";
        browser
            .evaluate(width, &[line])?
            .as_f64()
            .context("no line")
    };
    ensure!(width(&fast)? > 2.0 * width(&slow)? && width(&slow)? > 2.0 * width(&idle)?);

    browser.click(&selector_for(&["container", "node-2", "blue", "search"]))?;
    wait_for_rate(browser, "Sent", 0.96)?;
    let parts = [
        "billing",
        "node-3 · unencrypted",
        "round trip",
        "orders",
        "node-2 · local",
        "search was attached",
    ];
    browser.wait_for_text("#details", &parts, UI_TIMEOUT)?;
    browser.save_screenshot("running-container")?;
    browser.click(&format!("#map {} .name", selector_for(&["host", "node-2"])))?;
    wait_for_rate(browser, "Received", 9.0)?;
    browser.wait_for_text(
        "#details",
        &[
            "of 10 Gbit/s",
            "of one CPU",
            "0/s on wire0",
            "epoch 1, ",
            MARKUP,
        ],
        UI_TIMEOUT,
    )?;
    browser.save_screenshot("running-host")?;
    browser.press(ESCAPE)?;
    assert_layout_ok(browser)
}

fn check_list_search(browser: &Browser, fixture: &ServiceFixture) -> Result<()> {
    let orders = fixture.cluster.lab.ip("orders", "blue")?.to_string();
    let version = env!("CARGO_PKG_VERSION");
    for (list, search, row) in [
        (
            "hosts",
            "onerror",
            &["node-2", "ready", "worker", version, "now", MARKUP][..],
        ),
        ("networks", "BLUE", &["blue", "unencrypted", "\t4\t3\t"]),
        (
            "containers",
            &format!("{orders}, node-2"),
            &["orders", "Mbit/s", "client"],
        ),
        ("services", "billing", &["web", "80:8080", "3 of 3"]),
        (
            "drops",
            "client port",
            &["node-1", "service has no such port", "client → web, tcp 81"],
        ),
    ] {
        browser.click(&format!("a[href='#{list}']"))?;
        if list == "drops" {
            // The list names the flow only while it is recent.
            let connect = || Session::open(fixture.service_address(81));
            ensure!(fixture.client()?.enter(connect)?.is_err());
        }
        browser.wait_for_text("tbody tr", row, UI_TIMEOUT)?;
        browser.save_screenshot(&format!("running-{list}"))?;
        browser.press("/")?;
        browser.paste(search)?;
        let rows = browser.texts("tbody tr")?;
        ensure!(
            rows.len() == 1 && rows[0].contains(row[0]),
            "{search}: {rows:?}"
        );
        ensure!(
            browser.texts("main img")?.is_empty(),
            "a label was rendered as HTML"
        );
        browser.paste("zz")?;
        browser.wait_for_text("main", &["Nothing matches"], UI_TIMEOUT)?;
        browser.press(ESCAPE)?;
        assert_layout_ok(browser)?;
    }
    browser.click("a[href='#map']")
}

fn check_keyboard_navigation(browser: &Browser) -> Result<()> {
    let has_focus = || {
        anyhow::Ok(
            browser
                .texts("#map :focus")?
                .concat()
                .starts_with("billing in blue"),
        )
    };
    for _ in 0..30 {
        if has_focus()? {
            break;
        }
        browser.press(TAB)?;
    }
    browser.press(ENTER)?;
    browser.wait_for_text("#details h2", &["billing"], UI_TIMEOUT)?;
    std::thread::sleep(Duration::from_secs(1));
    ensure!(has_focus()?, "the focus is lost while the map changes");
    browser.press(ESCAPE)?;
    browser
        .wait_for_text("#details", &["As seen from node-1"], UI_TIMEOUT)
        .map(drop)
}

fn check_live_updates(browser: &Browser, cluster: &Cluster) -> Result<()> {
    let promptly = |label: &str, selector: &str, parts: &[&str]| {
        let started = Instant::now();
        browser
            .wait_for_text(selector, parts, MAX_UPDATE_DELAY)
            .context(label.to_owned())?;
        // The test harness shows `println!` output only on failure, so write to stdout directly.
        anyhow::Ok(writeln!(
            std::io::stdout(),
            "{label}: {:?}",
            started.elapsed()
        )?)
    };
    cluster.overlay(1, &["keys", "rotate"])?;
    promptly("a rotation", "#details", &["Key rotation started: epoch 2"])?;
    browser.wait_for_text("#keys", &["epoch 2"], UI_TIMEOUT)?;

    // Block the data path between nodes 2 and 3. Both still respond to node 1, which serves the web
    // UI.
    let line = format!(
        "#map {}",
        selector_for(&["line", "node-2", "node-3", "plain"])
    );
    let [second, third] = [cluster.address(2)?, cluster.address(3)?];
    cluster.block_traffic(&format!(
        "ip saddr {second} ip daddr {third} udp dport 4789"
    ))?;
    promptly("a firewall", &line, &["blocked"])?;
    browser.wait_for_text("#details", &["UDP 4789 (VXLAN) passes"], UI_TIMEOUT)?;
    cluster.unblock_traffic()?;
    browser.wait_for_text(
        "#details",
        &["path between node-2 and node-3 is no longer blocked"],
        UI_TIMEOUT,
    )?;

    cluster.lab.underlay.partition(&[3])?;
    let both = format!(
        "#map:has({}.blocked) .card.silent .name",
        selector_for(&["line", "node-2", "node-3", "plain"])
    );
    promptly("a cut wire", &both, &["node-3"])?;
    browser.wait_for_text(
        "#cluster",
        &["2 of 3 hosts", "no response from node-3"],
        UI_TIMEOUT,
    )?;
    browser.save_screenshot("running-cut")?;
    browser.click(&selector_for(&["container", "node-3", "blue", "billing"]))?;
    browser.wait_for_text("#details dl", &["unknown"], UI_TIMEOUT)?;
    browser.press(ESCAPE)?;

    cluster.overlay(1, &["node", "rm", "--force", "--yes", "node-3"])?;
    promptly(
        "an eviction",
        "body",
        &["2 of 2 hosts", "node-3 was removed from the cluster"],
    )?;
    browser.save_screenshot("running-evicted")?;
    assert_layout_ok(browser)
}
