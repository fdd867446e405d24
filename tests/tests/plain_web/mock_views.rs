//! Checks the dependency graph, flows, history, services and links against the mock agent.

use anyhow::{Result, ensure};
use overlay_tests::{
    browser::{Browser, ENTER, ESCAPE},
    lab::eventually,
};

use super::{
    UI_TIMEOUT, assert_layout_ok,
    mock_activity::{BACKEND_MESSAGE, FLOWS_PROBLEM, SERVICE_ADDRESS},
    mock_agent::DENIED,
    selector_for,
};

/// WebDriver's code point for the left arrow key.
const LEFT: &str = "\u{e012}";

pub fn check_small_cluster(browser: &Browser, address: &str) -> Result<()> {
    check_history(browser)?;
    ensure!(requests(browser, "/flows")? == 0, "the map polls the flows");
    check_graph(browser)?;
    check_flows(browser)?;
    check_address_search(browser)?;
    check_links(browser, address)?;
    assert_layout_ok(browser)
}

fn wait_for(browser: &Browser, selector: &str, parts: &[&str]) -> Result<()> {
    browser.wait_for_text(selector, parts, UI_TIMEOUT).map(drop)
}

fn focus(browser: &Browser, selector: &str) -> Result<()> {
    let script = "document.querySelector(arguments[0]).focus()";
    browser.evaluate(script, &[selector]).map(drop)
}

/// Returns the number of the page's requests whose URL ends with `suffix`.
fn requests(browser: &Browser, suffix: &str) -> Result<u64> {
    let script = "performance.getEntriesByType('resource').filter((it) => it.name.endsWith(arguments[0])).length";
    Ok(serde_json::from_value(
        browser.evaluate(script, &[suffix])?,
    )?)
}

fn check_history(browser: &Browser) -> Result<()> {
    // The average would be lower if the intervals without data counted as zero.
    wait_for(
        browser,
        "#history",
        &["sent 8 Mbit/s", "received 2 Mbit/s", "denied 114"],
    )?;
    wait_for(
        browser,
        "#details",
        &["cart → ledger, tcp 5432", "114 denied"],
    )?;
    let strokes =
        "document.querySelector('.chart .series').getAttribute('d').split('M').length - 1";
    ensure!(browser.evaluate(strokes, &[])? == 2, "the line has no gap");
    focus(browser, ".chart svg")?;
    browser.press(LEFT)?;
    wait_for(browser, ".chart.count", &["denied 2"])?;
    browser.press(LEFT)?;
    wait_for(browser, ".chart.rate", &["sent no data"])?;

    browser.evaluate("performance.setResourceTimingBufferSize(10000)", &[])?;
    browser.click("[data-period='3600']")?;
    for (selector, query) in [
        (
            format!("{} .name", selector_for(&["host", "node-2"])),
            "node=node-2",
        ),
        (
            selector_for(&["container", "node-1", "shop", "api-1"]),
            "node=node-1&endpoint=api-1",
        ),
    ] {
        browser.click(&format!("#map {selector}"))?;
        eventually(UI_TIMEOUT, || {
            let count = requests(browser, &format!("/history?seconds=3600&{query}"))?;
            ensure!(
                count > 0,
                "the page does not request the history of {query}"
            );
            Ok(())
        })?;
    }
    browser.press(ESCAPE)
}

fn check_graph(browser: &Browser) -> Result<()> {
    browser.click("a[href='#dependencies']")?;
    for edge in [
        "web to db: tcp 5432, 16 Mbit/s",
        "web to Internet: tcp 443, ✕ unanswered",
        "gpj to db: tcp 5432, ✕ denied",
    ] {
        wait_for(browser, "#graph .line", &[edge])?;
    }
    ensure!(
        browser.texts("b")?.is_empty(),
        "a name was rendered as HTML"
    );
    assert_layout_ok(browser)?;
    browser.save_screenshot("3-dependencies")?;
    focus(browser, "#graph [aria-label^='shop/web, Deployment ×2']")?;
    browser.press(ENTER)?;
    wait_for(
        browser,
        "#details",
        &[
            "Deployment in shop",
            "web-7d9c5b-bbbbb",
            "tcp 443 unanswered",
        ],
    )?;
    browser.click("[data-grouping=workload]")?;
    wait_for(browser, "#graph .card", &["data/postgres, StatefulSet"])?;
    browser.click("[data-grouping=project]")?;
    wait_for(browser, "#graph .line", &["shop to data: tcp 5432"])
}

