//! Runs the test of each mutant in its own process, with one process per CPU.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::build::TestBinary;
use super::table::Mutant;

/// Simulator seeds within which a mutant must be killed; most need fewer than ten.
const SEEDS: &str = "150";
/// Seeds without a mutant, which only show that the test passes.
const BASELINE_SEEDS: &str = "2";
/// Random cases for the tests of the state machine and the replica.
const MODEL_SEEDS: &str = "200";

pub enum Verdict {
    /// The test failed with this message.
    Killed {
        message: String,
    },
    Survived,
}

/// Returns the verdict on each mutant, and the time that its test took.
pub fn run_mutants(
    tree: &Path,
    binaries: &BTreeMap<TestBinary, PathBuf>,
    mutants: &[Mutant],
) -> Result<Vec<(Verdict, Duration)>, String> {
    let tests = mutants
        .iter()
        .map(|mutant| Test::find(tree, binaries, &mutant.test));
    let tests: Vec<Test> = tests.collect::<Result<_, _>>()?;

    // A test that fails anyway would kill every mutant.
    let distinct: BTreeSet<&Test> = tests.iter().collect();
    let distinct: Vec<&Test> = distinct.into_iter().collect();
    let baseline = parallel_map(distinct.len(), |index| distinct[index].run(None));
    for (test, (output, _)) in distinct.iter().zip(baseline) {
        if !output.status.success() {
            let message = String::from_utf8_lossy(&output.stdout).into_owned();
            return Err(format!("{} fails without a mutant:\n{message}", test.name));
        }
    }

    let results = parallel_map(tests.len(), |index| tests[index].run(Some(&mutants[index])));
    let verdict = |(output, duration): (Output, Duration)| {
        if output.status.success() {
            (Verdict::Survived, duration)
        } else {
            (
                Verdict::Killed {
                    message: panic_message(&output),
                },
                duration,
            )
        }
    };
    Ok(results.into_iter().map(verdict).collect())
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Test {
    binary: PathBuf,
    dir: PathBuf,
    name: String,
}

impl Test {
    /// Finds the test `file.rs::name` in its binary, under whatever module it has there.
    fn find(
        tree: &Path,
        binaries: &BTreeMap<TestBinary, PathBuf>,
        test: &str,
    ) -> Result<Test, String> {
        let key = TestBinary::for_test(tree, test)?;
        let binary = binaries[&key].clone();
        let listing = Command::new(&binary).arg("--list").output();
        let listing = listing.map_err(|error| format!("{}: {error}", binary.display()))?;
        let listing = String::from_utf8_lossy(&listing.stdout).into_owned();
        let names = listing
            .lines()
            .filter_map(|line| line.strip_suffix(": test"));
        let last_segment = |name: &str| name.rsplit("::").next().map(str::to_owned);
        let found: Vec<&str> = names
            .filter(|name| last_segment(name) == last_segment(test))
            .collect();
        let [name] = found[..] else {
            return Err(format!(
                "{} tests are named {test}; expected one",
                found.len()
            ));
        };

        Ok(Test {
            binary,
            dir: tree.join(key.package),
            name: name.to_owned(),
        })
    }

    fn run(&self, mutant: Option<&Mutant>) -> (Output, Duration) {
        let mut command = Command::new(&self.binary);
        command
            .args(["--exact", &self.name])
            .current_dir(&self.dir)
            .stdin(Stdio::null());
        command.env(
            "DAGMAR_SEEDS",
            if mutant.is_some() {
                SEEDS
            } else {
                BASELINE_SEEDS
            },
        );
        command.env("DAGMAR_TEST_SEEDS", MODEL_SEEDS);
        command.env("DAGMAR_TEST_SIZE", "full");
        if let Some(mutant) = mutant {
            command.env("DAGMAR_MUTANT", mutant.number.to_string());
            command.env("DAGMAR_FIRST_SEED", mutant.seed.to_string());
        }

        let started_at = Instant::now();
        let output = command
            .output()
            .expect("a test that was listed can be started");
        (output, started_at.elapsed())
    }
}

/// The message and location of the first panic.
fn panic_message(output: &Output) -> String {
    let text = [&output.stdout[..], &output.stderr].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    let mut lines = text
        .lines()
        .skip_while(|line| !line.contains("panicked at "));
    let location = lines
        .next()
        .and_then(|line| line.split("panicked at ").nth(1))
        .unwrap_or("");
    let message: String = lines
        .next()
        .unwrap_or("no panic")
        .chars()
        .take(90)
        .collect();
    let seed = lines.find_map(|line| line.strip_prefix("seed ")?.split_once(" fails"));
    let seed = seed
        .map(|(seed, _)| format!(", seed {seed}"))
        .unwrap_or_default();
    format!("{message} ({}{seed})", location.trim_end_matches(':'))
}

/// Runs `count` jobs with one thread per CPU, and returns their results in order.
fn parallel_map<T: Send>(count: usize, job: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let results = Mutex::new(BTreeMap::new());
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let index = next.fetch_add(1, Ordering::Relaxed)
                    && index < count
                {
                    let result = job(index);
                    results
                        .lock()
                        .expect("no job panics with the lock")
                        .insert(index, result);
                }
            });
        }
    });
    results
        .into_inner()
        .expect("no job panics with the lock")
        .into_values()
        .collect()
}
