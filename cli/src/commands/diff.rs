//! `dagmar diff`: says where two runs first differ, and why.

use std::io::Write;

use dagmar_common::error::Error;
use dagmar_common::record::compare::{Comparison, Difference, Side, compare};

use crate::arguments::DiffArguments;
use crate::exit::Exit;
use crate::failure::Done;
use crate::reference::{Reference, bracketed};
use crate::render::text::{cut, escaped};

use super::find::{Found, find};
use super::{Session, causes, images, stdout};

/// Steps whose results are printed; the others are counted.
const STEPS_MAX: usize = 20;
/// Longer texts are cut.
const TEXT_WIDTH_MAX: usize = 60;

/// Exits with 0 if the results of all steps are the same, and with 1 otherwise, as `diff` does.
pub fn perform(session: &Session, arguments: &DiffArguments) -> Done {
    let [one, other] = [side(session, &arguments.one)?, side(session, &arguments.other)?];
    let mut found = compare(&one, &other);
    if let Some((first, _)) = found.steps.first() {
        causes::find(session, [&one, &other], first, &mut found.given)?;
    }
    let around = found.around.into_iter();
    found.given.extend(around.flat_map(|it| match it.what.starts_with("packages of ") {
        true => causes::packages(it),
        false => vec![it],
    }));
    found.around = Vec::new();
    let mut out = stdout();
    let names = format!("{} and {}", one.record.run_id, other.record.run_id);
    match found.steps.first() {
        None => writeln!(out, "{names} have the same results")?,
        Some((path, _)) => writeln!(out, "{names} first differ in {}", shown(path))?,
    }
    explain(&found, &mut out)?;
    out.flush()?;
    Ok(if found.steps.is_empty() { Exit::Success } else { Exit::Failed })
}

fn side(session: &Session, text: &str) -> Result<Side, Error> {
    Reference::parse_run("diff", text)?;
    side_of(find(session, text)?)
}

/// A run as one side of a comparison.
pub fn side_of(found: Found) -> Result<Side, Error> {
    let run_log = found.runs.run_log(&found.run)?;
    let graph = images::unpinned(run_log.decode_graph()?);
    let code = found.code_of(&run_log.record);
    let mut side = Side::new(run_log.record, graph, code);
    for entry in run_log.entries {
        side.push(entry?);
    }
    Ok(side)
}

fn explain(found: &Comparison, out: &mut impl Write) -> std::io::Result<()> {
    let Comparison { given, steps, .. } = found;
    if !given.is_empty() {
        writeln!(out, "\nbefore any step ran")?;
        given.iter().try_for_each(|change| writeln!(out, "{}", line(change)))?;
    } else if !steps.is_empty() {
        writeln!(
            out,
            "\nno difference is known before that step: its result varies from run to run,"
        )?;
        writeln!(out, "or it read something that Dagmar does not see")?;
    }
    for (path, changes) in steps.iter().take(STEPS_MAX) {
        writeln!(out, "\n{}", shown(path))?;
        changes.iter().try_for_each(|change| writeln!(out, "{}", line(change)))?;
    }
    match steps.len().saturating_sub(STEPS_MAX) {
        0 => Ok(()),
        more => writeln!(out, "\nand {more} more steps"),
    }
}

/// `  parameter region  "eu" → "us"`
pub fn line(change: &Difference) -> String {
    format!("  {}  {}", escaped(&change.what), pair(&change.texts))
}

/// `"eu" → "us"`
pub fn pair([one, other]: &[Option<String>; 2]) -> String {
    let text = |text: &Option<String>| match text.as_deref() {
        None => "none".to_owned(),
        Some(text) => cut(&escaped(text.trim_end()), TEXT_WIDTH_MAX),
    };
    format!("{} → {}", text(one), text(other))
}

pub fn shown(path: &str) -> String {
    escaped(&bracketed(path))
}
