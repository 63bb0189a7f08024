//! A headless Chromium for UI tests, driven over the WebDriver protocol.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value as Json, json};

use crate::support::project::wait_until;
use crate::tools::servers::Server;
use crate::tools::{require_program, require_variable};

/// The key of element references in WebDriver responses.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A browser that takes longer to respond is considered hung.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// One window of a browser.
pub struct Browser {
    driver: Server,
    session: String,
}

impl Browser {
    pub fn open() -> Browser {
        require_program("chromedriver", "chromium-driver");
        let driver = Server::start(|port| {
            let mut command = Command::new("chromedriver");
            command.arg(format!("--port={port}"));
            command
        });
        let mut arguments = vec![
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--no-first-run",
            "--window-size=1300,900",
        ];
        if rustix::process::geteuid().is_root() {
            arguments.push("--no-sandbox");
        }
        let mut browser = Browser { driver, session: String::new() };
        let capabilities = json!({
            "goog:chromeOptions": { "args": arguments },
            "goog:loggingPrefs": { "browser": "ALL" },
        });
        let capabilities = json!({ "capabilities": { "alwaysMatch": capabilities } });
        let session = browser.request("POST", "/session", &capabilities);
        let id = session["sessionId"].as_str().unwrap_or_else(|| panic!("no session: {session}"));
        browser.session = format!("/session/{id}");
        browser
    }

    pub fn navigate(&self, address: &str) {
        self.command("/url", &json!({ "url": address }));
    }

    /// Switches to a new tab.
    pub fn open_tab(&self) {
        let tab = self.command("/window/new", &json!({ "type": "tab" }));
        self.command("/window", &json!({ "handle": tab["handle"] }));
    }

    /// The visible text of the page.
    pub fn text(&self) -> String {
        let script = json!({ "script": "return document.body.innerText", "args": [] });
        self.command("/execute/sync", &script).as_str().unwrap_or_default().to_owned()
    }

    pub fn wait_for_text(&self, part: &str) {
        let mut last = String::new();
        let poll = || {
            last = self.text();
            last.contains(part).then_some(())
        };
        let found =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| wait_until(part, poll)));
        assert!(found.is_ok(), "the page lacks {part:?}:\n{last}\n{:?}", self.errors());
    }

    /// Clicks on the first element with this text, once it is there.
    pub fn click(&self, text: &str) {
        let path = format!("//*[text()[normalize-space()='{text}']]");
        let find = json!({ "using": "xpath", "value": path });
        wait_until(text, || {
            let element = self.command("/element", &find)[ELEMENT].as_str()?.to_owned();
            let clicked = self.command(&format!("/element/{element}/click"), &json!({}));
            // The page may have re-rendered the element.
            clicked["error"].is_null().then_some(())
        });
    }

    /// Replaces the text in the field with this label.
    pub fn fill(&self, label: &str, text: &str) {
        let script = "const [label, text] = arguments;
            const field = document.querySelector(`[aria-label='${label}']`);
            field.value = text;
            field.dispatchEvent(new Event('input', { bubbles: true }))";
        self.command("/execute/sync", &json!({ "script": script, "args": [label, text] }));
    }

    /// Fails if axe finds an accessibility violation in the current page.
    pub fn check_accessibility(&self) {
        let axe =
            require_variable("DAGMAR_AXE", "the path of axe.min.js from the npm package axe-core");
        let axe = std::fs::read_to_string(axe).expect("DAGMAR_AXE names a file");
        let install = json!({ "script": format!("{axe}; window.axe = axe"), "args": [] });
        self.command("/execute/sync", &install);
        let script = "const done = arguments[0];
            axe.run().then(({violations}) => done(violations.map(({help, nodes}) =>
              `${help}: ${nodes.map(({html}) => html).join(' ')}`)),
              (error) => done([`${error}`]))";
        let violations = self.command("/execute/async", &json!({ "script": script, "args": [] }));
        assert_eq!(violations, json!([]));
    }

    /// The browser's console errors, such as blocked scripts.
    pub fn errors(&self) -> Vec<String> {
        let log = self.command("/se/log", &json!({ "type": "browser" }));
        let entries = log.as_array().cloned().unwrap_or_default();
        let severe = entries.iter().filter(|entry| entry["level"] == "SEVERE");
        severe.map(|entry| entry["message"].to_string()).collect()
    }

    fn command(&self, command: &str, message: &Json) -> Json {
        self.request("POST", &format!("{}{command}", self.session), message)
    }

    /// Sends one command, and returns the `value` of the answer.
    fn request(&self, method: &str, path: &str, message: &Json) -> Json {
        let mut stream = TcpStream::connect(&self.driver.address).expect("the driver listens");
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).expect("sockets have time limits");
        let (body, host) = (message.to_string(), &self.driver.address);
        let length = body.len();
        let head = format!(
            "{method} {path} HTTP/1.1\r\nhost: {host}\r\ncontent-type: application/json\r\n\
             content-length: {length}\r\nconnection: close\r\n\r\n"
        );
        stream.write_all((head + &body).as_bytes()).expect("the driver reads");
        let mut reader = BufReader::new(stream);
        let (mut line, mut length) = (String::new(), 0);
        while reader.read_line(&mut line).expect("the driver answers") > 2 {
            let field = line.to_lowercase();
            if let Some(value) = field.strip_prefix("content-length:") {
                length = value.trim().parse().expect("a length is a number");
            }
            line.clear();
        }
        let mut response = vec![0; length];
        reader.read_exact(&mut response).expect("the answer is complete");
        let response: Json = serde_json::from_slice(&response).expect("the driver answers in JSON");
        response["value"].clone()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The driver ends its browser with the session.
        let path = std::mem::take(&mut self.session);
        if !path.is_empty() && !std::thread::panicking() {
            self.request("DELETE", &path, &json!({}));
        }
    }
}
