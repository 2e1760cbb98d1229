//! A table for both the terminal and a page.

use comfy_table::CellAlignment;
use comfy_table::presets::NOTHING;

use crate::format::printable;
use crate::html::escape;

/// The first row is the head. The first and the last column hold text, and the others numbers.
#[derive(Debug)]
pub(super) struct Table(pub(super) Vec<Vec<String>>);

impl Table {
    pub(super) fn text(&self) -> String {
        let mut table = comfy_table::Table::new();
        table.load_style(NOTHING).add_rows(self.0.iter().map(|row| row.iter().map(|cell| printable(cell))));
        let last = table.column_count() - 1;
        for column in table.column_iter_mut() {
            let is_text = [0, last].contains(&column.index);
            column.set_padding((2, 0));
            column.set_cell_alignment(if is_text { CellAlignment::Left } else { CellAlignment::Right });
        }
        table.trim_fmt() + "\n"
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
