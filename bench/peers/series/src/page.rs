//! The measured blocks of a Markdown page: the lines between `<!-- measured: NAME -->` and `<!-- end -->`.

use anyhow::{Context, Result, ensure};

const START: &str = "<!-- measured:";
const END: &str = "<!-- end -->";

/// `page` with `content` in the block `name`.
pub fn rewrite(page: &str, name: &str, content: &str) -> Result<String> {
    let marker = format!("{START} {name} -->");
    let (before, rest) = page.split_once(&marker).with_context(|| format!("the marker {marker} is missing"))?;
    ensure!(!rest.contains(&marker), "the marker {marker} occurs twice");
    let block = rest.split_once(END).filter(|(old, _)| !old.contains(START));
    let (_, after) = block.with_context(|| format!("the marker {marker} has no {END}"))?;
    // Without the blank lines, some renderers take a marker for part of the table.
    Ok(format!("{before}{marker}\n\n{}\n\n{END}{after}", content.trim_end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "intro\n<!-- measured: a -->\nold\n<!-- end -->\ntext\n<!-- measured: ab --><!-- end -->\nrest";

    #[test]
    fn only_the_named_block_changes() {
        let page = rewrite(PAGE, "a", "new\n").unwrap();
        assert_eq!(page, PAGE.replace("old", "\nnew\n"));
        assert_eq!(rewrite(&page, "a", "new\n").unwrap(), page);
        assert_eq!(rewrite(PAGE, "ab", "new").unwrap(), PAGE.replace("--><!--", "-->\n\nnew\n\n<!--"));
    }

    #[test]
    fn broken_markers_are_refused_so_that_no_text_is_lost() {
        let error = |page: &str, name| rewrite(page, name, "new").unwrap_err().to_string();
        assert_eq!(error(PAGE, "b"), "the marker <!-- measured: b --> is missing");
        assert_eq!(error(&PAGE.repeat(2), "a"), "the marker <!-- measured: a --> occurs twice");
        assert_eq!(error(&PAGE.replacen(END, "", 1), "a"), "the marker <!-- measured: a --> has no <!-- end -->");
    }
}
