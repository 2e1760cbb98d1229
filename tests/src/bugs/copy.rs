//! Writes the *planted copy*: the workspace with the edits of all bugs.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::{fs, io};

use super::{all, workspace};

/// The folders of the crates that have bugs, and the paths by which this crate names them.
const CRATES: [(&str, &str); 4] =
    [("engine/core", "synod_core"), ("wal", "synod_wal"), ("engine", "synod"), ("tests", "crate")];

/// The contents of files, by their paths in the workspace.
type Files = BTreeMap<String, String>;

/// Writes the copy to `dir`. Files that are up to date stay untouched, so that Cargo does not build them again.
///
/// # Errors
/// If an edit does not fit the code, or a file cannot be copied.
pub fn write(dir: &Path) -> Result<(), String> {
    let edited = edited_files()?;
    let in_dir = |error: io::Error| format!("{}: {error}", dir.display());
    copy_folder(Path::new(""), dir, &edited).map_err(in_dir)?;
    for (file, text) in &edited {
        write_if_changed(&dir.join(file), text.as_bytes()).map_err(in_dir)?;
    }
    Ok(())
}

/// Copies the files of a folder that are not edited, and deletes the copies of files that no longer exist.
fn copy_folder(folder: &Path, dir: &Path, edited: &Files) -> io::Result<()> {
    let is_edited = |path: &Path| path.to_str().is_some_and(|path| edited.contains_key(path));
    fs::create_dir_all(dir.join(folder))?;
    for entry in fs::read_dir(dir.join(folder))? {
        let path = folder.join(entry?.file_name());
        if dir.join(&path).is_file() && !workspace().join(&path).is_file() && !is_edited(&path) {
            fs::remove_file(dir.join(&path))?;
        }
    }
    for entry in fs::read_dir(workspace().join(folder))? {
        let path = folder.join(entry?.file_name());
        let original = workspace().join(&path);
        if original.is_file() && !is_edited(&path) {
            write_if_changed(&dir.join(&path), &fs::read(&original)?)?;
        } else if original.is_dir() && has_sources(&path) {
            copy_folder(&path, dir, edited)?;
        }
    }
    Ok(())
}

/// Whether a folder belongs to a crate, and is not the output of a build or of a benchmark.
fn has_sources(folder: &Path) -> bool {
    let top = workspace().join(folder.iter().next().unwrap_or_default());
    let is_source = top.join("Cargo.toml").is_file() || top.ends_with("docs");
    is_source && !folder.ends_with("target")
}

fn write_if_changed(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if fs::read(path).is_ok_and(|old| old == bytes) { Ok(()) } else { fs::write(path, bytes) }
}

fn read(file: &str) -> Result<String, String> {
    fs::read_to_string(workspace().join(file)).map_err(|error| format!("{file}: {error}"))
}

/// The files that differ from the workspace's. An error lists all edits that do not fit.
fn edited_files() -> Result<Files, String> {
    let mut by_file = BTreeMap::<&str, Vec<_>>::new();
    for (name, bug) in all() {
        for edit in &bug.edits {
            by_file.entry(&edit.file).or_default().push((name, edit));
        }
    }
    let mut files = Files::new();
    let mut misfits = Vec::new();
    for (file, edits) in by_file {
        let mut text = read(file)?;
        let mut found = Vec::new();
        for (name, edit) in edits {
            match occurrences(&text, &edit.from).as_slice() {
                [range] => found.push((range.clone(), name, edit)),
                ranges => misfits.push(format!("{name}: {file} has this {} times:\n{}", ranges.len(), edit.from)),
            }
        }
        // From the last to the first, so that the ranges stay valid.
        found.sort_by_key(|(range, ..)| range.start);
        let mut unedited_end = text.len();
        for (range, name, edit) in found.into_iter().rev() {
            if range.end > unedited_end {
                misfits.push(format!("{name}: its edit of {file} overlaps another bug's"));
                continue;
            }
            unedited_end = range.start;
            text.replace_range(range, &with_switches(&edit.to));
        }
        files.insert(file.to_owned(), text);
    }
    if !misfits.is_empty() {
        return Err(format!("update these bugs in tests/planted/:\n\n{}", misfits.join("\n\n")));
    }
    add_switches(&mut files)?;
    Ok(files)
}

/// Where `snippet` occurs in `text`, if white space is ignored.
fn occurrences(text: &str, snippet: &str) -> Vec<Range<usize>> {
    let visible = |text: &str| Vec::from_iter(text.bytes().enumerate().filter(|(_, byte)| !byte.is_ascii_whitespace()));
    let snippet = visible(snippet);
    let mut ranges = Vec::new();
    for window in visible(text).windows(snippet.len()) {
        if window.iter().zip(&snippet).all(|((_, byte), (_, wanted))| byte == wanted) {
            ranges.push(window[0].0..window[window.len() - 1].0 + 1);
        }
    }
    ranges
}

fn with_switches(code: &str) -> String {
    let mut code = code.to_owned();
    for (number, name) in all().keys().enumerate() {
        code = code.replace(&format!("planted({name})"), &format!("crate::planted::is_enabled({number})"));
    }
    code
}

/// Gives each crate its switch, and lists the switches in this crate.
fn add_switches(files: &mut Files) -> Result<(), String> {
    let mut list = String::new();
    for (folder, name) in CRATES {
        let root = format!("{folder}/src/lib.rs");
        let text = files.remove(&root).map_or_else(|| read(&root), Ok)?;
        files.insert(root, text + "pub mod planted;\n");
        files.insert(format!("{folder}/src/planted.rs"), include_str!("switch.rs").to_owned());
        list += &format!("{name}::planted::enable, ");
    }
    let file = "tests/src/bugs.rs";
    files.insert(file.to_owned(), read(file)?.replacen("= &[];", &format!("= &[{list}];"), 1));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_edit_fits_the_code_exactly_once() {
        let files = edited_files().unwrap_or_else(|error| panic!("{error}"));
        for (number, name) in all().keys().enumerate() {
            let switch = format!("planted::is_enabled({number})");
            assert!(files.values().any(|text| text.contains(&switch)), "no edit mentions planted({name})");
        }
        for edit in all().values().flat_map(|bug| &bug.edits) {
            assert!(!with_switches(&edit.to).contains("planted("), "an unknown bug is in: {}", edit.to);
        }
    }

    #[test]
    fn a_snippet_matches_however_it_is_formatted() {
        let text = "if a\n    && b {} if a && b {}";
        let found = occurrences(text, "a && b").into_iter().map(|range| &text[range]);
        assert_eq!(Vec::from_iter(found), ["a\n    && b", "a && b"]);
    }
}
