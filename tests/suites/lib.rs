//! What the tests share with the binary that they start.

pub mod project_mark;
