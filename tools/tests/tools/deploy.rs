//! The files in `tools/deploy`, and what `synod generate` writes, with the programs that they are for.

use std::process::Command;

use serde_json::Value;
use synod::Config;
use synod_sim::{free_addresses, http_get};

use crate::process::{Running, SYNOD, arg, output, temporary, wait_for};

fn tool(program: &str, args: &[&str]) -> Running {
    Running::start_as(program.as_ref(), args)
}

#[test]
#[ignore = "needs Prometheus"]
fn prometheus_scrapes_a_cluster_with_tls_and_has_data_for_every_panel_and_alert() {
    tool("promtool", &["test", "rules", "tests/alerts.yml"]).finish().success();
    let dir = temporary();
    let [demo, settings, data, scraped] =
        ["demo", "prometheus.yml", "data", "scraped"].map(|name| dir.path().join(name));
    let mut local = Running::start(&["local", "--tls", "--nodes", "2", "--dir", arg(&demo)]);
    local.wait_stdout("every group has a leader");
    let node = Config::read(&demo.join("node-1.toml")).unwrap().metrics.unwrap().listen;
    for path in ["/metrics", "/metrics/groups"] {
        std::fs::write(&scraped, http_get(node, path, "*/*").unwrap().1.split_once("\r\n\r\n").unwrap().1).unwrap();
        tool("sh", &["-c", "promtool check metrics < \"$0\"", arg(&scraped)]).finish().success();
    }

    let job = format!(
        "scrape_configs: [{{job_name: synod, scrape_interval: 1s, static_configs: [{{targets: ['{node}']}}]}}]"
    );
    std::fs::write(&settings, job).unwrap();
    let address = free_addresses(1)[0];
    let _prometheus = tool(
        "prometheus",
        &[
            "--config.file",
            arg(&settings),
            "--storage.tsdb.path",
            arg(&data),
            "--web.listen-address",
            &address.to_string(),
        ],
    );
    let dashboard: Value = serde_json::from_str(include_str!("../../deploy/grafana.json")).unwrap();
    let panels =
        dashboard["panels"].as_array().unwrap().iter().map(|panel| panel["targets"][0]["expr"].as_str().unwrap());
    let names = include_str!("../../deploy/alerts.yml").split(|c: char| !c.is_alphanumeric() && c != '_');
    // These nodes run no key-value store.
    for query in panels.chain(names.filter(|name| name.starts_with("synod_") && !name.starts_with("synod_kv_"))) {
        let query = query.replace("$instance", ".*").replace("$__rate_interval", "1m");
        let path =
            format!("/api/v1/query?query={}", query.bytes().map(|byte| format!("%{byte:02x}")).collect::<String>());
        wait_for(&query, || http_get(address, &path, "*/*").filter(|(_, answer)| answer.contains("\"value\"")));
    }
}

#[test]
#[ignore = "needs systemd"]
fn systemd_has_nothing_to_say_about_the_units() {
    let dir = temporary();
    for text in [include_str!("../../deploy/synod.service"), include_str!("../../deploy/synod-archive.service")] {
        let unit = dir.path().join("synod.service");
        std::fs::write(&unit, text.replace("/usr/local/bin/synod", SYNOD)).unwrap();
        let verified = tool("systemd-analyze", &["verify", arg(&unit)]).finish();
        assert!(verified.status.success() && !verified.stderr.contains("synod.service"), "{}", verified.stderr);
    }
}

#[test]
fn bash_completes_commands_and_each_has_a_man_page() {
    let dir = temporary();
    output(&["generate", "man", arg(dir.path())]);
    assert!(std::fs::read_to_string(dir.path().join("synod-wal-dump.1")).unwrap().contains("from\\-slot"));
    let script = "eval \"$(\"$0\" generate completions bash)\"; COMP_WORDS=(synod wal ve) COMP_CWORD=2; _synod synod ve wal; echo $COMPREPLY";
    assert_eq!(Command::new("bash").args(["-c", script, SYNOD]).output().unwrap().stdout, b"verify\n");
}
