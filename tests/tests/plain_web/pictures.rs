//! Takes the pictures for the documentation from the responses of a real encrypted cluster.
//!
//! The cluster may need a guest kernel, while Chromium runs on the host. `encrypted_pictures`
//! therefore records the agent's responses, and this module replays them:
//!
//! ```text
//! cargo xtask test encrypted_pictures --long
//! OVERLAY_PICTURES=DIRECTORY cargo xtask test a_recorded_encrypted_cluster --long
//! ```

use std::{fs, path::PathBuf};

use anyhow::{Context as _, Result};
use overlay_tests::{
    browser::Browser,
    cluster::spec_with_containers,
    lab::{Lab, overlay_binary},
};

use super::{UI_TIMEOUT, assert_layout_ok, mock_server::Responses};

/// Returns the path of the recording. It is in Cargo's target directory, which guests can write to.
pub fn recording_path() -> Result<PathBuf> {
    Ok(overlay_binary()?.with_file_name("web-ui-recording.json"))
}

#[test]
#[ignore = "writes pictures to $OVERLAY_PICTURES from the recording of `encrypted_pictures`"]
fn web_ui_shows_a_recorded_encrypted_cluster() -> Result<()> {
    let recording = fs::read(recording_path()?)
        .context("cannot read the recording: run `cargo xtask test encrypted_pictures --long`")?;
    let responses: Responses = serde_json::from_slice(&recording)?;
    let lab = Lab::new(spec_with_containers(&["unused"]))?;
    let web = responses.serve_web_ui(&lab, "recording")?;
    let browser = Browser::start(&lab.node(1)?.netns, lab.directory())?;
    browser.set_color_scheme("light")?;
    for (view, selector, text, picture) in [
        ("map", "#map .container", "postgres-1", "3-hosts"),
        (
            "dependencies",
            "#graph .line",
            "api to postgres: tcp 5432",
            "dependencies",
        ),
    ] {
        browser.open(&format!("{}#{view}", web.address))?;
        browser.wait_for_text("#encryption", &["all networks encrypted"], UI_TIMEOUT)?;
        browser.wait_for_text(".chart", &["sent"], UI_TIMEOUT)?;
        browser.wait_for_text(selector, &[text], UI_TIMEOUT)?;
        assert_layout_ok(&browser)?;
        browser.save_screenshot(picture)?;
    }
    Ok(())
}
