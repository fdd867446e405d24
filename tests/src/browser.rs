//! Drives headless Chromium through WebDriver, inside one of the test's network namespaces.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{Ipv4Addr, TcpStream},
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

use crate::lab::{Netns, command::BackgroundProcess, eventually};

/// The port of chromedriver. A fixed port is safe, because the namespace belongs to the test.
const DRIVER_PORT: u16 = 9515;
/// Time limit for chromedriver to start or respond, long enough for a busy machine.
const DRIVER_TIMEOUT: Duration = Duration::from_secs(90);
/// Time limit for an element to become clickable.
const CLICK_TIMEOUT: Duration = Duration::from_secs(15);

/// WebDriver's code point for the Tab key. The constants below are for Enter and Escape.
pub const TAB: &str = "\u{e004}";
pub const ENTER: &str = "\u{e007}";
pub const ESCAPE: &str = "\u{e00c}";

/// The JavaScript expression behind [`Browser::texts`]. Its first argument is the selector.
const TEXTS: &str = "[...document.querySelectorAll(arguments[0])]
    .map((it) => it.innerText ?? it.getAttribute('aria-label') ?? it.textContent)";

pub struct Browser<'a> {
    netns: &'a Netns,
    session: String,
    _driver: BackgroundProcess,
}

impl<'a> Browser<'a> {
    /// Starts the browser with a new profile under `directory`.
    pub fn start(netns: &'a Netns, directory: &Path) -> Result<Self> {
        let mut driver = netns.command("chromedriver");
        let driver = BackgroundProcess::spawn(driver.arg(format!("--port={DRIVER_PORT}")))?;
        let mut browser = Self {
            netns,
            session: String::new(),
            _driver: driver,
        };
        eventually(DRIVER_TIMEOUT, || {
            browser.request("GET", "/status", &json!({}))
        })?;
        let profile = format!("--user-data-dir={}", directory.join("chromium").display());
        let mut arguments = vec![
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--disable-dev-shm-usage",
            // The toolbar is otherwise rendered and animated even in headless mode.
            "--kiosk",
            "--force-prefers-reduced-motion",
            "--disable-smooth-scrolling",
            "--disable-features=InitialWebUI,WebUIReloadButton,WebUIOmniboxPopup,\
             WebUIOmniboxAimPopup,PreloadTopChromeWebUI,BackForwardCache,RenderDocument,\
             SpareRendererForSitePerProcess",
            // Messages between processes cost more than messages between threads.
            "--in-process-gpu",
            "--enable-features=NetworkServiceInProcess2",
            &profile,
        ];
        if rustix::process::geteuid().is_root() {
            arguments.push("--no-sandbox");
        }
        let capabilities = json!({"capabilities": {"alwaysMatch": {
            "goog:chromeOptions": {"args": arguments},
            "timeouts": {"script": DRIVER_TIMEOUT.as_secs() * 1000},
            "goog:loggingPrefs": {"browser": "SEVERE"},
        }}});
        let session = browser.request("POST", "/session", &capabilities)?;
        browser.session = format!(
            "/session/{}",
            session["sessionId"].as_str().context("no session")?
        );
        browser.set_viewport(1440, 900, 1)?;
        Ok(browser)
    }

