//! A queue in copy-on-write pages: rows are pushed at one end and popped at the other.
//!
//! Copies of the queue share their pages, so a snapshot can be taken without copying every row.

use std::collections::VecDeque;

use super::cow_table::{Freeze, Page};

/// Rows keep their numbers; a page is dropped with its last row.
#[derive(Clone, Debug)]
pub struct Fifo<T, const ROWS: usize> {
    pages: VecDeque<Page<T>>,
    /// The number of the oldest row.
    first: u64,
    /// The number of the next row to be pushed.
    next: u64,
}

impl<T, const ROWS: usize> Default for Fifo<T, ROWS> {
    fn default() -> Self {
        Fifo {
            pages: VecDeque::new(),
            first: 0,
            next: 0,
        }
    }
}

impl<T, const ROWS: usize> Fifo<T, ROWS> {
    pub fn len(&self) -> u64 {
        self.next - self.first
    }

    pub fn is_empty(&self) -> bool {
        self.next == self.first
    }

    pub fn get(&self, number: u64) -> Option<&T> {
        if number < self.first || number >= self.next {
            return None;
        }
        // Pages start at multiples of `ROWS`, and the front page is the one with row `first`.
        let rows = ROWS as u64;
        let page = (number / rows - self.first / rows) as usize;
        Some(self.pages[page].row((number % rows) as usize))
    }

    pub fn first(&self) -> Option<&T> {
        self.get(self.first)
    }

    pub fn pop(&mut self) {
        if self.is_empty() {
            return;
        }
        self.first += 1;
        if self.first.is_multiple_of(ROWS as u64) {
            self.pages.pop_front();
        }
    }

    /// Iterates over rows with their numbers, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        (self.first..self.next).filter_map(|number| Some((number, self.get(number)?)))
    }
}

impl<T: Clone, const ROWS: usize> Fifo<T, ROWS> {
    /// Appends a row and returns its number.
    pub fn push(&mut self, value: T) -> u64 {
        if self.next.is_multiple_of(ROWS as u64) {
            self.pages.push_back(Page::Owned(Vec::new()));
        }
        if let Some(last) = self.pages.back_mut() {
            last.make_mut(ROWS).push(value);
        }
        self.next += 1;
        self.next - 1
    }
}

impl<T: Clone + Freeze, const ROWS: usize> Fifo<T, ROWS> {
    /// Returns a copy that later pushes and pops do not change.
    pub fn freeze(&mut self) -> Self {
        for page in &mut self.pages {
            page.share();
        }
        self.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_fifo_and_a_frozen_copy_is_unaffected() {
        let mut fifo: Fifo<u64, 4> = Fifo::default();
        let rows = |fifo: &Fifo<u64, 4>| fifo.iter().map(|(_, row)| *row).collect::<Vec<_>>();
        let mut first = 0;
        let mut next = 0;
        for round in 0..40 {
            for _ in 0..round % 7 {
                assert_eq!(fifo.push(next), next);
                next += 1;
            }
            let frozen = fifo.freeze();
            let before = rows(&fifo);
            for _ in 0..round % 6 {
                fifo.pop();
                first = next.min(first + 1);
            }

            assert_eq!(rows(&frozen), before, "round {round}");
            assert_eq!(
                rows(&fifo),
                (first..next).collect::<Vec<_>>(),
                "round {round}"
            );
            assert_eq!(fifo.first().copied(), (first < next).then_some(first));
            assert_eq!((fifo.len(), fifo.get(next)), (next - first, None));
        }
    }
}
