//! The layout of tables that fit the screen.
//!
//! Each column is as wide as its widest cell, and empty columns are hidden. On a narrow screen, the
//! last column is truncated, and optional columns are dropped if that is not enough.

use super::Screen;
use super::screen::StatusMark;
use super::text::{truncate, width};

/// Spaces between two columns.
const GAP: usize = 2;

/// The leading columns that are shown even if they are empty, and never truncated.
const FIXED_COLUMNS: usize = 2;

/// Optional columns are dropped before the last column is truncated to less than this.
const LAST_COLUMN_WIDTH_MIN: usize = 12;

pub struct Cell {
    pub(crate) text: String,
    mark: Option<StatusMark>,
}

impl Cell {
    pub fn plain(text: &str) -> Self {
        Cell {
            text: text.to_owned(),
            mark: None,
        }
    }

    pub fn marked(mark: StatusMark) -> Self {
        Cell {
            text: mark.label.to_owned(),
            mark: Some(mark),
        }
    }

    fn render(&self, screen: &Screen) -> String {
        match self.mark {
            Some(mark) => format!("{} {}", screen.symbol(mark), self.text),
            None => self.text.clone(),
        }
    }

    fn width(&self, screen: &Screen) -> usize {
        let Some(mark) = self.mark else {
            return width(&self.text);
        };
        // Colour codes take no columns, but would be counted.
        let colorless = Screen {
            has_color: false,
            ..*screen
        };
        width(&colorless.symbol(mark)) + 1 + width(&self.text)
    }
}

pub struct Table {
    headers: Vec<&'static str>,
    optional: Vec<&'static str>,
    rows: Vec<Vec<Cell>>,
}

impl Table {
    pub fn new(headers: &[&'static str]) -> Self {
        Table {
            headers: headers.to_vec(),
            optional: Vec::new(),
            rows: Vec::new(),
        }
    }

    /// Names the columns that a narrow screen drops, the least important first.
    pub fn with_optional_columns(mut self, headers: &[&'static str]) -> Self {
        self.optional = headers.to_vec();
        self
    }

    /// Adds a row, which must have one cell for each header.
    pub fn row(&mut self, cells: Vec<Cell>) {
        self.rows.push(cells);
    }

    /// Adds a row in which no cell has a status symbol.
    pub fn plain_row(&mut self, texts: &[String]) {
        self.row(texts.iter().map(|text| Cell::plain(text)).collect());
    }

    /// The first two columns are never truncated. The last column takes the remaining width; if that is
    /// too little, optional columns are dropped.
    pub fn lines(&self, screen: &Screen) -> Vec<String> {
        let columns = self.visible_columns(screen);
        let headers: Vec<Cell> = self.headers.iter().copied().map(Cell::plain).collect();
        let mut lines = vec![format_row(&headers, &columns, screen)];
        for row in &self.rows {
            lines.push(format_row(row, &columns, screen));
        }
        lines
    }

    /// Like [`Self::lines`], for a table whose last columns matter too much to be cut off.
    pub fn full_lines(&self, screen: &Screen) -> Vec<String> {
        self.lines(&Screen {
            width: usize::MAX,
            ..*screen
        })
    }

    fn visible_columns(&self, screen: &Screen) -> Vec<Column> {
        let mut columns = Vec::new();
        for (index, header) in self.headers.iter().enumerate() {
            let is_empty = self.rows.iter().all(|row| row[index].text.is_empty());
            if is_empty && index >= FIXED_COLUMNS {
                continue;
            }
            let widest_cell = self.rows.iter().map(|row| row[index].width(screen)).max();
            columns.push(Column {
                index,
                header,
                width: widest_cell.unwrap_or(0).max(width(header)),
            });
        }

        for dropped in &self.optional {
            if minimum_width(&columns) <= screen.width {
                break;
            }
            columns.retain(|column| column.header != *dropped);
        }
        columns
    }
}

struct Column {
    /// The index of the column's cell in each row.
    index: usize,
    header: &'static str,
    width: usize,
}

/// The width of a row if its last column is truncated as far as is acceptable.
fn minimum_width(columns: &[Column]) -> usize {
    let Some((last, others)) = columns.split_last() else {
        return 0;
    };
    let truncated = width(last.header).max(LAST_COLUMN_WIDTH_MIN);
    width_with_gaps(others) + last.width.min(truncated)
}

fn width_with_gaps(columns: &[Column]) -> usize {
    columns.iter().map(|column| column.width + GAP).sum()
}

fn format_row(cells: &[Cell], columns: &[Column], screen: &Screen) -> String {
    let mut line = String::new();
    for (position, column) in columns.iter().enumerate() {
        let cell = &cells[column.index];
        let text = cell.render(screen);
        if position + 1 < columns.len() {
            line += &text;
            line += &" ".repeat(column.width.saturating_sub(cell.width(screen)) + GAP);
        } else if position >= FIXED_COLUMNS {
            let used = width_with_gaps(&columns[..position]);
            line += &truncate(&text, screen.width.saturating_sub(used));
        } else {
            line += &text;
        }
    }
    line.trim_end().to_owned()
}
