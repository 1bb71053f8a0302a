//! Drives headless Chromium on a node with the Chrome DevTools Protocol.
//!
//! With `--remote-debugging-pipe`, Chromium reads commands from file descriptor 3 and writes replies and events to 4. Each
//! message is JSON and ends with a zero byte. Both descriptors are one end of a socket pair, so reads can have a timeout.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Child;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};

use crate::settings::Settings;
use crate::wait::deadline;
use crate::{Host, command, eventually};

/// Starts Chromium without its own network traffic. The tests run as root, where its sandbox does not work.
const START: &str = "exec chromium --headless --no-sandbox --disable-gpu --disable-quic --no-first-run --disable-sync \
    --disable-background-networking --disable-component-update --disable-dev-shm-usage --disable-lcd-text \
    --no-proxy-server --no-startup-window --hide-scrollbars --remote-debugging-pipe \
    --user-data-dir=\"$TMPDIR/browser\" 3<&0 4<&0 </dev/null >/dev/null 2>&1";

/// A browser with one tab. All its processes are killed when it is dropped.
#[derive(Debug)]
pub struct Browser {
    process: Child,
    pipe: BufReader<UnixStream>,
    /// The tab's session. `None` until the tab is open.
    session: Option<Value>,
    last_id: u64,
    requests: Vec<String>,
}

