//! The hunt itself: one process for each mutant, as many at once as there are processors.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::build::Program;
use super::table::Mutant;

/// Lives of a simulated cluster in which a mutant must be noticed; most need fewer than ten.
const SEEDS: &str = "150";
/// Lives without a mutant, which only show that the test is sound.
const SOUND_SEEDS: &str = "2";
/// Random cases for the tests of the state machine.
const MODEL_SEEDS: &str = "200";

pub enum Fate {
    /// The test failed with these words.
    Caught {
        says: String,
    },
    AtLarge,
}

/// Returns the fate of each mutant, and the time that its test took.
pub fn hunt(
    tree: &Path,
    programs: &BTreeMap<Program, PathBuf>,
    mutants: &[Mutant],
) -> Result<Vec<(Fate, Duration)>, String> {
    let tests = mutants.iter().map(|mutant| Test::find(tree, programs, &mutant.test));
    let tests: Vec<Test> = tests.collect::<Result<_, _>>()?;
    // A test that fails anyway would notice everything.
    let different: BTreeSet<&Test> = tests.iter().collect();
    let different: Vec<&Test> = different.into_iter().collect();
    let sound = at_once(different.len(), |at| different[at].run(None));
    for (test, (output, _)) in different.iter().zip(sound) {
        if !output.status.success() {
            let says = String::from_utf8_lossy(&output.stdout).into_owned();
            return Err(format!("{} fails without a mutant:\n{says}", test.name));
        }
    }
    let hunted = at_once(tests.len(), |at| tests[at].run(Some(&mutants[at])));
    let fate = |(output, took): (Output, Duration)| match output.status.success() {
        true => (Fate::AtLarge, took),
        false => (Fate::Caught { says: words(&output) }, took),
    };
    Ok(hunted.into_iter().map(fate).collect())
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Test {
    program: PathBuf,
    folder: PathBuf,
    name: String,
}

impl Test {
    /// Finds the test `file.rs::name` in its program, under whatever module it has there.
    fn find(
        tree: &Path,
        programs: &BTreeMap<Program, PathBuf>,
        test: &str,
    ) -> Result<Test, String> {
        let key = Program::of(tree, test)?;
        let program = programs[&key].clone();
        let listed = Command::new(&program).arg("--list").output();
        let listed = listed.map_err(|why| format!("{}: {why}", program.display()))?;
        let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
        let names = listed.lines().filter_map(|line| line.strip_suffix(": test"));
        let last = |name: &str| name.rsplit("::").next().map(str::to_owned);
        let found: Vec<&str> = names.filter(|name| last(name) == last(test)).collect();
        let [name] = found[..] else {
            return Err(format!("{} tests are called {test}; one is needed", found.len()));
        };
        Ok(Test { program, folder: tree.join(key.package), name: name.to_owned() })
    }

    fn run(&self, mutant: Option<&Mutant>) -> (Output, Duration) {
        let mut command = Command::new(&self.program);
        command.args(["--exact", &self.name]).current_dir(&self.folder).stdin(Stdio::null());
        command.env("DAGMAR_SEEDS", if mutant.is_some() { SEEDS } else { SOUND_SEEDS });
        command.env("DAGMAR_TEST_SEEDS", MODEL_SEEDS);
        if let Some(mutant) = mutant {
            command.env("DAGMAR_MUTANT", mutant.number.to_string());
            command.env("DAGMAR_FIRST_SEED", mutant.seed.to_string());
        }
        let begun = Instant::now();
        let output = command.output().expect("a test that was listed can be started");
        (output, begun.elapsed())
    }
}

/// The first panic: its words, and where it stands.
fn words(output: &Output) -> String {
    let said = [&output.stdout[..], &output.stderr].concat();
    let said = String::from_utf8_lossy(&said).into_owned();
    let mut lines = said.lines().skip_while(|line| !line.contains("panicked at "));
    let place = lines.next().and_then(|line| line.split("panicked at ").nth(1)).unwrap_or("");
    let says: String = lines.next().unwrap_or("no panic").chars().take(90).collect();
    let seed = lines.find_map(|line| line.strip_prefix("seed ")?.split_once(" fails"));
    let seed = seed.map(|(seed, _)| format!(", seed {seed}")).unwrap_or_default();
    format!("{says} ({}{seed})", place.trim_end_matches(':'))
}

/// Does so many jobs on as many threads as there are processors, and returns their results.
fn at_once<T: Send>(count: usize, act: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let (next, done) = (AtomicUsize::new(0), Mutex::new(BTreeMap::new()));
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let at = next.fetch_add(1, Ordering::Relaxed)
                    && at < count
                {
                    let result = act(at);
                    done.lock().expect("no job panics with the lock").insert(at, result);
                }
            });
        }
    });
    done.into_inner().expect("no job panics with the lock").into_values().collect()
}
