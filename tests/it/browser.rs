//! Drives headless Chromium over the DevTools protocol.
//!
//! Messages go over a pipe and end with a zero byte. Console errors are recorded whichever call is in progress, and
//! dialogs are accepted. Clicks and keys go through the browser's input handling, as a person's do, so they fail on an
//! element that is hidden or covered, and are subject to a form's validation.

use std::path::Path;
use std::process::Stdio;

use coel_os::channel::Stream;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

use crate::support::{guarded, skip};

/// Chromium's executable names. The first is the smallest, and is enough for these tests.
const PROGRAMS: [&str; 4] = ["chromium-headless-shell", "chromium", "chromium-browser", "google-chrome"];

pub struct Browser {
    _process: Child,
    pipe: BufReader<Stream>,
    session: Option<String>,
    calls: u64,
    /// Number of navigations so far.
    navigations: u64,
    /// Console errors, exceptions and failed loads.
    pub complaints: Vec<String>,
}

/// A tab that is not the current one.
pub struct Tab(Option<String>);

impl Browser {
    /// `None` where there is no Chromium, unless `COEL_REQUIRE_CHROMIUM` is set.
    pub async fn start() -> Option<Self> {
        let Some((process, pipe)) = PROGRAMS.iter().find_map(|program| launch(program)) else {
            skip("COEL_REQUIRE_CHROMIUM", &format!("the dashboard needs one of {PROGRAMS:?}"));
            return None;
        };
        let pipe = BufReader::new(pipe);
        let mut browser =
            Self { _process: process, pipe, session: None, calls: 0, navigations: 0, complaints: Vec::new() };
        browser.new_tab().await;
        Some(browser)
    }

    /// Makes an empty tab the current one, and returns the previous one.
    pub async fn new_tab(&mut self) -> Tab {
        let previous = Tab(self.session.take());
        let target = self.call("Target.createTarget", json!({ "url": "about:blank" })).await;
        let attached = json!({ "targetId": target["targetId"], "flatten": true });
        self.session = self.call("Target.attachToTarget", attached).await["sessionId"].as_str().map(str::to_owned);
        for domain in ["Runtime", "Log", "Page"] {
            self.call(&format!("{domain}.enable"), json!({})).await;
        }
        previous
    }

    /// Exchanges the current tab with `other`.
    pub async fn switch_tab(&mut self, other: &mut Tab) {
        std::mem::swap(&mut self.session, &mut other.0);
        self.call("Page.bringToFront", json!({})).await;
    }

    /// Sends a command, and returns its id.
    async fn send(&mut self, method: &str, params: Value) -> u64 {
        self.calls += 1;
        let mut message = json!({ "id": self.calls, "method": method, "params": params });
        if let Some(session) = &self.session {
            message["sessionId"] = json!(session);
        }
        self.pipe.get_mut().write_all(format!("{message}\0").as_bytes()).await.unwrap();
        self.calls
    }

    async fn call(&mut self, method: &str, params: Value) -> Value {
        let id = self.send(method, params).await;
        loop {
            let mut message = self.receive().await;
            if message["id"] == id {
                assert!(message["error"].is_null(), "{method}: {message}");
                return message["result"].take();
            }
        }
    }

    async fn receive(&mut self) -> Value {
        let mut message = Vec::new();
        guarded(self.pipe.read_until(0, &mut message)).await.unwrap();
        let message: Value = serde_json::from_slice(message.strip_suffix(&[0]).expect("the browser ended")).unwrap();
        self.navigations += u64::from(message["method"] == "Page.frameNavigated");
        if message["method"] == "Page.javascriptDialogOpening" {
            self.send("Page.handleJavaScriptDialog", json!({ "accept": true })).await;
        }
        let params = &message["params"];
        let is_complaint = match message["method"].as_str() {
            Some("Runtime.exceptionThrown") => true,
            Some("Runtime.consoleAPICalled") => params["type"] == "error",
            Some("Log.entryAdded") => params["entry"]["level"] == "error",
            _ => false,
        };
        if is_complaint {
            self.complaints.push(params.to_string());
        }
        message
    }

