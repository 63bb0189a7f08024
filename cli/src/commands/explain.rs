//! `dagmar explain`: the documentation of an error code or of a key of pipeline files.

use std::io::Write;

use dagmar_common::error::{Code, Error, shown};

use crate::exit::Exit;
use crate::failure::Done;
use crate::pipeline;

use super::stdout;

/// The column with words for programs.
const FOR_PROGRAMS: &str = "reason";

pub fn perform(topic: &str) -> Done {
    let found = pipeline::explain(topic);
    if found.is_empty() {
        let message =
            format!("no error code and no key of pipeline files is called {}", shown(topic));
        return Err(Error::new(Code::NotFound, message)
            .with_help("dagmar explain E0102")
            .with_help("dagmar explain retry")
            .into());
    }
    let mut out = stdout();
    for row in found {
        writeln!(out, "{topic} ({})", row.heading)?;
        for (head, text) in row.cells.iter().filter(|(head, _)| *head != FOR_PROGRAMS) {
            match *head {
                "meaning" => writeln!(out, "  {text}")?,
                head => writeln!(out, "  {head}: {text}")?,
            }
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}