impl Browser {
    /// Starts a browser on the node, and opens `url`.
    pub fn open(host: &Host, url: &str) -> Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(deadline()))?;
        let mut start = command::words("sh", ["-c", START]);
        start.env("TMPDIR", host.folder()).stdin(OwnedFd::from(theirs)).process_group(0);
        let process = host.ns()?.start(start)?;
        let mut browser =
            Self { process, pipe: BufReader::new(ours), session: None, last_id: 0, requests: Vec::new() };
        let tab = browser
            .call("Target.createTarget", json!({ "url": "about:blank" }))
            .context("starting chromium")?;
        let attach = json!({ "targetId": tab["targetId"], "flatten": true });
        browser.session = Some(browser.call("Target.attachToTarget", attach)?["sessionId"].take());
        browser.call("Network.enable", json!({}))?;
        browser.call("Emulation.setFocusEmulationEnabled", json!({ "enabled": true }))?;
        browser.call("Page.navigate", json!({ "url": url }))?;
        Ok(browser)
    }

    /// Returns the URLs that the tab has requested.
    pub fn requests(&self) -> &[String] {
        &self.requests
    }

    /// Runs JavaScript in the page, and returns its value.
    pub fn evaluate(&mut self, script: &str) -> Result<Value> {
        let mut reply =
            self.call("Runtime.evaluate", json!({ "expression": script, "returnByValue": true }))?;
        ensure!(reply["exceptionDetails"].is_null(), "the script failed: {}", reply["result"]["description"]);
        Ok(reply["result"]["value"].take())
    }

    /// Waits until a JavaScript expression is true.
    pub fn wait_true(&mut self, condition: &str) -> Result<()> {
        eventually(condition, || {
            ensure!(
                self.evaluate(condition)? == true,
                "the page shows {}",
                self.evaluate("document.body.innerText")?
            );
            Ok(())
        })
    }

    /// Waits until the first element that matches a CSS selector contains all `texts`.
    pub fn wait_text(&mut self, selector: &str, texts: &[&str]) -> Result<()> {
        let content = format!("document.querySelector({selector:?}).textContent");
        self.wait_true(&format!("{texts:?}.every((text) => {content}.includes(text))"))
    }

    /// Presses and releases keys, which are named as in `KeyboardEvent.key`.
    pub fn press(&mut self, keys: &[&str]) -> Result<()> {
        for &key in keys {
            let text = match key {
                "Enter" => "\r",
                _ if key.len() == 1 => key,
                _ => "",
            };
            self.call("Input.dispatchKeyEvent", json!({ "type": "keyDown", "key": key, "text": text }))?;
            self.call("Input.dispatchKeyEvent", json!({ "type": "keyUp", "key": key }))?;
        }
        Ok(())
    }

    /// Clicks the middle of the first element that matches a CSS selector. Clicks again if the page has moved it meanwhile,
    /// after a new report or a new size of the window.
    pub fn click(&mut self, selector: &str) -> Result<()> {
        eventually(&format!("a click hits {selector}"), || self.try_click(selector))
    }

    fn try_click(&mut self, selector: &str) -> Result<()> {
        let at = self.evaluate(&format!(
            "{{ const element = document.querySelector({selector:?});
                window.isHit = false;
                const record = ({{ target }}) => isHit = element.parentNode.contains(target);
                addEventListener('click', record, {{ capture: true, once: true }});
                element.scrollIntoView({{ block: 'nearest' }});
                const box = element.getBoundingClientRect();
                [box.x + box.width / 2, box.y + box.height / 2] }}"
        ))?;
        for kind in ["mousePressed", "mouseReleased"] {
            let event = json!({ "type": kind, "x": at[0], "y": at[1], "button": "left", "clickCount": 1 });
            self.call("Input.dispatchMouseEvent", event)?;
        }
        ensure!(self.evaluate("isHit")? == true, "another element was at {at}");
        Ok(())
    }

    /// Sets the window's size in pixels, and the preferred colour scheme: `light` or `dark`.
    pub fn emulate(&mut self, width: u32, height: u32, scheme: &str) -> Result<()> {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", size)?;
        let media = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.call("Emulation.setEmulatedMedia", media).map(drop)
    }

    /// Returns what a screen reader receives: `role: name` for each node of the accessibility tree.
    pub fn accessibility_tree(&mut self) -> Result<Vec<String>> {
        let tree = self.call("Accessibility.getFullAXTree", json!({}))?;
        let nodes = tree["nodes"].as_array().into_iter().flatten().filter(|node| node["ignored"] == false);
        let line = |node: &Value| {
            Some(format!("{}: {}", node["role"]["value"].as_str()?, node["name"]["value"].as_str()?))
        };
        Ok(nodes.filter_map(line).collect())
    }

    /// With `WEAVE_UPDATE_DOCS=1`, writes a PNG image of the page to docs/images.
    pub fn update_screenshot(&mut self, name: &str, scheme: &str) -> Result<()> {
        if !Settings::read()?.update_docs {
            return Ok(());
        }
        // The picture of the map ends above the table of flows.
        let size = "[innerWidth, document.querySelector('section:has(#flows)')?.offsetTop ?? document.body.scrollHeight]";
        let (width, height) = serde_json::from_value(self.evaluate(size)?)?;
        self.emulate(width, height, scheme)?;
        let image = self.call("Page.captureScreenshot", json!({}))?;
        let mut decode = command::line("openssl base64 -d -A -out");
        decode.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/images").join(name));
        command::succeed(decode, image["data"].as_str().context("the screenshot has no data")?).map(drop)
    }

    /// Sends a command, and returns its result.
    fn call(&mut self, method: &str, parameters: Value) -> Result<Value> {
        self.last_id += 1;
        let mut request = json!({ "id": self.last_id, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        self.pipe.get_mut().write_all(format!("{request}\0").as_bytes())?;
        loop {
            let mut bytes = Vec::new();
            self.pipe
                .read_until(0, &mut bytes)
                .with_context(|| format!("waiting for the reply to {method}"))?;
            ensure!(bytes.pop() == Some(0), "chromium has ended during {method}");
            let mut message: Value = serde_json::from_slice(&bytes)?;
            if message["id"] == self.last_id {
                ensure!(message["error"].is_null(), "{method} failed: {}", message["error"]);
                return Ok(message["result"].take());
            }
            self.requests.extend(message["params"]["request"]["url"].as_str().map(str::to_owned));
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
        let _ = self.process.wait();
    }
}