    /// Sets the viewport size and the colour scheme, `light` or `dark`.
    pub async fn resize(&mut self, width: u32, height: u32, scheme: &str) {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600 });
        self.call("Emulation.setDeviceMetricsOverride", size).await;
        let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
        self.call("Emulation.setEmulatedMedia", json!({ "features": features })).await;
    }

    pub async fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({ "url": url })).await;
    }

    /// The value of a script's expression.
    pub async fn value(&mut self, script: &str) -> Value {
        let asked = json!({ "expression": script, "awaitPromise": true, "returnByValue": true });
        let mut said = self.call("Runtime.evaluate", asked).await;
        assert!(said["exceptionDetails"].is_null(), "{script}: {said}");
        said["result"]["value"].take()
    }

    /// Waits until the expression is true. On timeout, panics with the page's text.
    pub async fn until(&mut self, condition: &str) {
        let script = format!(
            "new Promise((resolve) => {{ let turns = 1200; const look = () => ({condition}) ? resolve('') \
             : turns-- ? setTimeout(look, 50) : resolve(document.body.innerText); look(); }})"
        );
        let shown = self.value(&script).await;
        assert_eq!(shown, "", "never: {condition}\n{:?}", self.complaints);
    }

    /// Scrolls the first match of `selector` into view, and moves the mouse to its middle once it is there uncovered.
    async fn aim(&mut self, selector: &str) -> [f64; 2] {
        let script = format!(
            "(() => {{ const target = document.querySelector({}); \
             if (!target?.checkVisibility()) return false; \
             target.scrollIntoView({{ block: 'nearest' }}); \
             const {{ x, y, width, height }} = target.getBoundingClientRect(); \
             globalThis.aimed = [x + width / 2, y + height / 2]; \
             return target.contains(document.elementFromPoint(...aimed)); }})()",
            json!(selector)
        );
        self.until(&script).await;
        let point = serde_json::from_value(self.value("aimed").await).unwrap();
        self.move_mouse(point).await;
        point
    }

    pub async fn move_mouse(&mut self, [x, y]: [f64; 2]) {
        self.call("Input.dispatchMouseEvent", json!({ "type": "mouseMoved", "x": x, "y": y })).await;
    }

    pub async fn click(&mut self, selector: &str) {
        self.click_times(selector, 1).await;
    }

    /// Clicks repeatedly without moving the mouse, as in a double click.
    pub async fn click_times(&mut self, selector: &str, times: u32) {
        let [x, y] = self.aim(selector).await;
        for count in 1..=times {
            for kind in ["mousePressed", "mouseReleased"] {
                let event = json!({ "type": kind, "x": x, "y": y, "button": "left", "clickCount": count });
                self.call("Input.dispatchMouseEvent", event).await;
            }
        }
    }

    /// Types into the focused element, a key for each character.
    pub async fn write(&mut self, text: &str) {
        for key in text.chars() {
            for kind in ["keyDown", "keyUp"] {
                self.call("Input.dispatchKeyEvent", json!({ "type": kind, "key": key, "text": key })).await;
            }
        }
    }

    /// Clicks a field, and replaces its text.
    pub async fn fill(&mut self, selector: &str, text: &str) {
        self.click(selector).await;
        self.call("Input.dispatchKeyEvent", json!({ "type": "keyDown", "commands": ["selectAll"] })).await;
        self.press("Backspace").await;
        self.write(text).await;
    }

    /// Presses Tab until `selector` matches the focused element.
    pub async fn tab_to(&mut self, selector: &str) {
        let is_there = format!("document.activeElement.matches({})", json!(selector));
        for _ in 0..100 {
            if self.value(&is_there).await == true {
                return;
            }
            self.press("Tab").await;
        }
        panic!("the keyboard does not reach {selector}");
    }

    /// Presses a key, such as `Enter`.
    pub async fn press(&mut self, key: &str) {
        let code = match key {
            "Backspace" => 8,
            "Tab" => 9,
            "Enter" => 13,
            "ArrowUp" => 38,
            "ArrowRight" => 39,
            "ArrowDown" => 40,
            _ => panic!("{key} has no code here"),
        };
        let text = if key == "Enter" { "\r" } else { "" };
        for kind in ["keyDown", "keyUp"] {
            let event = json!({ "type": kind, "key": key, "code": key, "windowsVirtualKeyCode": code, "text": text });
            self.call("Input.dispatchKeyEvent", event).await;
        }
    }

    /// Drags a file from the desktop onto the page.
    pub async fn drop_file(&mut self, file: &Path) {
        let data = json!({ "items": [], "files": [file], "dragOperationsMask": 1 });
        for kind in ["dragEnter", "dragOver", "drop"] {
            self.call("Input.dispatchDragEvent", json!({ "type": kind, "x": 50, "y": 50, "data": data })).await;
        }
    }

    /// Puts a PNG file on the headless browser's own clipboard, and pastes it into the focused element.
    pub async fn paste_png(&mut self, file: &[u8]) {
        let permissions = json!({ "permissions": ["clipboardReadWrite", "clipboardSanitizedWrite"] });
        self.call("Browser.grantPermissions", permissions).await;
        self.call("Emulation.setFocusEmulationEnabled", json!({ "enabled": true })).await;
        let blob = format!("new Blob([new Uint8Array({file:?})], {{ type: 'image/png' }})");
        self.value(&format!("navigator.clipboard.write([new ClipboardItem({{ 'image/png': {blob} }})])")).await;
        self.call("Input.dispatchKeyEvent", json!({ "type": "keyDown", "commands": ["paste"] })).await;
    }

    /// Clicks and waits for the reload that follows, which would abort a running script.
    pub async fn click_to_reload(&mut self, selector: &str) {
        let before = self.navigations;
        self.click(selector).await;
        self.until_navigation(before).await;
    }

    pub async fn reload(&mut self) {
        let before = self.navigations;
        self.call("Page.reload", json!({})).await;
        self.until_navigation(before).await;
    }

    async fn until_navigation(&mut self, navigations_before: u64) {
        while self.navigations == navigations_before {
            self.receive().await;
        }
    }

    /// Leaves the current tab's requests for `path` unanswered.
    pub async fn hold_requests(&mut self, path: &str) {
        self.call("Fetch.enable", json!({ "patterns": [{ "urlPattern": format!("*{path}") }] })).await;
    }

    pub async fn release_requests(&mut self) {
        self.call("Fetch.disable", json!({})).await;
    }

    /// Fails the current tab's requests for these paths, and for no others.
    pub async fn block_requests(&mut self, paths: &[&str]) {
        let urls: Vec<_> = paths.iter().map(|path| format!("*{path}")).collect();
        self.call("Network.enable", json!({})).await;
        self.call("Network.setBlockedURLs", json!({ "urls": urls })).await;
    }

    /// Limits what the pages of `origin` may store. Call it before the first of them is opened.
    pub async fn limit_storage(&mut self, origin: &str, bytes: u64) {
        self.call("Storage.overrideQuotaForOrigin", json!({ "origin": origin, "quotaSize": bytes })).await;
    }

    /// Runs `script` at the start of every later page.
    pub async fn prepare_pages(&mut self, script: &str) {
        self.call("Page.addScriptToEvaluateOnNewDocument", json!({ "source": script })).await;
    }

    pub async fn screenshot(&mut self, file: &Path) {
        let image = self.call("Page.captureScreenshot", json!({ "captureBeyondViewport": true })).await;
        let image = data_encoding::BASE64.decode(image["data"].as_str().unwrap().as_bytes()).unwrap();
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, image).unwrap();
    }
}

