//! The documentation: its code blocks work, and its generated pages are up to date.

mod help;
mod pages;
