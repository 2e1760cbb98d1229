//! The interval log in the Python library of HdrHistogram, and the pages in headless Chromium.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::{START, bench, write_generator};

const READ_LOG: &str = "
import json, sys
from hdrh.histogram import HdrHistogram
from hdrh.log import HistogramLogReader
reader = HistogramLogReader(sys.argv[1], HdrHistogram(1, 120 * 10**9, 3))
print(json.dumps([
    [h.get_start_time_stamp(), h.get_end_time_stamp(), h.get_total_count()]
    + [h.get_value_at_percentile(p) // 1000 for p in (25, 75)]
    for h in iter(reader.get_next_interval_histogram, None)]))
";

#[test]
#[ignore = "needs Python's hdrhistogram"]
fn python_reads_the_interval_log() {
    let packages = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("applications");
    let root = tempfile::tempdir().unwrap();
    write_generator(root.path(), "a.json", "a", 100);
    write_generator(root.path(), "b.json", "b", 900);
    bench(root.path(), "merge a.json b.json", 0);
    let mut python = Command::new("python3");
    python.args(["-B", "-c", READ_LOG]).arg(root.path().join("merged.hlog")).env("PYTHONPATH", packages);
    let output = python.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let ms = 1000.0 * START;
    assert_eq!(
        serde_json::from_slice::<Value>(&output.stdout).unwrap(),
        json!([[ms, ms + 1000.0, 200, 100, 900], [ms + 1000.0, ms + 1500.0, 200, 100, 900]])
    );
}

const MARKUP: &str = "</title><img/src=x/onerror=alert(1)>&amp;\"'";

/// Shows the pages at a phone's width, and replaces its own body with what it found in each.
const PROBE: &str = r#"<!doctype html><meta charset="utf-8">
<iframe width="360" src="merged.html"></iframe><iframe width="360" src="compare.html"></iframe>
<iframe width="360" src="sweep/sweep.html"></iframe>
<script>
onload = () => document.body.textContent = "FOUND" + JSON.stringify(Array.from(frames, frame => {
  const page = frame.document, all = selector => Array.from(page.querySelectorAll(selector));
  const isPainted = shape => !["none", "rgb(0, 0, 0)"].includes(frame.getComputedStyle(shape).stroke);
  return {
    shows_markup: page.body.innerText.includes(MARKUP),
    foreign: all("img, script, link, [src], [href]").length + frame.performance.getEntriesByType("resource").length,
    overflow: page.documentElement.scrollWidth - page.documentElement.clientWidth,
    plots: all("[role=img][aria-label] svg").filter(svg => 100 < svg.getBoundingClientRect().height).length,
    invisible_lines: all("polyline[stroke^='#']").filter(line => !isPainted(line)).length,
  };
})) + "FOUND";
</script>"#;

#[test]
#[ignore = "needs Chromium"]
fn the_pages_fit_a_phone_load_nothing_and_keep_text_as_text() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    write_generator(dir, "a.json", MARKUP, 100);
    write_generator(dir, "b.json", "b", 900);
    bench(dir, &format!("merge a.json b.json --label {MARKUP}"), 0);
    bench(dir, "compare a.json b.json", 0);
    // The page repeats the command line, which has the markup in the name of a file.
    let markup = MARKUP.replace('\'', "");
    std::fs::create_dir_all(dir.join(&markup)).unwrap();
    bench(dir, &format!("sweep {} --window 2 --json {markup}/sweep.json", crate::sweep::SMALL), 0);
    std::fs::write(dir.join("probe.html"), PROBE.replace("MARKUP", &json!(markup).to_string().replace('/', "\\/")))
        .unwrap();

    let flags = "--headless --disable-gpu --no-first-run --disable-background-networking --disable-component-update \
        --disable-sync --no-proxy-server --allow-file-access-from-files --user-data-dir=profile --dump-dom";
    let mut chromium = Command::new("chromium");
    chromium.current_dir(dir).args(flags.split(' ')).arg("--host-resolver-rules=MAP * ~NOTFOUND");
    chromium.args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
    let output = chromium.arg(format!("file://{}/probe.html", dir.display())).output().unwrap();
    let dom = String::from_utf8_lossy(&output.stdout);
    let found = dom.split("FOUND").nth(1).and_then(|found| serde_json::from_str::<Value>(found).ok());
    let page =
        |plots| json!({ "shows_markup": true, "foreign": 0, "overflow": 0, "plots": plots, "invisible_lines": 0 });
    assert_eq!(found, Some(json!([page(5), page(2), page(1)])), "{dom}\n{}", String::from_utf8_lossy(&output.stderr));
}
