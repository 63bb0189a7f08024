//! The layout of tables that fit the screen.

use super::Screen;
use super::screen::StatusMark;
use super::text::{truncate, width};

pub struct Cell {
    pub text: String,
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

    fn width(&self, screen: &Screen) -> usize {
        let symbol = self.mark.map_or(0, |mark| {
            1 + width(
                &Screen {
                    has_color: false,
                    ..*screen
                }
                .symbol(mark),
            )
        });
        symbol + width(&self.text)
    }
}

pub struct Table {
    headers: Vec<&'static str>,
    /// Columns that are dropped on a narrow screen, in this order.
    optional: Vec<&'static str>,
    rows: Vec<Vec<Cell>>,
}

impl Table {
    pub fn new(headers: &[&'static str], optional: &[&'static str]) -> Self {
        Table {
            headers: headers.to_vec(),
            optional: optional.to_vec(),
            rows: Vec::new(),
        }
    }

    pub fn row(&mut self, cells: Vec<Cell>) {
        self.rows.push(cells);
    }

    /// The first two columns are never truncated. The last column takes the remaining width; if that is
    /// too little, dispensable columns are dropped.
    pub fn lines(&self, screen: &Screen) -> Vec<String> {
        let widths: Vec<usize> = (0..self.headers.len())
            .map(|column| {
                let cells = self.rows.iter().map(|row| row[column].width(screen));
                cells
                    .chain([width(self.headers[column])])
                    .max()
                    .unwrap_or(0)
            })
            .collect();
        let mut columns: Vec<usize> = (0..self.headers.len()).collect();
        let is_empty = |column: &usize| self.rows.iter().all(|row| row[*column].text.is_empty());
        columns.retain(|column| *column < 2 || !is_empty(column));
        let needed = |columns: &[usize]| -> usize {
            let all: usize = columns.iter().map(|column| widths[*column] + 2).sum();
            all.saturating_sub(2)
        };
        for dropped in &self.optional {
            let last = columns.last().copied().unwrap_or(0);
            let flexible = widths[last].min(width(self.headers[last]).max(12));
            if needed(&columns) - widths[last] + flexible <= screen.width {
                break;
            }
            columns.retain(|column| self.headers[*column] != *dropped);
        }

        let line = |cell: &dyn Fn(usize) -> (String, usize)| {
            let mut line = String::new();
            for (position, column) in columns.iter().enumerate() {
                let (text, text_width) = cell(*column);
                if position + 1 < columns.len() {
                    line += &text;
                    line += &" ".repeat(widths[*column].saturating_sub(text_width) + 2);
                } else if position >= 2 {
                    line += &truncate(
                        &text,
                        screen
                            .width
                            .saturating_sub(needed(&columns[..position]) + 2),
                    );
                } else {
                    line += &text;
                }
            }
            line.trim_end().to_owned()
        };

        let mut lines = vec![line(&|column| {
            let header = self.headers[column];
            (header.to_owned(), width(header))
        })];
        for row in &self.rows {
            lines.push(line(&|column| {
                let cell = &row[column];
                let text = match cell.mark {
                    Some(mark) => format!("{} {}", screen.symbol(mark), cell.text),
                    None => cell.text.clone(),
                };
                (text, cell.width(screen))
            }));
        }
        lines
    }
}
