//! After random edits of random projects, a cached run must equal a run without the cache.
//!
//! Guarantee C23 has one exception: as with make, a step need not run again on the files that it
//! has left itself. [`Executions`] decides where that applies.
//!
//! `DAGMAR_CACHE_SEEDS` projects, starting at `DAGMAR_CACHE_SEED`, get `DAGMAR_CACHE_ROUNDS` rounds
//! of edits each. A failure prints its seed and its edits.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use dagmar_types::collections::SortedMap;
use serde_json::Value as Json;
use walkdir::WalkDir;

use crate::support::cache::{CachedRun, EditedProject};

/// Groups of steps that depend on no other group.
const STEPS: [&str; 12] = [
    "computed: {command: 'cat data/$(cat choice).txt > computed.out || echo none > computed.out'}
  after: {needs: [computed], command: 'echo sum=$(cksum < computed.out) >> $DAGMAR_OUTPUT'}",
    "glob: {command: 'for f in data/*.txt; do echo $f; cat $f; done > glob.out'}",
    "search: {command: 'find data -type f | sort | tee search.out'}",
    "optional: {command: 'if [ -e local.cfg ]; then cat local.cfg; else echo default; fi'}",
    "link: {command: 'cat current || echo dangling; ln -sfn $(readlink current) link.out'}",
    "rebuild: {command: 'rm -rf build; mkdir build; cp data/*.txt build'}",
    "update: {command: 'mkdir -p site; for f in data/*.txt; do cat $f > site/${f#*/}; done'}",
    "clean: {command: 'rm -f stale.tmp; cat choice > clean.tmp; mv clean.tmp clean.out'}",
    "values: {with: {x: $n}, command: 'echo $x $FLAVOR | tee values.out'}",
    "script: {command: python3 script.py}",
    "function: {command_type: python, command: steps.scale, returns: [scaled]}",
    "each:
    type: map
    iterate_on: data
    iterate_as: file
    branch: {steps: {item: {command: 'echo text=$(cat $file) >> $DAGMAR_OUTPUT'}}}",
];

/// Steps that look at what they write. Each has its files in `own/NAME`, and is given `$score`.
const STATEFUL_STEPS: [(&str, &str); 9] = [
    ("append", "echo $score >> file"),
    (
        "epochs",
        "n=$(cat file || echo 0); echo $((n + score)) > file",
    ),
    (
        "best",
        "[ -e file ] && [ $(cat file) -ge $score ] || echo $score | tee file > model",
    ),
    (
        "table",
        "{ cat file || true; echo $score; } | sort -u > new; mv new file",
    ),
    (
        "once",
        "[ -e marker ] || { echo $score > file; touch marker; }",
    ),
    (
        "exclusive",
        "(set -C; echo $score > file) || echo $score > second",
    ),
    ("consume", "if unlink file; then echo $score > model; fi"),
    ("numbered", "n=$(ls | wc -l); echo $score > v$n"),
    (
        "claim",
        "n=0; until mkdir v$n; do n=$((n + 1)); done; echo $score > v$n/model",
    ),
];

const FILES: &str = r#"
mkdir -p data/nested
echo one > data/fixed.txt; echo two > data/a.txt; echo a > choice; ln -s data/a.txt current
echo 'FACTOR = 1' > lib.py
printf 'import lib\ndef scale(n): return n * lib.FACTOR\n' > steps.py
cat > script.py <<END
import lib, pathlib
texts = [path.read_text() for path in sorted(pathlib.Path("data").rglob("*.txt"))]
pathlib.Path("script.out").write_text("".join(texts) * lib.FACTOR)
END
echo 1 > score
touch $OUT/flags $OUT/variables
"#;

