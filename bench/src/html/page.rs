//! The parts that all pages share. Arguments are plain text, except for `body`, `legend` and `plot`.

use super::escape;
use super::plot::SERIES;

pub(super) const STYLE: &str = include_str!("style.css");

/// A whole page, with `lines` below its title.
pub(crate) fn page(title: &str, lines: &[String], body: &str) -> String {
    let (title, lines) = (escape(title), elements("p", lines));
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>{title}</title>\n<style>\n{STYLE}</style>\n</head>\n<body>\n<main>\n\
         <header>\n<h1>{title}</h1>\n{lines}</header>\n{body}</main>\n</body>\n</html>\n"
    )
}

/// The colour of a banner.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Tone {
    Good,
    Bad,
    Open,
}

/// A result: the first line in bold, and the others as a list.
pub(crate) fn banner(tone: Tone, lines: &[String]) -> String {
    let Some((gist, rest)) = lines.split_first() else { return String::new() };
    let class = match tone {
        Tone::Good => "good",
        Tone::Bad => "bad",
        Tone::Open => "open",
    };
    let rest = if rest.is_empty() { String::new() } else { format!("<ul>{}</ul>", elements("li", rest)) };
    format!("<section class=\"verdict {class}\"><strong>{}</strong>{rest}</section>\n", escape(gist))
}

/// Caveats that the reader should see before the numbers.
pub(crate) fn notes(lines: &[String]) -> String {
    if lines.is_empty() {
        String::new()
    } else {
        format!("<section class=\"verdict notes\">{}</section>\n", elements("p", lines))
    }
}

fn elements(tag: &str, texts: &[String]) -> String {
    texts.iter().map(|text| format!("<{tag}>{}</{tag}>\n", escape(text))).collect()
}

/// A legend that names the colours of a plot's series, in their order.
pub(crate) fn series_legend(names: &[impl AsRef<str>]) -> String {
    let key = |(index, name): (usize, &str)| {
        format!("<span class=\"key s{}\">{}</span> ", index % SERIES.len(), escape(name))
    };
    names.iter().map(AsRef::as_ref).enumerate().map(key).collect()
}

/// A plot with its title, caption and legend.
pub(crate) fn figure(title: &str, caption: &str, legend: &str, plot: Option<String>) -> String {
    let plot = plot.unwrap_or_else(|| "<p class=\"none\">not measured</p>\n".to_owned());
    let (title, caption) = (escape(title), escape(caption));
    format!(
        "<figure>\n<h2>{title}</h2>\n<div class=\"legend\">{legend}</div>\n<div role=\"img\" aria-label=\"{title}\">{plot}</div>\n\
         <figcaption>{caption}</figcaption>\n</figure>\n"
    )
}

/// A figure across the whole page.
pub(crate) fn wide_figure(title: &str, caption: &str, legend: &str, plot: Option<String>) -> String {
    format!("<div class=\"wide\">{}</div>\n", figure(title, caption, legend, plot))
}
