//! The table of the artifacts that steps received and stored, and of the files that they discarded.

use std::sync::Arc;

use dagmar_common::data::DataFile;
use dagmar_common::record::{NodeRecord, words};
use dagmar_common::value::Value;

use super::Screen;
use super::items::RowLimit;
use super::left;
use super::table::{Cell, Table};
use super::text::escaped;

/// Rows of the table; `-o json` has all files.
const STEPS_MAX: usize = 50;
/// Files named in one cell; the others are counted.
const NAMED_MAX: usize = 3;

#[derive(Default)]
pub struct Files {
    rows: Vec<[String; 4]>,
    left_out: u64,
    limit: RowLimit,
}

impl Files {
    pub fn take(&mut self, node: &NodeRecord, path: &str) {
        // A composite repeats the artifacts of its frames.
        let got = node.attempts.last().map(|attempt| named(&attempt.parameters));
        let Some(got) = got else { return };
        let (put, left) = (named(&node.outputs), left::of(node));
        if got.is_empty() && put.is_empty() && left.is_empty() {
            return;
        }
        if self.rows.len() < STEPS_MAX && self.limit.admits(&node.path) {
            self.rows.push([path.to_owned(), put, got, left]);
        } else {
            self.left_out += 1;
        }
    }

    pub fn lines(self, screen: &Screen) -> Vec<String> {
        if self.rows.is_empty() {
            return Vec::new();
        }
        let mut table = Table::new(&["STEP", "PUT", "GOT", "NOT KEPT"], &[]);
        for row in self.rows {
            table.row(row.iter().map(|text| Cell::plain(text)).collect());
        }
        let mut lines = vec![String::new()];
        lines.extend(table.lines(screen));
        if self.left_out > 0 {
            lines.push(format!("and {} more steps with files: -o json", self.left_out));
        }
        lines
    }
}

/// The files among these entries: `data/a.csv (1.2 kB), b.csv (3 bytes) and 4 more`.
fn named(entries: &[(Arc<str>, Value)]) -> String {
    let files = entries.iter().filter_map(|(name, value)| DataFile::read(name, value));
    let files: Vec<DataFile> = files.collect();
    let one =
        |file: &DataFile| format!("{} ({})", escaped(&file.path), words::format_bytes(file.size));
    let names: Vec<String> = files.iter().take(NAMED_MAX).map(one).collect();
    match files.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}
