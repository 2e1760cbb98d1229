//! The modules of each crate, and the parts of the shard, import each other in one direction only. `ARCHITECTURE.md`
//! draws the engine's layers. The last test checks the form of statements.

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
            "bytes",
            "stable_layout",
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
            "protocol",
            "client",
            "shard",
            "start",
            "node",
            "error",
            "simulation",
            "fuzzing",
            "testing",
        ],
    ),
    (
        "core/src",
        &[
            "marks",
            "queue",
            "ids",
            "configuration",
            "value",
            "epoch",
            "log",
            "message",
            "held_vote",
            "action",
            "replica",
        ],
    ),
    (
        "../tools/kv/src",
        &[
            "provider",
            "resp",
            "store",
            "lua",
            "command",
            "machine",
            "script",
            "cluster",
            "server",
            "client",
            "simulation",
        ],
    ),
    (
        "../wal/src",
        &[
            "platform",
            "marks",
            "padding",
            "checksum",
            "huge_pages",
            "buf",
            "segment",
            "record",
            "frame",
            "ops",
            "index",
            "recover",
            "writer",
            "disk",
        ],
    ),
];

/// Each part of the shard may import the parts before it.
const SHARD_PARTS: [&str; 14] = [
    "context",
    "group",
    "groups",
    "peers",
    "clients",
    "storage",
    "apply",
    "catch_up",
    "writes",
    "leadership",
    "reads",
    "request",
    "catalog",
    "requests",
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

/// A file's code without comments and without its test module.
fn code_of(file: &Path) -> String {
    let text = fs::read_to_string(file).unwrap();
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    code.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

/// The first component of `file`'s path below `src`, as a module name.
fn module_of<'a>(file: &'a Path, src: &Path) -> &'a str {
    file.strip_prefix(src).unwrap().iter().next().unwrap().to_str().unwrap().trim_end_matches(".rs")
}

/// The names that follow `prefix`, as in `crate::name` or `crate::{name, name::other}`.
fn used<'a>(code: &'a str, prefix: &str) -> Vec<&'a str> {
    let mut used = Vec::new();
    for rest in code.split(prefix).skip(1) {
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
                // The rest of this item is a nested path.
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
            let name = module_of(&file, &src);
            let here = layer(name).unwrap_or_else(|| panic!("{name} has no layer: give it one in {}", file!()));
            let code = code_of(&file);
            for (other, there) in used(&code, "crate::").iter().filter_map(|other| Some((other, layer(other)?))) {
                imports += 1;
                if here < there {
                    let file = file.display();
                    wrong.push(format!(
                        "{file}: `{name}` must not import `{other}`: move the shared code to `{name}` or below"
                    ));
                }
            }
        }
        assert!(imports > layers.len(), "{imports} imports in {}", src.display());
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

/// Only steps that span parts see the whole shard: `steps.rs` in each part's folder, the request handlers, and the
/// drivers' interface.
#[test]
fn the_parts_of_the_shard_import_one_way() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/shard");
    let part = |name: &str| SHARD_PARTS.iter().position(|part| *part == name);
    let (mut files, mut wrong, mut imports) = (Vec::new(), Vec::new(), 0);
    sources(&src, &mut files);
    for file in files {
        let name = module_of(&file, &src);
        if file.ends_with("steps.rs") || name == "requests" || name == "driver" {
            continue;
        }
        let code = code_of(&file);
        let depth = file.strip_prefix(&src).unwrap().iter().count();
        let mut names = used(&code, "crate::shard::");
        names.extend(used(&code, &"super::".repeat(depth)));
        if names.contains(&"Shard") {
            wrong.push(format!("{}: borrow the parts that you need, or move the step to `steps.rs`", file.display()));
        }
        let here = part(name).unwrap_or_else(|| panic!("{name} has no place: give it one in {}", file!()));
        for (other, there) in names.iter().filter_map(|other| Some((other, part(other)?))) {
            imports += 1;
            if here < there {
                wrong.push(format!("{}: `{name}` must not import `{other}`, which comes after it", file.display()));
            }
        }
    }
    assert!(imports > SHARD_PARTS.len(), "{imports} imports");
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn imports_are_found_in_lists_too() {
    let text = "use crate::{\n    PAGE, buf::{A, B},\n    frame::C,\n    log\n};\nuse crate::ids::{D, E};\nlet x = crate::index::new();";
    assert_eq!(used(text, "crate::"), ["PAGE", "buf", "frame", "log", "ids", "index"]);
}

/// Clippy has no lints for these forms.
#[test]
fn the_libraries_use_plain_statements() {
    let mut files = Vec::new();
    for folder in
        ["src", "core/src", "c/src", "../wal/src", "../transport/src", "../tools/kv/src", "../tools/archive/src"]
    {
        sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join(folder), &mut files);
    }
    // The store's simulators are tests.
    files.retain(|file| !file.to_string_lossy().contains("kv/src") || !file.to_string_lossy().contains("simulation"));
    let mut findings = Vec::new();
    for file in files {
        for line in code_of(&file).lines().map(str::trim) {
            let advice = if line.contains(".filter(|_|") {
                "use `if`"
            } else if line.contains(".for_each(") {
                "use `for`"
            } else if line.starts_with('(') && line.contains(") = ")
                || line.starts_with("let (") && line.contains(") = (") && !line.contains(" else ")
            {
                "use one assignment in a statement"
            } else {
                continue;
            };
            findings.push(format!("{}: {advice}: {line}", file.display()));
        }
    }
    assert!(findings.is_empty(), "{}", findings.join("\n"));
}