/// SplitMix64.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }

    fn pick<'a>(&mut self, choices: &[&'a str]) -> &'a str {
        choices[self.below(choices.len())]
    }

    /// A pipeline without the key `cache`.
    fn pipeline(&mut self) -> String {
        let first = self.below(STEPS.len());
        let chosen = (0..STEPS.len()).filter(|index| *index == first || self.below(3) > 0);
        let steps: String = chosen
            .map(|index| format!("  {}\n", STEPS[index]))
            .collect();
        format!("parameters: {{n: 1, data: {{type: dir, default: ./data}}}}\nsteps:\n{steps}")
    }

    /// A shell script. There are few names and contents, so edits often revert earlier ones.
    fn edit(&mut self) -> String {
        let name = self.pick(&["a", "b", "nested/c"]);
        let text = self.pick(&["one", "two", "six"]);
        let number = 1 + self.below(2);
        let output = self.pick(&[
            "computed.out",
            "glob.out",
            "script.out",
            "build/a.txt",
            "site/a.txt",
        ]);
        let keeping_mtime = |file: &str, text: &str| {
            format!("touch -r {file} $OUT/time; echo {text} > {file}; touch -r $OUT/time {file}")
        };
        match self.below(16) {
            0 | 1 => format!("echo {text} > data/{name}.txt"),
            2 => format!("rm -f data/{name}.txt"),
            3 => keeping_mtime("data/fixed.txt", text),
            4 => keeping_mtime("lib.py", &format!("FACTOR = {number}")),
            5 => format!("echo {name} > choice"),
            6 => {
                format!("if [ -e local.cfg ]; then rm local.cfg; else echo {text} > local.cfg; fi")
            }
            7 => format!("ln -sf data/{name}.txt current"),
            8 => format!("rm -f {output}"),
            9 => format!("mkdir -p build site; echo {text} > {output}"),
            10 => format!("rm -rf {}", self.pick(&["build", "site", "*.out"])),
            11 => format!("mkdir -p build; echo {text} | tee stale.tmp > build/stale.txt"),
            12 => format!("echo -p n={number} > $OUT/flags"),
            13 => format!("echo FLAVOR={text} > $OUT/variables"),
            14 => "if [ -e data/a.txt ]; then mv data/a.txt data/b.txt; fi".to_owned(),
            _ => format!("touch data/fixed.txt lib.py; echo {text} > notes.py"),
        }
    }
}

/// An edit of the input or the files of the stateful steps. It can go back to an earlier round.
fn stateful_edit(random: &mut Random, round: u64) -> String {
    let number = 1 + random.below(3);
    let earlier = random.below(round as usize + 1);
    match random.below(9) {
        0..=2 => format!("echo {number} > score"),
        3 => format!("rm -rf own/*/*; echo {number} > score"),
        4 => format!("for step in own/*; do echo {number} > $step/file; done"),
        5 => format!("rm -r own; tar -xf $OUT/round-{earlier} own"),
        6 => format!("rm -r own; tar -xf $OUT/round-{earlier}"),
        _ => "true".to_owned(),
    }
}

/// The stateful steps as YAML. The `skipped` ones do nothing.
fn stateful_steps(skipped: &[&str]) -> String {
    let steps = STATEFUL_STEPS.map(|(name, script)| {
        let script = if skipped.contains(&name) {
            "true"
        } else {
            script
        };
        let command = format!("score=$(cat score); cd own/{name}; exec 2> /dev/null; {script}");
        format!("  {name}: {{with: {{}}, command: '{command}'}}\n")
    });
    steps.concat()
}

/// The mode and content of each path.
type Files = SortedMap<String, String>;

/// For each stateful step, its input and its files as its results have left them.
#[derive(Default)]
struct Executions {
    real: SortedMap<&'static str, Vec<Files>>,
    /// After hits that changed files. These are compared with a fresh run without any exception.
    restored: SortedMap<&'static str, Vec<Files>>,
}

impl Executions {
    /// Records a run. Returns the cached steps that were entitled to leave their files alone.
    fn add(&mut self, run: &CachedRun, before: &Files, after: &Files) -> Vec<&'static str> {
        let mut skipped = Vec::new();
        for (name, _) in STATEFUL_STEPS {
            let executions = self.real.entry(name).or_default();
            let restored = self.restored.entry(name).or_default();
            let found = files_of_step(name, before);
            let left = files_of_step(name, after);
            if run.executed().contains(&name) {
                executions.push(left);
                continue;
            }
            if found != left {
                restored.push(left);
                continue;
            }

            let is_up_to_date = run.log["steps"][name]["cache"]["up_to_date"].is_array();
            let candidates = if is_up_to_date {
                Vec::from_iter(executions.last())
            } else {
                executions.iter().chain(restored.iter()).collect()
            };
            // A step may never look at some of the files in its directory.
            let is_in_place = |earlier: &Files| {
                let mut used = earlier.iter().filter(|(path, _)| is_used_by(name, path));
                used.all(|(path, state)| found.get(path) == Some(state))
            };
            if candidates.into_iter().any(is_in_place) {
                skipped.push(name);
            }
        }
        skipped
    }
}

/// The steps that number their outputs read no file but the score.
fn is_used_by(step: &str, path: &str) -> bool {
    !matches!(step, "numbered" | "claim") || !path.ends_with("/file")
}

