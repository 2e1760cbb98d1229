//! The parts of each crate depend on each other in one direction only: `ARCHITECTURE.md` draws the engine's.

use std::fs;
use std::path::{Path, PathBuf};

/// Each folder or file of a crate's `src` may use those before it.
const LAYERS: [(&str, &[&str]); 4] = [
    (
        "src",
        &[
            "platform",
            "clock",
            "random",
            "marks",
            "metrics",
            "api",
            "config",
            "monitoring",
            "state",
            "checkpoint",
            "codec",
            "data_dir",
            "log_store",
            "client",
            "shard",
            "start",
            "node",
            "simulation",
            "fuzzing",
            "testing",
        ],
    ),
    (
        "core/src",
        &["marks", "planted", "ids", "configuration", "value", "epoch", "log", "message", "action", "replica"],
    ),
    (
        "../tools/kv/src",
        &["resp", "store", "lua", "command", "machine", "script", "cluster", "server", "client", "simulation"],
    ),
    (
        "../wal/src",
        &[
            "platform", "marks", "planted", "codec", "checksum", "buf", "segment", "record", "frame", "ops", "index",
            "recover", "writer", "disk",
        ],
    ),
];

fn sources(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let path = entry.path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        if name == "tests" || name == "lib" || name.ends_with("_test") {
            continue;
        }
        if path.is_dir() {
            sources(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
}

/// The names used as `crate::name`, or as `crate::{name, name::other}`.
fn used(code: &str) -> Vec<&str> {
    let mut used = Vec::new();
    for rest in code.split("crate::").skip(1) {
        let Some(list) = rest.strip_prefix('{') else {
            used.push(first_name(rest));
            continue;
        };
        let (mut depth, mut begin) = (1, 0);
        for (at, sign) in list.match_indices(['{', '}', ',']) {
            if depth == 1 && begin <= at {
                used.push(first_name(&list[begin..at]));
            }
            match sign {
                "{" => depth += 1,
                "}" => depth -= 1,
                _ => {}
            }
            match depth {
                0 => break,
                1 if sign == "," => begin = at + 1,
                // The rest of this item is not a name of the crate's.
                _ => begin = usize::MAX,
            }
        }
    }
    used.retain(|name| !name.is_empty());
    used
}

fn first_name(code: &str) -> &str {
    let code = code.trim_start();
    &code[..code.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(code.len())]
}

#[test]
fn imports_go_one_way() {
    let mut wrong = Vec::new();
    for (src, layers) in LAYERS {
        let src = Path::new(env!("CARGO_MANIFEST_DIR")).join(src);
        let layer = |name: &str| layers.iter().position(|layer| *layer == name);
        let (mut files, mut imports) = (Vec::new(), 0);
        sources(&src, &mut files);
        for file in files {
            let text = fs::read_to_string(&file).unwrap();
            let place = file.strip_prefix(&src).unwrap();
            let name = place.iter().next().unwrap().to_str().unwrap().trim_end_matches(".rs");
            let here = layer(name).unwrap_or_else(|| panic!("{name} has no layer: give it one in {}", file!()));
            // Code that only tests use is exempt.
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let code: Vec<&str> = code.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
            for (other, there) in used(&code.join("\n")).iter().filter_map(|other| Some((other, layer(other)?))) {
                imports += 1;
                if here < there {
                    let file = file.display();
                    wrong.push(format!(
                        "{file}: `{name}` must know nothing of `{other}`: move what both need to `{name}` or below"
                    ));
                }
            }
        }
        assert!(imports > layers.len(), "{imports} imports in {}", src.display());
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn imports_are_found_in_lists_too() {
    let text = "use crate::{\n    PAGE, buf::{A, B},\n    frame::C,\n    log\n};\nuse crate::ids::{D, E};\nlet x = crate::index::new();";
    assert_eq!(used(text), ["PAGE", "buf", "frame", "log", "ids", "index"]);
}
