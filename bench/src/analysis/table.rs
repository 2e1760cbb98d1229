//! A table for both the terminal and a page.

use crate::format::printable;
use crate::html::escape;

/// The first row is the head. The first and the last column hold text, and the others numbers.
#[derive(Debug)]
pub(super) struct Table(pub(super) Vec<Vec<String>>);

impl Table {
    pub(super) fn text(&self) -> String {
        let rows: Vec<Vec<_>> = self.0.iter().map(|row| row.iter().map(|cell| printable(cell)).collect()).collect();
        let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        let widths: Vec<_> = (0..rows[0].len()).map(width).collect();
        let line = |row: &Vec<String>| {
            let cell = |(column, (cell, &width)): (usize, (&String, &usize))| match column {
                0 => format!("  {cell:<width$}"),
                _ if column + 1 == widths.len() => format!("  {cell}"),
                _ => format!("  {cell:>width$}"),
            };
            row.iter().zip(&widths).enumerate().map(cell).collect::<String>().trim_end().to_owned() + "\n"
        };
        rows.iter().map(line).collect()
    }

    /// `class` gives the style of a row below the head, by its index.
    pub(super) fn html(&self, title: &str, class: impl Fn(usize) -> &'static str) -> String {
        let cells = |row: &[String], tag: &str| -> String {
            row.iter().map(|cell| format!("<{tag}>{}</{tag}>", escape(cell))).collect()
        };
        let row = |(index, row): (usize, &Vec<String>)| {
            format!("<tr class=\"{}\">{}{}</tr>\n", class(index), cells(&row[..1], "th"), cells(&row[1..], "td"))
        };
        let rows: String = self.0[1..].iter().enumerate().map(row).collect();
        format!(
            "<section class=\"results\" tabindex=\"0\">\n<h2>{}</h2>\n<table>\n<thead><tr>{}</tr></thead>\n<tbody>\n{rows}</tbody>\n</table>\n</section>\n",
            escape(title),
            cells(&self.0[0], "th"),
        )
    }
}