fn files_of_step(name: &str, all: &Files) -> Files {
    let directory = format!("own/{name}/");
    let mut files = all.clone();
    files.retain(|path, _| path == "score" || path.starts_with(&directory));
    files
}

/// Everything that a user can observe after a run.
#[derive(Debug, PartialEq)]
struct Outcome {
    files: Files,
    outputs: SortedMap<String, Json>,
    /// Sorted, because steps run concurrently.
    log_lines: Vec<String>,
}

impl Outcome {
    fn of(project: &EditedProject<'_>, run: &CachedRun) -> Outcome {
        let outputs = run
            .tasks()
            .into_iter()
            .map(|task| (task["path"].to_string(), task["outputs"].clone()));
        let logs = project.dagmar(&["logs", &run.id]).out;
        let mut log_lines = Vec::from_iter(
            logs.lines()
                .filter(|line| line.contains(" | "))
                .map(str::to_owned),
        );
        log_lines.sort();
        Outcome {
            files: files_in(project),
            outputs: outputs.collect(),
            log_lines,
        }
    }
}

fn files_in(project: &EditedProject<'_>) -> Files {
    let root = project.project.path("");
    let is_compared = |entry: &walkdir::DirEntry| {
        [".dagmar", "__pycache__", "pipeline.yaml"]
            .iter()
            .all(|name| entry.file_name() != *name)
    };

    let files = WalkDir::new(&root)
        .min_depth(1)
        .into_iter()
        .filter_entry(is_compared)
        .map(|entry| {
            let entry = entry.expect("the project is readable");
            let mode = entry.metadata().expect("it exists").permissions().mode();
            let content = match fs::read_link(entry.path()) {
                Ok(target) => target.display().to_string(),
                Err(_) => fs::read_to_string(entry.path()).unwrap_or_default(),
            };
            let path = entry.path().strip_prefix(&root).expect("it is inside");
            (path.display().to_string(), format!("{mode:o} {content}"))
        });
    files.collect()
}

/// A copy of the project with its flags and variables, without its pipeline and its cache.
fn uncached_copy(project: &EditedProject<'_>) -> EditedProject<'static> {
    let copy = EditedProject::new("");
    let transfer = tempfile::tempdir().expect("a directory");
    let transfer = transfer.path().display();
    project.edit(&format!(
        "tar -cf {transfer}/files --exclude .dagmar --exclude __pycache__ --exclude pipeline.yaml .
        cp $OUT/flags $OUT/variables {transfer}"
    ));
    copy.edit(&format!(
        "tar -xpf {transfer}/files; cp {transfer}/flags {transfer}/variables $OUT"
    ));
    copy
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

#[test]
fn a_cached_run_equals_a_fresh_one() {
    let first_seed = setting("DAGMAR_CACHE_SEED", 0);
    let mut hits = 0;
    let mut lookups = 0;
    for seed in first_seed..first_seed + setting("DAGMAR_CACHE_SEEDS", 2) {
        let mut random = Random(seed);
        let pipeline = random.pipeline();
        let stateful = stateful_steps(&[]);
        let project = EditedProject::new(&format!("cache: true\n{pipeline}{stateful}"));
        project.edit(FILES);
        for (name, _) in STATEFUL_STEPS {
            project.edit(&format!("mkdir -p own/{name}"));
        }
        let mut executions = Executions::default();
        executions.add(&project.run(), &Files::new(), &files_in(&project));

        let mut history = format!("DAGMAR_CACHE_SEED={seed}\n{pipeline}");
        for round in 0..setting("DAGMAR_CACHE_ROUNDS", 8) {
            project.edit(&format!("tar -cf $OUT/round-{round} own score"));
            for _ in 0..=random.below(2) {
                let edit = format!("{}\n{}", random.edit(), stateful_edit(&mut random, round));
                project.edit(&edit);
                history += &format!("{edit}\n");
            }

            let copy = uncached_copy(&project);
            let cached = project.run();
            let skipped = executions.add(&cached, &files_in(&copy), &files_in(&project));
            let stateful = stateful_steps(&skipped);
            copy.project
                .write("pipeline.yaml", &format!("{pipeline}{stateful}"));
            let fresh = copy.run();
            history += &format!("# {} ran {:?}\n", cached.id, cached.executed());
            assert_eq!(
                Outcome::of(&project, &cached),
                Outcome::of(&copy, &fresh),
                "{history}"
            );

            lookups += cached.tasks().len();
            hits += cached.tasks().len() - cached.executed().len();
        }
    }

    assert!(
        hits * 4 > lookups,
        "only {hits} of {lookups} steps were cache hits"
    );
}
