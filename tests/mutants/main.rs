//! Mutation testing: breaks one rule at a time, and checks that its test fails.
//!
//! Each row of the tables beside this file is a wrong variant of a line of code. The runner copies
//! the repository into its target directory and instruments the copy with all mutants, each
//! behind a switch. One build serves all mutants: the environment of a test enables one of them.
//!
//! `cargo run -p dagmar-suites --example mutants` runs all mutants, or those named as arguments.

mod build;
mod instrument;
mod runner;
mod table;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use self::runner::Verdict;

fn main() -> ExitCode {
    let names: Vec<String> = std::env::args().skip(1).collect();
    let suites = Path::new(env!("CARGO_MANIFEST_DIR"));
    let root = suites
        .ancestors()
        .nth(2)
        .expect("the crate is in the repository");
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or(root.join("target"), PathBuf::from);
    let target = std::path::absolute(target).expect("the target directory has a path");
    match run(root, &target, &names) {
        Ok(0) => ExitCode::SUCCESS,
        Ok(survivors) => {
            eprintln!("{survivors} mutant(s) survived; write a test for each");
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the number of mutants that survived.
fn run(root: &Path, target: &Path, names: &[String]) -> Result<usize, String> {
    let mut mutants = table::read(&root.join("tests/mutants"))?;
    let build_dir = target.join("mutants");
    let copy = build_dir.join("tree");
    instrument::instrument(root, &copy, &mutants)?;
    if let Some(unknown) = names
        .iter()
        .find(|name| mutants.iter().all(|mutant| mutant.name != **name))
    {
        return Err(format!(
            "unknown mutant {unknown}; see tests/mutants/*.toml"
        ));
    }

    mutants.retain(|mutant| names.is_empty() || names.contains(&mutant.name));
    let binaries = build::build(&copy, (&build_dir, target), &mutants)?;
    let results = runner::run_mutants(&copy, &binaries, &mutants)?;
    println!("| mutant | the rule that it breaks | seconds | killed by |");
    println!("|---|---|---|---|");
    let mut survivors = 0;
    for (mutant, (verdict, duration)) in mutants.iter().zip(results) {
        let description = match verdict {
            Verdict::Killed { message } => format!("`{}`: {message}", mutant.test),
            Verdict::Survived => {
                survivors += 1;
                format!("**survived** `{}`", mutant.test)
            }
        };
        println!(
            "| `{}` | {} | {:.1} | {description} |",
            mutant.name,
            mutant.rule,
            duration.as_secs_f64()
        );
    }
    println!("-- {} mutants, {survivors} survived", mutants.len());
    Ok(survivors)
}