    fn request(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let mut stream = self
            .netns
            .enter(|| TcpStream::connect((Ipv4Addr::LOCALHOST, DRIVER_PORT)))??;
        stream.set_read_timeout(Some(DRIVER_TIMEOUT))?;
        let (session, body) = (&self.session, body.to_string());
        let length = body.len();
        let request = format!(
            "{method} {session}{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes())?;
        // chromedriver keeps the connection open, so read the body by its `Content-Length`.
        let mut stream = BufReader::new(stream);
        let mut length = 0;
        for line in stream.by_ref().lines() {
            match line?.to_ascii_lowercase().as_str() {
                "" => break,
                line => {
                    length = line
                        .strip_prefix("content-length:")
                        .map_or(Ok(length), |it| it.trim().parse())?
                }
            }
        }
        let mut response: Value = serde_json::from_reader(stream.take(length))?;
        let value = response["value"].take();
        ensure!(
            value.get("error").is_none(),
            "{path} {body}: {}",
            value["message"]
        );
        Ok(value)
    }

    fn devtools(&self, command: &str, parameters: &Value) -> Result<Value> {
        let request = json!({"cmd": command, "params": parameters});
        self.request("POST", "/goog/cdp/execute", &request)
    }

    /// Emulates a screen of `width` by `height` pixels with a zoom of `factor` times 100%.
    pub fn set_viewport(&self, width: u32, height: u32, factor: u32) -> Result<()> {
        let (width, height) = (width / factor, height / factor);
        let metrics =
            json!({"width": width, "height": height, "deviceScaleFactor": factor, "mobile": false});
        self.devtools("Emulation.setDeviceMetricsOverride", &metrics)
            .map(drop)
    }

    /// Emulates the desktop's preferred colour scheme, `light` or `dark`.
    pub fn set_color_scheme(&self, scheme: &str) -> Result<()> {
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.devtools("Emulation.setEmulatedMedia", &media)
            .map(drop)
    }

    pub fn open(&self, address: &str) -> Result<()> {
        self.request("POST", "/url", &json!({"url": address}))
            .map(drop)
    }

    /// Evaluates a JavaScript expression, which can refer to `arguments`, and returns its value.
    pub fn evaluate(&self, expression: &str, arguments: &[&str]) -> Result<Value> {
        let script = json!({"script": format!("return {expression}"), "args": arguments});
        self.request("POST", "/execute/sync", &script)
    }

    /// Returns the visible text, or else the screen-reader label, of each element that matches
    /// `selector`.
    pub fn texts(&self, selector: &str) -> Result<Vec<String>> {
        Ok(serde_json::from_value(self.evaluate(TEXTS, &[selector])?)?)
    }

    /// Waits until an element that matches `selector` contains all of `parts`, and returns its
    /// text.
    pub fn wait_for_text(
        &self,
        selector: &str,
        parts: &[&str],
        timeout: Duration,
    ) -> Result<String> {
        // The page does the polling, because each WebDriver request passes through three processes.
        let script = format!(
            "(async () => {{
                const [parts, deadline] = [[...arguments].slice(1), performance.now() + {}];
                for (;;) {{
                    const texts = {TEXTS};
                    const found = texts.find((text) => parts.every((it) => text.includes(it)));
                    if (found !== undefined || performance.now() > deadline) return found ?? texts;
                    await new Promise((resolve) => setTimeout(resolve, 50));
                }}
            }})()",
            timeout.as_millis()
        );
        match self.evaluate(&script, &[&[selector], parts].concat())? {
            Value::String(text) => Ok(text),
            texts => bail!("after {timeout:?} `{selector}` lacks {parts:?}: {texts}"),
        }
    }

    /// Clicks the centre of the first element that matches `selector`. Fails if the element stays
    /// missing or covered. WebDriver's click command takes three times as much CPU time.
    ///
    /// A response can move the element before the click arrives. Such a click is cancelled and repeated.
    pub fn click(&self, selector: &str) -> Result<()> {
        let centre = "(() => {
            const element = document.querySelector(arguments[0]);
            element.scrollIntoView({ block: 'nearest', inline: 'nearest' });
            const [box] = element.getClientRects();
            const centre = [box.x + box.width / 2, box.y + box.height / 2];
            const top = document.elementFromPoint(...centre);
            if (!element.contains(top)) throw new Error(`covered by ${top?.cloneNode().outerHTML}`);
            window.hasClickMissed = true;
            addEventListener('click', (event) => {
                window.hasClickMissed = !event.target.closest(arguments[0]);
                if (hasClickMissed) event.preventDefault(), event.stopPropagation();
            }, { capture: true, once: true });
            return centre;
        })()";
        eventually(CLICK_TIMEOUT, || {
            let centre = self.evaluate(centre, &[selector])?;
            for kind in ["mousePressed", "mouseReleased"] {
                let event = json!({
                    "type": kind, "x": centre[0], "y": centre[1], "button": "left", "clickCount": 1,
                });
                self.devtools("Input.dispatchMouseEvent", &event)?;
            }
            match self.evaluate("window.hasClickMissed", &[])?.as_bool() {
                Some(true) => bail!("the click missed {selector}"),
                _ => Ok(()),
            }
        })
    }

    /// Presses and releases each key in `keys` on the focused element.
    pub fn press(&self, keys: &str) -> Result<()> {
        let stroke = |key| ["keyDown", "keyUp"].map(|kind| json!({"type": kind, "value": key}));
        let strokes: Vec<_> = keys.chars().flat_map(stroke).collect();
        let actions = json!({"actions": [{"type": "key", "id": "keys", "actions": strokes}]});
        self.request("POST", "/actions", &actions).map(drop)
    }

    /// Inserts `text` into the focused element at once, so that the page is redrawn only once.
    pub fn paste(&self, text: &str) -> Result<()> {
        self.devtools("Input.insertText", &json!({"text": text}))
            .map(drop)
    }

    /// Returns the errors that the browser console has logged since the last call, such as
    /// exceptions and blocked requests.
    pub fn take_console_errors(&self) -> Result<Value> {
        self.request("POST", "/se/log", &json!({"type": "browser"}))
    }

    /// Saves a screenshot in the directory given by `OVERLAY_PICTURES`. Does nothing if the
    /// variable is not set.
    pub fn save_screenshot(&self, name: &str) -> Result<()> {
        let Some(directory) = std::env::var_os("OVERLAY_PICTURES") else {
            return Ok(());
        };
        let screenshot = self.request("GET", "/screenshot", &json!({}))?;
        let screenshot =
            data_encoding::BASE64.decode(screenshot.as_str().unwrap_or_default().as_bytes())?;
        fs::create_dir_all(&directory)?;
        Ok(fs::write(
            Path::new(&directory).join(name).with_extension("png"),
            screenshot,
        )?)
    }
}

impl Drop for Browser<'_> {
    fn drop(&mut self) {
        let _ended = self.request("DELETE", "", &json!({}));
    }
}
