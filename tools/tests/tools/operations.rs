//! The commands in docs/operations.md run exactly as written, one after the other, and print what the page shows.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process_group};
use synod_sim::{SEGMENT_MIB, free_addresses, panics};

use crate::process::{Running, SYNOD, temporary};

/// A fenced block of commands, and the output lines that the page shows.
#[derive(Default)]
struct Block {
    commands: String,
    shown: Vec<String>,
}

/// The blocks of a page. A block inside a list is indented.
fn blocks(page: &str) -> Vec<Block> {
    let mut blocks: Vec<Block> = Vec::new();
    let mut fence = None;
    for line in page.lines() {
        let text = line.trim_start();
        if let Some(language) = text.strip_prefix("```") {
            fence = fence.is_none().then_some((language, line.len() - text.len()));
            if language == "sh" {
                blocks.push(Block::default());
            }
            continue;
        }
        match (fence, blocks.last_mut()) {
            (Some(("sh", indent)), Some(block)) => {
                block.commands.extend([line.get(indent..).unwrap_or_default(), "\n"]);
            }
            (Some(("text", _)), Some(block)) => block.shown.push(text.to_owned()),
            _ => {}
        }
    }
    blocks
}

/// Whether a line matches what the page shows, where `...` stands for anything. Tables may be wider.
fn is_shown(line: &str, shown: &str) -> bool {
    let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut rest = Some(line.as_str());
    for part in shown.split("...") {
        rest = rest.and_then(|rest| rest.split_once(part)).map(|(_, rest)| rest);
    }
    rest.is_some_and(|rest| rest.is_empty() || shown.ends_with("..."))
}

/// The nodes that a shell has started in its process group.
struct Group(u32);

impl Drop for Group {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_raw(self.0 as i32).unwrap(), Signal::KILL);
    }
}

#[test]
#[ignore = "starts dozens of nodes"]
fn the_page_for_operators_does_what_it_says() {
    let keep = "keep = \"until_trimmed\"\n";
    let page =
        include_str!("../../../docs/operations.md").replace(keep, &format!("{keep}segment_mib = {SEGMENT_MIB}\n"));
    assert!(blocks(&page).len() > 15, "the page has its commands in blocks of `sh`");
    run_page(&with_free_addresses(&page), "", temporary().path());
}

#[test]
#[ignore = "needs redis-cli"]
fn the_rehearsal_of_a_stores_backup_does_what_it_says() {
    let (_, rest) = include_str!("../../kv/README.md").split_once("### A rehearsal").unwrap();
    run_page(&with_free_addresses(rest.split_once("\n## ").unwrap().0), "", temporary().path());
}

/// Replaces a page's addresses by some that no other process has.
fn with_free_addresses(page: &str) -> String {
    let mut page = page.to_owned();
    for shown in (7000..7100).chain(9417..9430).map(|port| format!("127.0.0.1:{port}")) {
        if page.contains(&shown) {
            page = page.replace(&shown, &free_addresses(1)[0].to_string());
        }
    }
    page
}

/// Runs the commands of a page in a directory, after those of `prelude`, and checks the output that the page shows.
pub(crate) fn run_page(page: &str, prelude: &str, dir: &Path) {
    let blocks = blocks(page);
    let mark = |number: usize| format!("=== end of block {number}\n");
    let commands = |(number, block): (usize, &Block)| format!("{}echo '{}'\n", block.commands, mark(number).trim());
    let script: String = blocks.iter().enumerate().map(commands).collect();
    let mut shell = Command::new("sh");
    // In a file, so that a failure shows the output and not the whole script.
    std::fs::write(dir.join("page.sh"), format!("set -e\nexec 2>&1\n{prelude}{script}")).unwrap();
    shell.arg("page.sh").current_dir(dir).process_group(0);
    let tools = Path::new(SYNOD).parent().unwrap().display();
    shell.env("PATH", format!("{tools}:{}", std::env::var("PATH").unwrap()));
    let mut shell = Running::spawn(shell, |_| ());
    let _group = Group(shell.pid());
    (0..blocks.len()).for_each(|number| shell.wait_stdout(&mark(number)));
    let said = String::from_utf8(shell.finish().success()).unwrap();
    panics::check_output("a command", said.as_bytes());
    panics::check_logs(dir);

    let mut rest = said.as_str();
    for (number, block) in blocks.iter().enumerate() {
        let (output, next) = rest.split_once(&mark(number)).unwrap();
        for shown in &block.shown {
            let found = output.lines().any(|line| is_shown(line, shown));
            assert!(found, "no line {shown:?} came of\n{}but\n{output}", block.commands);
        }
        rest = next;
    }
}
