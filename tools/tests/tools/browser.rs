//! The status page in headless Chromium.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use synod::config::MetricsConfig;
use synod_sim::{free_addresses, http_get};

use crate::cluster::TestCluster;
use crate::process::{PATIENCE, Running, arg, temporary, wait_for};

/// A tab, driven by the DevTools protocol.
struct Browser {
    pipe: BufReader<UnixStream>,
    session: Value,
    _process: Running,
}

impl Browser {
    fn start(profile: &Path) -> Self {
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut shell = Command::new("sh");
        let line = "exec chromium --headless --disable-gpu --disable-quic --no-first-run --disable-background-networking \
            --disable-component-update --disable-sync --no-proxy-server --remote-debugging-pipe --user-data-dir=\"$0\" \"$@\" 3<&0 4<&0";
        shell.args(["-c", line, arg(profile)]).args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
        let process = Running::spawn(shell, |shell| {
            shell.stdin(OwnedFd::from(theirs));
        });
        let mut browser = Self { pipe: BufReader::new(ours), session: json!(""), _process: process };
        let tab = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        browser.session = browser
            .call("Target.attachToTarget", json!({ "targetId": tab["targetId"], "flatten": true }))["sessionId"]
            .take();
        browser
    }

    fn call(&mut self, method: &str, params: Value) -> Value {
        write!(
            self.pipe.get_mut(),
            "{}\0",
            json!({ "id": 1, "sessionId": self.session, "method": method, "params": params })
        )
        .unwrap();
        let mut messages =
            (&mut self.pipe).split(0).map(|message| serde_json::from_slice::<Value>(&message.unwrap()).unwrap());
        messages.find(|message| message["id"] == 1).expect("the browser answers")["result"].take()
    }

    fn value(&mut self, expression: &str) -> Value {
        self.call("Runtime.evaluate", json!({ "expression": expression }))["result"]["value"].take()
    }
}

#[test]
#[ignore = "needs Chromium"]
fn the_status_page_fits_a_phone_has_names_for_all_and_keeps_text_as_text() {
    let (address, name) = (free_addresses(1)[0], "<img src=x onerror='alert(1)'>&amp;");
    let mut cluster = TestCluster::start_with(3, 1, 1, |config| {
        config.preferred_leader = Some(1);
        if config.node == 1 {
            (config.metrics, config.dir) = (Some(MetricsConfig::new(address)), name.into());
        }
    });
    cluster.kill(3);
    wait_for("commits on the page", || {
        cluster.append_all(1, b"one\n").success();
        http_get(address, "/", "*/*")
            .filter(|(_, page)| page.contains("Latency by phase") && page.contains("node 3 is unreachable"))
    });
    let profile = temporary();
    let mut browser = Browser::start(profile.path());
    browser.call(
        "Emulation.setDeviceMetricsOverride",
        json!({ "width": 360, "height": 640, "deviceScaleFactor": 1, "mobile": true }),
    );
    browser.call("Page.navigate", json!({ "url": format!("http://{address}/") }));
    wait_for("the page", || {
        (browser.value("document.title + document.readyState") == "Synod node 1complete").then_some(())
    });
    assert!(browser.value("document.body.innerText").as_str().unwrap().contains(name));
    assert_eq!(browser.value("document.querySelectorAll('img, script, link, [src]').length"), 0);
    assert_eq!(browser.value("document.documentElement.scrollWidth"), 360);
    assert_eq!(browser.value("document.querySelector('svg path').getBBox().height"), 100);
    for _ in 0..5 {
        browser.call("Input.dispatchKeyEvent", json!({ "type": "keyDown", "key": "Tab", "windowsVirtualKeyCode": 9 }));
    }
    assert_eq!(browser.value("document.activeElement.ariaLabel"), "Nodes", "after four links comes the first table");
    let tree = browser.call("Accessibility.getFullAXTree", json!({}));
    for role in ["image", "link", "region", "heading", "columnheader", "rowheader"] {
        let found: Vec<_> =
            tree["nodes"].as_array().unwrap().iter().filter(|node| node["role"]["value"] == role).collect();
        assert!(!found.is_empty() && found.iter().all(|node| node["name"]["value"] != ""), "{role}");
    }
}