fn check_flows(browser: &Browser) -> Result<()> {
    browser.click("a[href='#flows']")?;
    wait_for(
        browser,
        "main",
        &[FLOWS_PROBLEM, DENIED, "no response from the server"],
    )?;
    // The search must not match the denied flow from 10.1.0.23.
    browser.press("/10.1.0.2 5432")?;
    wait_for(
        browser,
        "tbody tr:only-child",
        &["web-7d9c5b-bbbbb:40000", "postgres-0:5432"],
    )?;
    browser.press(ESCAPE)
}

fn check_address_search(browser: &Browser) -> Result<()> {
    browser.click("a[href='#map']")?;
    for (address, name) in [
        ("198.18.0.3", "node-3"),
        ("10.0.0.3", "api-1"),
        (SERVICE_ADDRESS, "db"),
    ] {
        browser.press(&format!("/{ESCAPE}"))?;
        browser.paste(address)?;
        wait_for(browser, "#details li:only-child", &[name, address])?;
    }
    browser.click("#details [data-select*=service]")?;
    wait_for(
        browser,
        "#details",
        &["1 of 2", "postgres-1", "not listening", BACKEND_MESSAGE],
    )
}

/// Expects that the service `db` is selected and that the search box contains its address.
fn check_links(browser: &Browser, address: &str) -> Result<()> {
    browser.click("a[href='#services']")?;
    let link: String = serde_json::from_value(browser.evaluate("location.href", &[])?)?;
    browser.open("about:blank")?;
    browser.open(&link)?;
    wait_for(browser, "tbody tr.lit", &["db"])?;
    wait_for(browser, "#details h2", &["db"])?;
    ensure!(browser.evaluate("document.getElementById('search').value", &[])? == SERVICE_ADDRESS);
    browser.click("a[href='#dependencies']")?;
    wait_for(browser, "main [aria-pressed=true]", &["Project"])?;
    for (step, tab) in [
        ("history.back()", "Services"),
        ("history.forward()", "Dependencies"),
    ] {
        browser.evaluate(step, &[])?;
        wait_for(browser, "nav [aria-current]", &[tab])?;
    }
    for garbage in [
        "constructor?selected=%5B1&grouping=__proto__&period=-1",
        "%?selected=[\"host\",{}]&%ff",
    ] {
        browser.open("about:blank")?;
        browser.open(&format!("{address}#{garbage}"))?;
        wait_for(browser, "#map .name", &["node-1"])?;
        wait_for(
            browser,
            "#details",
            &["As seen from node-1", "sent 8 Mbit/s"],
        )?;
    }
    Ok(())
}

pub fn check_hundreds_of_groups(browser: &Browser, address: &str) -> Result<()> {
    browser.open(&format!("{address}#dependencies"))?;
    wait_for(
        browser,
        "main",
        &["of 404 groups", "omits 105 low-traffic flows"],
    )?;
    wait_for(browser, "#graph .line", &["web to Internet", "unanswered"])?;
    let is_drawn = || anyhow::Ok(browser.texts("#graph .card")?.concat().contains("app-333x"));
    ensure!(browser.texts("#graph .card")?.len() <= 20 && !is_drawn()?);
    assert_layout_ok(browser)?;
    browser.save_screenshot("1000-dependencies")?;
    browser.open(&format!("{address}#dependencies?search=app-333x"))?;
    wait_for(browser, "#graph .card", &["app-333x"])?;
    assert_layout_ok(browser)
}

pub fn check_swarm_service_is_one_box(browser: &Browser) -> Result<()> {
    browser.click("a[href='#dependencies']")?;
    wait_for(browser, "#graph .line", &["Internet to store_api"])?;
    let cards = browser.texts("#graph .card")?;
    let count = |text: &str| cards.iter().filter(|it| it.contains(text)).count();
    ensure!(
        count("store_api") == 1 && count("198.51.100.9") == 0,
        "{cards:?}"
    );
    browser.save_screenshot("swarm-dependencies")
}
