//! Tests the web UI with mock clusters of 2 to 1,000 hosts, at several screen sizes and in both
//! colour schemes.

use anyhow::{Result, ensure};
use overlay_tests::{
    browser::{Browser, ENTER, ESCAPE},
    cluster::spec_with_containers,
    lab::Lab,
};

use super::{
    UI_TIMEOUT, assert_layout_ok, mock_activity::SWARM_HOSTS, mock_agent, mock_views, selector_for,
};

#[test]
fn web_ui_cluster_map_is_readable_from_2_to_1000_hosts_on_any_screen() -> Result<()> {
    let lab = Lab::new(spec_with_containers(&["unused"]))?;
    let netns = &lab.node(1)?.netns;
    let browser = Browser::start(netns, lab.directory())?;
    for hosts in [2, 3, 7, 30, 64, 1000] {
        let web = mock_agent::responses(hosts)?.serve_web_ui(&lab, &hosts.to_string())?;
        browser.open(&web.address)?;
        browser.wait_for_text("#encryption", &["backups"], UI_TIMEOUT)?;
        for (name, width, height, zoom, scheme) in [
            ("phone", 360, 1100, 1, "light"),
            ("zoom", 1440, 1500, 2, "light"),
            ("dark", 1440, 900, 1, "dark"),
            ("light", 1440, 900, 1, "light"),
        ] {
            browser.set_viewport(width, height, zoom)?;
            browser.set_color_scheme(scheme)?;
            assert_layout_ok(&browser)
                .map_err(|error| error.context(format!("{hosts} hosts, {name}")))?;
            ensure!(is_dark(&browser)? == (scheme == "dark"));
            let elements = browser.texts("#map [role=button]")?.len();
            ensure!(
                (2..220).contains(&elements),
                "{elements} map elements for {hosts} hosts"
            );
            browser.save_screenshot(&format!("{hosts}-{name}"))?;
        }
        match hosts {
            2 => {
                check_denials_are_shown(&browser)?;
                check_names_are_escaped(&browser)?;
            }
            3 => {
                check_states_have_distinct_styles(&browser, &["encrypted", "plain"])?;
                mock_views::check_small_cluster(&browser, &web.address)?;
            }
            SWARM_HOSTS => {
                check_states_have_distinct_styles(&browser, &["encrypted", "plain", "blocked"])?;
                mock_views::check_swarm_service_is_one_box(&browser)?;
            }
            1000 => {
                check_navigation_with_a_thousand_hosts(&browser)?;
                mock_views::check_hundreds_of_groups(&browser, &web.address)?;
            }
            _ => {}
        }
        // Navigate away first, or the web UI would report that `overlay web` has exited.
        browser.open("about:blank")?;
    }
    Ok(())
}

fn is_dark(browser: &Browser) -> Result<bool> {
    let red = "+getComputedStyle(document.documentElement).backgroundColor.match(/\\d+/)[0]";
    Ok(browser.evaluate(red, &[])?.as_u64() < Some(128))
}

fn check_denials_are_shown(browser: &Browser) -> Result<()> {
    let source = mock_agent::MALICIOUS_NAME.replace('\u{202e}', "\\u202e");
    let (denied, audited) = (mock_agent::DENIED, mock_agent::AUDITED);
    let event = format!("{source} to shop/db (tcp 5432) {denied}");
    browser.wait_for_text("#details", &[&event], UI_TIMEOUT)?;
    browser.click("a[href='#drops']")?;
    let flow = format!("{source} → shop/db, tcp 5432");
    browser.wait_for_text("tbody", &[&flow, denied, audited], UI_TIMEOUT)?;
    browser.click("tbody tr button")?;
    browser.wait_for_text("#details", &[&flow, audited, &event], UI_TIMEOUT)?;
    ensure!(
        browser.texts("b")?.is_empty(),
        "a name was rendered as HTML"
    );
    browser.press(ESCAPE)?;
    browser.click("a[href='#map']")?;
    browser.wait_for_text("#map", &[], UI_TIMEOUT)?;
    Ok(())
}

fn check_names_are_escaped(browser: &Browser) -> Result<()> {
    let shown = mock_agent::MALICIOUS_NAME.replace('\u{202e}', "\\u202e");
    browser.click("#map [data-select*='onclick']")?;
    browser.wait_for_text("#details h2", &[&shown], UI_TIMEOUT)?;
    browser.click("a[href='#containers']")?;
    browser.wait_for_text("tbody tr", &[&shown], UI_TIMEOUT)?;
    ensure!(
        browser.texts("b")?.is_empty(),
        "a name was rendered as HTML"
    );
    browser.click("#theme")?;
    ensure!(is_dark(browser)?, "the button does not switch the theme");
    Ok(())
}

fn check_states_have_distinct_styles(browser: &Browser, states: &[&str]) -> Result<()> {
    for property in ["stroke", "strokeDasharray"] {
        let script = "getComputedStyle(document.querySelector(`#map .${arguments[0]} .stroke`))[arguments[1]]";
        let styles = states
            .iter()
            .map(|state| Ok(browser.evaluate(script, &[state, property])?.to_string()));
        let styles = styles.collect::<Result<std::collections::BTreeSet<_>>>()?;
        ensure!(styles.len() == states.len(), "{styles:?}");
    }
    Ok(())
}

fn check_navigation_with_a_thousand_hosts(browser: &Browser) -> Result<()> {
    let lost = mock_agent::host_name(700);
    browser.wait_for_text("#cluster", &["999 of 1,000 hosts", &lost], UI_TIMEOUT)?;
    browser.click("#map .cell.silent")?;
    browser.wait_for_text(
        "#details",
        &[&lost, "4 minutes ago", "check the host's power"],
        UI_TIMEOUT,
    )?;
    browser.save_screenshot("1000-lost")?;
    browser.press(ESCAPE)?;

    browser.wait_for_text(".legend", &["Only each host's busiest paths"], UI_TIMEOUT)?;
    browser.evaluate(
        "document.querySelector('#map .line.encrypted').focus()",
        &[],
    )?;
    browser.press(ENTER)?;
    browser.wait_for_text(
        "#details",
        &[
            "at least",
            " ms",
            "1422 bytes",
            "epoch 42, 3 hours old",
            "DROPS",
        ],
        UI_TIMEOUT,
    )?;
    browser.press(ESCAPE)?;

    // Drill down from groups to a host, and from the host to its containers.
    for _ in 0..2 {
        browser.click("#map [data-open*='group'] .name")?;
        assert_layout_ok(browser)?;
        browser.save_screenshot("1000-group")?;
    }
    browser.click(&format!("#map {} .mark", selector_for(&["host", "node-1"])))?;
    browser.save_screenshot("1000-host")?;
    browser.click("#details .action")?;
    browser.wait_for_text("#map .container", &["api-1 in shop"], UI_TIMEOUT)?;
    browser.save_screenshot("1000-peers")?;
    assert_layout_ok(browser)?;

    browser.click("a[href='#containers']")?;
    browser.wait_for_text("main", &["Showing the first 200 of 4,500 rows"], UI_TIMEOUT)?;
    browser.press("/")?;
    browser.paste("backup-992")?;
    browser.wait_for_text(
        "tbody tr:only-child",
        &["backup-992", "node-992", "unencrypted"],
        UI_TIMEOUT,
    )?;
    assert_layout_ok(browser)
}
