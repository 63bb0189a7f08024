//! Tables of copy-on-write pages: freezing costs one pointer per page, and rows cost nothing until
//! they are written.
//!
//! `freeze` takes an immutable copy for a snapshot, which can then be encoded while `apply` keeps
//! changing the original.

use std::sync::Arc;

/// A table that grows at its end. Pages written since the last [`Column::freeze`] are owned and
/// written in place; frozen ones are shared, and copied by the first write to them.
#[derive(Clone, Debug)]
pub struct Column<T, const ROWS: usize> {
    pages: Vec<Page<T>>,
    len: usize,
}

/// One page. The variant says who owns it, so a write needs no atomic counter. A full page of equal
/// rows is stored as one row.
#[derive(Clone, Debug)]
pub enum Page<T> {
    Owned(Vec<T>),
    Shared(Arc<Vec<T>>),
    Uniform(Arc<T>),
}

/// Freezes the columns inside a row together with the row.
pub trait Freeze {
    fn freeze(&mut self) {}
}

impl<T: Freeze> Freeze for Option<T> {
    fn freeze(&mut self) {
        if let Some(row) = self {
            row.freeze();
        }
    }
}

impl<T: Freeze> Freeze for Box<T> {
    fn freeze(&mut self) {
        T::freeze(self);
    }
}

impl<T, const ROWS: usize> Default for Column<T, ROWS> {
    fn default() -> Self {
        Column {
            pages: Vec::new(),
            len: 0,
        }
    }
}

impl<T, const ROWS: usize> Column<T, ROWS> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    #[inline]
    pub fn get(&self, row: u32) -> &T {
        let row = row as usize;
        self.pages[row / ROWS].row(row % ROWS)
    }

    pub fn last(&self) -> Option<&T> {
        let last = self.len.checked_sub(1)?;
        Some(self.get(last as u32))
    }

    /// Drops about `rows` rows from the end, in whole pages. Returns whether any rows are left.
    pub fn drop_rows(&mut self, rows: usize) -> bool {
        self.pages
            .truncate(self.pages.len().saturating_sub(rows.div_ceil(ROWS)));
        self.len = self.len.min(self.pages.len() * ROWS);
        self.len > 0
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        (0..self.len).map(|row| self.pages[row / ROWS].row(row % ROWS))
    }
}

impl<T: Clone, const ROWS: usize> Column<T, ROWS> {
    #[inline]
    pub fn get_mut(&mut self, row: u32) -> &mut T {
        let row = row as usize;
        &mut self.pages[row / ROWS].make_mut(ROWS)[row % ROWS]
    }

    /// Appends a row and returns its number.
    pub fn push(&mut self, value: T) -> u32 {
        let row = self.len;
        if row.is_multiple_of(ROWS) {
            self.pages.push(Page::Owned(Vec::new()));
        }
        self.pages[row / ROWS].make_mut(ROWS).push(value);
        self.len += 1;
        row as u32
    }

    /// Appends `count` copies of `value` and returns the number of the first. Pages that are
    /// filled entirely share a single copy.
    pub fn extend(&mut self, count: u32, value: &T) -> u32 {
        let first = self.len as u32;
        let mut remaining = count as usize;
        let mut uniform = None;
        while remaining > 0 {
            let filled = self.len % ROWS;
            if filled == 0 && remaining >= ROWS {
                let row = uniform.get_or_insert_with(|| Arc::new(value.clone()));
                self.pages.push(Page::Uniform(row.clone()));
                self.len += ROWS;
                remaining -= ROWS;
                continue;
            }

            if filled == 0 {
                self.pages.push(Page::Owned(Vec::new()));
            }
            let in_page = remaining.min(ROWS - filled);
            self.pages[self.len / ROWS]
                .make_mut(ROWS)
                .resize(filled + in_page, value.clone());
            self.len += in_page;
            remaining -= in_page;
        }
        first
    }

    pub fn last_mut(&mut self) -> Option<&mut T> {
        let last = self.len.checked_sub(1)?;
        Some(self.get_mut(last as u32))
    }
}

impl<T: Clone + Freeze, const ROWS: usize> Column<T, ROWS> {
    /// Returns a copy that later writes do not change.
    pub fn freeze(&mut self) -> Self {
        self.share();
        self.clone()
    }

    /// Shares all pages, so that a clone is cheap.
    pub fn share(&mut self) {
        for page in &mut self.pages {
            page.share();
        }
    }

    /// Like [`Column::share`], but leaves a table of one page as it is: copying costs less.
    pub fn share_if_long(&mut self) {
        if self.pages.len() > 1 {
            self.share();
        } else if let Some(Page::Owned(rows)) = self.pages.first_mut() {
            for row in rows {
                row.freeze();
            }
        }
    }
}

impl<T: Freeze> Page<T> {
    /// Shares the page, so that a clone costs one pointer.
    pub fn share(&mut self) {
        if let Page::Owned(rows) = self {
            let mut rows = std::mem::take(rows);
            // A row without a destructor owns no nested column, so it has nothing to freeze.
            if std::mem::needs_drop::<T>() {
                for row in &mut rows {
                    row.freeze();
                }
            }
            *self = Page::Shared(Arc::new(rows));
        }
    }
}

impl<T> Page<T> {
    #[inline]
    pub fn row(&self, index: usize) -> &T {
        match self {
            Page::Owned(rows) => &rows[index],
            Page::Shared(rows) => &rows[index],
            Page::Uniform(row) => row,
        }
    }
}

impl<T: Clone> Page<T> {
    /// Returns the rows for writing. A uniform page is first expanded to `len` rows.
    #[inline]
    pub fn make_mut(&mut self, len: usize) -> &mut Vec<T> {
        if !matches!(self, Page::Owned(_)) {
            self.unshare(len);
        }
        match self {
            Page::Owned(rows) => rows,
            Page::Shared(_) | Page::Uniform(_) => unreachable!("it was copied above"),
        }
    }

    #[cold]
    fn unshare(&mut self, len: usize) {
        let rows = match self {
            Page::Owned(_) => return,
            Page::Shared(rows) => {
                let rows = std::mem::take(rows);
                // If the snapshot has been dropped already, the page is taken back without a copy.
                Arc::try_unwrap(rows).unwrap_or_else(|rows| (*rows).clone())
            }
            Page::Uniform(row) => vec![(**row).clone(); len],
        };
        *self = Page::Owned(rows);
    }
}

impl Freeze for u32 {}

impl Freeze for u64 {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_dropped_from_the_end() {
        let mut column: Column<u32, 4> = Column::default();
        column.extend(10, &7);
        assert!(column.drop_rows(4));
        assert_eq!(column.iter().count(), 8);
        assert!(!column.drop_rows(8) && column.is_empty());
        assert_eq!(column.push(1), 0, "row numbers restart at 0");
    }

    #[test]
    fn a_frozen_copy_is_unaffected_by_writes() {
        let mut column: Column<u32, 4> = Column::default();
        for number in 0..10 {
            assert_eq!(column.push(number), number);
        }
        let frozen = column.freeze();
        *column.get_mut(5) = 50;
        column.push(10);
        column.extend(9, &7);
        *column.get_mut(13) = 70;
        assert_eq!(
            frozen.iter().copied().collect::<Vec<_>>(),
            (0..10).collect::<Vec<_>>()
        );

        let expected = [
            0, 1, 2, 3, 4, 50, 6, 7, 8, 9, 10, 7, 7, 70, 7, 7, 7, 7, 7, 7,
        ];
        assert_eq!(column.iter().copied().collect::<Vec<_>>(), expected);
    }
}