/// Unsupported: Windows cannot pass the pipe as numbered file descriptors.
#[cfg(windows)]
fn launch(_: &str) -> Option<(Child, Stream)> {
    None
}

/// Starts the program with one end of a socket pair as descriptors 3 and 4, which carry commands and replies.
#[cfg(unix)]
fn launch(program: &str) -> Option<(Child, Stream)> {
    use std::os::fd::AsRawFd;
    let (ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
    ours.set_nonblocking(true).unwrap();
    let mut command = Command::new(program);
    // Chromium's sandbox does not start as root. Disabling it is safe, because the browser loads only our page.
    command.args(["--headless", "--no-sandbox", "--disable-gpu", "--remote-debugging-pipe", "about:blank"]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    // SAFETY: between fork and exec only system calls are made.
    unsafe {
        command.pre_exec(move || {
            // Duplicate above 4 first: if `theirs` is itself 3 or 4, dup2 would leave it close-on-exec.
            let copy = libc::fcntl(theirs.as_raw_fd(), libc::F_DUPFD_CLOEXEC, 10);
            let is_done = copy >= 0 && libc::dup2(copy, 3) >= 0 && libc::dup2(copy, 4) >= 0;
            if is_done { Ok(()) } else { Err(std::io::Error::last_os_error()) }
        });
    }
    Some((command.spawn().ok()?, Stream::from_std(ours).unwrap()))
}
