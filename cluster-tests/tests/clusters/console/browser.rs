//! A headless Chromium that speaks the DevTools protocol on its standard input and output: JSON messages, each ended by
//! a zero byte.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use nix::unistd::Uid;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::{Instant, sleep, timeout};

/// The longest time for one answer, and for a condition of a page.
const PATIENCE: Duration = Duration::from_secs(30);

pub struct Browser {
    requests: ChildStdin,
    messages: BufReader<ChildStdout>,
    last: u64,
    session: Option<String>,
    events: Vec<Value>,
    _process: Child,
    _profile: TempDir,
}

/// A size of the window, and the colors that the system asks for.
#[derive(Debug, Clone, Copy)]
pub struct Look {
    pub name: &'static str,
    pub width: u32,
    pub is_dark: bool,
}

impl Browser {
    /// Starts Chromium with an empty page.
    pub async fn start() -> Self {
        let profile = TempDir::new().unwrap();
        // As root, Chromium starts only without its sandbox.
        let sandbox = if Uid::effective().is_root() {
            "--no-sandbox"
        } else {
            ""
        };
        let command = format!(
            "exec chromium --headless {sandbox} --disable-gpu --hide-scrollbars --no-first-run --disable-background-networking \
             --disable-component-update --disable-sync --disable-quic --ignore-certificate-errors --user-data-dir='{}' --remote-debugging-pipe \
             about:blank 3<&0 4>&1 >/dev/null 2>/dev/null",
            profile.path().display()
        );
        let started = Command::new("sh")
            .args(["-c", &command])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn();
        let mut process = started.unwrap();
        let mut browser = Self {
            requests: process.stdin.take().unwrap(),
            messages: BufReader::new(process.stdout.take().unwrap()),
            last: 0,
            session: None,
            events: Vec::new(),
            _process: process,
            _profile: profile,
        };
        let answer = browser.call("Target.getTargets", json!({})).await;
        let targets = answer["targetInfos"].as_array().unwrap();
        let page = targets
            .iter()
            .find(|target| target["type"] == "page")
            .unwrap();
        let attach = json!({ "targetId": page["targetId"], "flatten": true });
        let attached = browser.call("Target.attachToTarget", attach).await;
        browser.session = attached["sessionId"].as_str().map(str::to_owned);
        for part in ["Page", "Runtime", "Log", "Network"] {
            browser.call(&format!("{part}.enable"), json!({})).await;
        }
        browser
    }

    async fn message(&mut self) -> Value {
        let mut bytes = Vec::new();
        let read = timeout(PATIENCE, self.messages.read_until(0, &mut bytes)).await;
        assert_ne!(
            read.expect("Chromium answers").unwrap(),
            0,
            "Chromium has ended; is it installed?"
        );
        bytes.pop();
        serde_json::from_slice(&bytes).unwrap()
    }

    /// Calls a method of the protocol. The result is null if the page was replaced before it had answered.
    pub async fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.last += 1;
        let mut request = json!({ "id": self.last, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            request["sessionId"] = json!(session);
        }
        let mut bytes = serde_json::to_vec(&request).unwrap();
        bytes.push(0);
        self.requests.write_all(&bytes).await.unwrap();
        loop {
            let message = self.message().await;
            if message["id"] == self.last {
                let is_replaced =
                    message["error"]["message"] == "Inspected target navigated or closed";
                assert!(
                    message["error"].is_null() || is_replaced,
                    "{method}: {message}"
                );
                return message["result"].clone();
            }
            self.events.push(message);
        }
    }

    /// Sets the size of the window and the colors.
    pub async fn set_look(&mut self, look: Look) {
        let size =
            json!({ "width": look.width, "height": 800, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", size).await;
        let colors = if look.is_dark { "dark" } else { "light" };
        let features = json!([{ "name": "prefers-color-scheme", "value": colors }]);
        self.call(
            "Emulation.setEmulatedMedia",
            json!({ "features": features }),
        )
        .await;
    }

    /// Opens a page, and waits until it is complete.
    pub async fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({ "url": url })).await;
        let there = format!(
            "document.readyState == 'complete' && location.href == {}",
            json!(url)
        );
        self.wait_until(&there).await;
    }

    /// The value of an expression in the page; null if the page is just being replaced.
    pub async fn value(&mut self, expression: &str) -> Value {
        let parameters =
            json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        let answer = self.call("Runtime.evaluate", parameters).await;
        assert!(
            answer["exceptionDetails"].is_null(),
            "{expression}: {answer}"
        );
        answer["result"]["value"].clone()
    }

    /// Waits until an expression is true.
    pub async fn wait_until(&mut self, expression: &str) {
        let begun = Instant::now();
        while self.value(expression).await != true {
            if begun.elapsed() > PATIENCE {
                let text = self.value("document.body.innerText").await;
                panic!("{expression}: the page shows {text}");
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits for the first live update: of a region, or a sign of life if the page has no regions.
    pub async fn wait_for_update(&mut self) {
        let has_regions = "!!document.querySelector('main section[id]')";
        let wanted = if self.value(has_regions).await == true {
            "region"
        } else {
            "beat"
        };
        let is_wanted = |event: &Value| {
            event["method"] == "Network.eventSourceMessageReceived"
                && event["params"]["eventName"] == wanted
        };
        let begun = Instant::now();
        while !self.events.iter().any(is_wanted) {
            assert!(begun.elapsed() < PATIENCE, "the page gets no {wanted}");
            let message = self.message().await;
            self.events.push(message);
        }
    }

    /// Waits until the page shows a text. Between two pages there is none.
    pub async fn wait_for_text(&mut self, text: &str) {
        let shows = format!("!!document.body?.innerText.includes({})", json!(text));
        self.wait_until(&shows).await;
    }

    /// Clicks the button or link with this text or label.
    pub async fn click(&mut self, name: &str) {
        let find = format!(
            "[...document.querySelectorAll('button, a')].find(node => (node.ariaLabel ?? node.innerText).trim() == {})",
            json!(name)
        );
        // In one step, because the page may be replaced at any time.
        let click = format!("(node => {{ node?.click(); return !!node }})({find})");
        self.wait_until(&click).await;
    }

    /// What the browser has complained about since the last call, and requests to other hosts than 127.0.0.1.
    pub fn complaints(&mut self) -> Vec<String> {
        let events = std::mem::take(&mut self.events).into_iter();
        let complaints = events.filter_map(|event| {
            let params = &event["params"];
            match event["method"].as_str()? {
                "Log.entryAdded" => Some(params["entry"].to_string()),
                "Runtime.exceptionThrown" => Some(params["exceptionDetails"].to_string()),
                "Runtime.consoleAPICalled" => Some(params["args"].to_string()),
                "Network.requestWillBeSent" => {
                    let url = params["request"]["url"].as_str()?;
                    (!url.starts_with("http://127.0.0.1:")).then(|| url.to_owned())
                }
                _ => None,
            }
        });
        complaints.collect()
    }

    /// Saves a picture of the whole page.
    pub async fn save_picture(&mut self, path: &Path) {
        let metrics = self.call("Page.getLayoutMetrics", json!({})).await;
        let mut clip = metrics["cssContentSize"].clone();
        clip["scale"] = json!(1);
        let parameters = json!({ "captureBeyondViewport": true, "clip": clip });
        let answer = self.call("Page.captureScreenshot", parameters).await;
        let picture = BASE64_STANDARD
            .decode(answer["data"].as_str().unwrap())
            .unwrap();
        std::fs::write(path, picture).unwrap();
    }
}
