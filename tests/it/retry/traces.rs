//! What a retry keeps: traced steps by the files that they read, other steps by their definition.

use std::os::unix::fs::symlink;

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject};
use crate::support::service::on_each_backend;

type Dagmar<'a> = &'a dyn Fn(&str, i32) -> CommandOutput;

#[track_caller]
fn expect(output: CommandOutput, code: i32) -> CommandOutput {
    assert_eq!(output.code, Some(code), "{output:?}");
    output
}

#[track_caller]
fn dagmar(project: &TestProject, command: &str, code: i32) -> CommandOutput {
    expect(
        project.dagmar(&command.split_whitespace().collect::<Vec<_>>()),
        code,
    )
}

/// Runs a test in place, isolated and on a cluster. `run` starts the run `r`.
fn in_each_mode(pipeline: &str, test: impl Fn(&TestProject, Dagmar<'_>)) {
    for flags in ["", "--isolated"] {
        println!("locally {flags}:");
        let project = TestProject::with(pipeline);
        let run = format!("run --run-id r {flags}");
        test(&project, &|command, code| {
            dagmar(
                &project,
                if command == "run" { &run } else { command },
                code,
            )
        });
    }

    println!("on a cluster:");
    let cluster = Cluster::with(pipeline);
    test(&cluster.project, &|command, code| {
        let command = if command == "run" {
            "run --run-id r"
        } else {
            command
        };
        expect(
            cluster.dagmar(&command.split_whitespace().collect::<Vec<_>>()),
            code,
        )
    });
}

/// The lines of a retry's plan, without its notes.
#[track_caller]
fn plan(dagmar: Dagmar<'_>, flags: &str) -> Vec<String> {
    let output = dagmar(&format!("retry r --dry-run {flags}"), 0).out;
    let lines = output.lines().filter(|line| !line.starts_with("note: "));
    lines
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect()
}

#[test]
fn a_listed_file_that_becomes_a_link_reruns_the_step() {
    let pipeline = "steps: {list: {trace: true, command: 'find data -type f'}}";
    in_each_mode(pipeline, |project, dagmar| {
        std::fs::create_dir(project.path("data")).unwrap();
        project.write("data/a", "1");
        project.write("data/b", "1");
        dagmar("run", 0);

        project.remove("data/b");
        symlink("a", project.path("data/b")).unwrap();
        dagmar("retry r", 0);
        assert_eq!(dagmar("logs r/list:2", 0).out, "data/a\n");

        let unchanged = dagmar("retry r", 1);
        assert!(unchanged.err.contains("nothing has changed since"));
    });
}

#[test]
fn one_changed_file_reruns_one_item() {
    let pipeline = "
parameters: {names: [a, b, c]}
steps:
  each:
    type: map
    iterate_on: names
    iterate_as: name
    branch: {steps: {read: {trace: true, command: 'echo text=$(cat $name.csv) >> $DAGMAR_OUTPUT'}}}
  show: {needs: [each], command: 'echo $text'}
";
    in_each_mode(pipeline, |project, dagmar| {
        for name in ["a", "b", "c"].iter() {
            project.write(&format!("{name}.csv"), name);
        }
        dagmar("run", 0);
        project.write("b.csv", "new");
        let expected = [
            "changed: b.csv",
            "each[*].read keeps 2 results, runs for 1 item: file b.csv changed",
            "show runs: depends on a step that runs again",
        ];
        assert_eq!(plan(dagmar, ""), expected);

        dagmar("retry r", 0);
        assert_eq!(dagmar("logs r/show:2", 0).out, "[\"a\", \"new\", \"c\"]\n");
        assert!(
            dagmar("retry r", 1)
                .err
                .contains("nothing has changed since")
        );
    });
}

#[test]
fn a_step_is_not_blamed_for_the_files_that_its_run_wrote() {
    let pipeline = "
steps:
  look: {trace: true, command: 'ls data; test ! -e data/clean'}
  clean:
    trace: true
    needs: [look]
    command: 'sort data/raw > data/clean; echo clean >> log'
    catalog: {put: [data/clean]}
  count:
    trace: true
    needs: [clean]
    command: 'wc -l data/clean; echo count >> log; rm data/clean'
    catalog: {get: [data/clean]}
  last: {needs: [count], command: 'false'}
";
    in_each_mode(pipeline, |project, dagmar| {
        std::fs::create_dir(project.path("data")).expect("it is new");
        project.write("data/raw", "b\na\n");
        dagmar("run", 1);
        let kept = ["look", "clean", "count"].map(|step| format!("{step} keeps its result"));
        assert_eq!(plan(dagmar, "")[..3], kept);
        project.write("data/raw", "c\n");
        assert!(plan(dagmar, "").contains(&"clean runs: file data/raw changed".to_owned()));
        project.write("data/more", "");
        let look = plan(dagmar, "")
            .into_iter()
            .find(|line| line.starts_with("look "));
        assert!(look.is_some_and(|line| line.contains("file data/more was added")));
    });
}

#[test]
fn an_untraced_step_is_kept_and_the_changed_files_are_listed() {
    let pipeline = "
steps:
  load: {command: 'sh main.sh > out.txt', catalog: {put: [out.txt]}}
  last: {needs: [load], command: 'false'}
";
    in_each_mode(pipeline, |project, dagmar| {
        project.write("main.sh", "sh load.sh");
        project.write("load.sh", "echo 1");
        project.write("old.txt", "");
        dagmar("run", 1);
        assert!(!dagmar("retry r --dry-run", 0).out.contains("note: "));

        project.write("load.sh", "echo 2");
        project.remove("old.txt");
        let expected = [
            "changed: load.sh",
            "removed: old.txt",
            "load keeps its result",
            "last runs: failed before",
        ];
        assert_eq!(plan(dagmar, ""), expected);
        assert!(
            dagmar("retry r", 1)
                .err
                .contains("may have read these files: load. To rerun, retry with `--step load`")
        );
        assert_eq!(
            plan(dagmar, ""),
            expected,
            "the result is still that of the first version"
        );
    });
}

#[test]
fn an_untraced_command_reruns_if_one_of_its_words_is_an_edited_file() {
    let pipeline = "
steps:
  load: {command: 'sh load.sh'}
  note: {command: 'echo noted >> old.log; echo noted >> new.log'}
";
    in_each_mode(pipeline, |project, dagmar| {
        project.write("load.sh", "echo 1");
        project.write("old.log", "");
        dagmar("run", 0);
        project.write("load.sh", "echo 2");
        let lines = plan(dagmar, "");
        let expected = ["load runs: file load.sh changed", "note keeps its result"];
        assert_eq!(lines[lines.len() - 2..], expected);

        let selected = dagmar("retry r --dry-run --step note", 0).out;
        let note =
            "kept although edited: load (file load.sh changed). To rerun, retry with `--step load`";
        assert!(selected.contains(note), "{selected}");
    });
}

#[test]
fn a_file_that_changed_during_the_run_counts_once_it_changes_again() {
    let project = TestProject::with(
        "
steps:
  train: {command: 'cat conf.yaml >> train.log'}
  save: {needs: [train], command: 'sh save.sh'}
",
    );
    project.write("conf.yaml", "1");
    project.write("train.log", "");
    project.write("save.sh", "echo 22 > conf.yaml; false");
    let run = |command: &str, code: i32| dagmar(&project, command, code);
    run("run --run-id r", 1);
    project.write("train.log", "another run");
    assert!(plan(&run, "").contains(&"train keeps its result".to_owned()));

    project.write("conf.yaml", "333");
    assert!(plan(&run, "").contains(&"train runs: file conf.yaml changed".to_owned()));
}

#[test]
fn an_untraced_step_reruns_if_a_file_in_its_strings_or_its_module_changes() {
    let pipeline = "
steps:
  fit: {command_type: python, command: steps.fit}
  save: {command_type: python, command: steps.save}
  train: {command: 'python3 -m pkg.train'}
";
    let steps = "
import json
CONFIG = json.load(open('c.json'))
OUT = 'out.txt'
def fit(): print(CONFIG)
def save(): open(OUT, 'w').write('saved')
";
    in_each_mode(pipeline, |project, dagmar| {
        project.write("steps.py", steps);
        project.write("c.json", "1");
        project.write("out.txt", "");
        std::fs::create_dir(project.path("pkg")).unwrap();
        project.write("pkg/train.py", "print(1)");
        dagmar("run", 0);
        project.write("c.json", "22");
        let has_line = |line: &str| plan(dagmar, "").contains(&line.to_owned());
        assert!(has_line("fit runs: file c.json changed"));
        assert!(has_line("save keeps its result"));
        assert!(has_line("train keeps its result"));

        project.write("pkg/train.py", "print(22)");
        assert!(has_line("train runs: file pkg/train.py changed"));
    });
}

#[test]
fn an_untraced_task_reruns_if_a_helper_that_it_names_or_is_given_changes() {
    let flow = "
import dagmar as dg
from helpers import clean, scale

@dg.task
def load(): return clean(1)

@dg.task
def apply(function): return function(1)

@dg.pipeline
def main(): return load(), apply(scale)
";
    let helpers = "def clean(x): return x + 1\ndef scale(x): return x * 2\n";
    on_each_backend("", |target| {
        target.project.write("flow.py", flow);
        target.project.write("helpers.py", helpers);
        expect(target.dagmar(&["run", "flow.py", "--run-id", "r"]), 0);
        for (edited, expected) in [
            (
                "+ 1",
                [
                    "runs: source of clean in helpers.py changed",
                    "keeps its result",
                ],
            ),
            (
                "* 2",
                [
                    "keeps its result",
                    "runs: source of scale in helpers.py changed",
                ],
            ),
        ] {
            target
                .project
                .write("helpers.py", &helpers.replace(edited, "- 5"));
            let plan = expect(target.dagmar(&["retry", "r", "--dry-run"]), 0).out;
            for (step, verdict) in ["load ", "apply "].into_iter().zip(expected) {
                let is_listed = |line: &str| line.starts_with(step) && line.ends_with(verdict);
                assert!(plan.lines().any(is_listed), "{plan}");
            }
        }
    });
}

#[test]
fn use_cached_keeps_a_traced_step_whose_predecessor_gives_the_same_output() {
    let pipeline = "
steps:
  load: {command: '. ./load.sh; echo rows=$n >> $DAGMAR_OUTPUT'}
  fit: {needs: [load], trace: true, command: 'echo $rows'}
";
    on_each_backend(pipeline, |target| {
        target.project.write("load.sh", "n=1");
        expect(target.dagmar(&["run", "--run-id", "a"]), 0);
        for (earlier, run, script, is_kept) in [
            ("a", "b", "n=1 # The same", true),
            ("b", "c", "n=1 # Again", true),
            ("c", "d", "n=2", false),
        ] {
            target.project.write("load.sh", script);
            expect(
                target.dagmar(&["run", "--run-id", run, "--use-cached", earlier]),
                0,
            );
            let why = target.dagmar(&["why", "--cache", &format!("{run}/fit")]);
            assert_eq!(why.out.contains("the result of a/fit"), is_kept, "{why:?}");
        }
    });
}

const FUNCTIONS: &str = "
def load(rows):
    print('load', rows)

def fit(rate):
    print('fit', rate)
";

#[test]
fn an_untraced_function_reruns_if_its_own_source_changes() {
    let pipeline = "
parameters: {rows: 1, rate: 1}
steps:
  load: {command_type: python, command: steps.load}
  fit: {command_type: python, command: steps.fit}
";
    in_each_mode(pipeline, |project, dagmar| {
        project.write("steps.py", FUNCTIONS);
        dagmar("run", 0);
        project.write("steps.py", &FUNCTIONS.replace("'fit'", "'fitted'"));
        let expected = [
            "changed: steps.py",
            "load keeps its result",
            "fit runs: source of fit in steps.py changed",
        ];
        assert_eq!(plan(dagmar, ""), expected);
    });
}

#[test]
fn a_task_keeps_its_result_if_only_its_options_or_other_tasks_change() {
    let pipeline = "
steps:
  load: {command_type: python, command: 'flow:load', trace: true}
  fit: {command_type: python, command: 'flow:fit', trace: true}
  plot: {command_type: python, command: 'flow:plot'}
";
    let flow = "
from dagmar import task
@task(retry=2)
def load(): print('load')
@task
def fit(): print('fit')
@task(retry=2)
def plot(): print('plot')
";
    in_each_mode(pipeline, |project, dagmar| {
        project.write("flow.py", flow);
        dagmar("run", 0);
        let edited = flow
            .replace("'fit'", "'fitted'")
            .replace("=2", "=3")
            .replace('\'', "\"");
        project.write("flow.py", &edited);
        let expected = [
            "changed: flow.py",
            "load keeps its result",
            "fit runs: source of fit in flow.py changed",
            "plot keeps its result",
        ];
        assert_eq!(plan(dagmar, ""), expected);
    });
}

#[test]
fn a_traced_function_depends_only_on_its_arguments() {
    let pipeline = "
parameters: {rows: 1, rate: 1}
steps:
  load: {cache: true, command_type: python, command: steps.load}
  fit: {cache: true, command_type: python, command: steps.fit}
";
    on_each_backend(pipeline, |target| {
        target.project.write("steps.py", FUNCTIONS);
        expect(target.dagmar(&["run", "--run-id", "r"]), 0);
        let plan = expect(
            target.dagmar(&["retry", "r", "--dry-run", "-p", "rate=2"]),
            0,
        )
        .out;
        let expected = "load  keeps its result\nfit   runs: parameter rate changed\n";
        assert!(plan.contains(expected), "{plan}");
    });
}

#[test]
fn a_coordinator_does_not_look_at_files_outside_the_project() {
    let other = TestProject::new();
    let outside = other.path("data.txt").display().to_string();
    let pipeline =
        format!("steps: {{a: {{trace: true, command: cat {outside}}}, b: {{command: 'false'}}}}");
    on_each_backend(&pipeline, |target| {
        other.write("data.txt", "old");
        expect(target.dagmar(&["run", "--run-id", "r"]), 1);
        other.write("data.txt", "new");
        let plan = expect(target.dagmar(&["retry", "r", "--dry-run"]), 0).out;
        if target.service.shares_working_tree() {
            assert!(plan.contains("/data.txt changed"), "{plan}");
        } else {
            assert!(plan.contains("a  keeps its result"), "{plan}");
            assert_eq!(plan.matches("cannot be checked here").count(), 1, "{plan}");
        }
    });
}

#[test]
fn a_retargeted_link_is_a_change() {
    let project = TestProject::with("steps: {a: {trace: true, command: cat latest/n}}");
    for day in ["1", "2"] {
        std::fs::create_dir(project.path(day)).expect("the folder is new");
        project.write(&format!("{day}/n"), day);
    }

    symlink("1", project.path("latest")).expect("the link is new");
    dagmar(&project, "run --run-id r", 0);
    project.remove("latest");
    symlink("2", project.path("latest")).expect("the link is new");
    assert!(
        dagmar(&project, "retry r", 0)
            .err
            .contains("runs: file latest changed")
    );
}

#[test]
fn the_files_of_kept_steps_are_restored_after_another_run() {
    let project = TestProject::with(
        "
parameters: {n: 1}
steps:
  put: {command: 'echo $n > put.txt', catalog: {put: [put.txt]}}
  traced: {trace: true, command: 'echo $n > traced.txt'}
  last: {needs: [put, traced], command: 'cat put.txt traced.txt; test -e ok'}
",
    );
    dagmar(&project, "run --run-id r", 1);
    dagmar(&project, "run --run-id other -p n=2", 1);
    project.write("ok", "");
    assert!(
        dagmar(&project, "retry r", 0)
            .err
            .contains("2 steps keep their results")
    );
    assert_eq!(dagmar(&project, "logs r/last:2", 0).out, "1\n1\n");

    dagmar(&project, "retry other", 0);
    assert_eq!(dagmar(&project, "logs other/last:2", 0).out, "2\n2\n");
}

#[test]
fn a_retry_refuses_if_another_run_has_overwritten_a_file_that_is_not_stored() {
    let project = TestProject::with(
        "
parameters: {n: 1}
steps:
  make: {command: 'echo $n > big.txt', catalog: {put: [big.txt], store_copy: false}}
  last: {needs: [make], command: 'cat big.txt; test -e ok'}
",
    );
    dagmar(&project, "run --run-id r", 1);
    dagmar(&project, "run --run-id other -p n=2", 1);
    project.write("ok", "");
    let refused = dagmar(&project, "retry r", 1).err;
    assert!(
        refused.contains("big.txt has been overwritten since r/make wrote it"),
        "{refused}"
    );

    let plan = dagmar(&project, "run --use-cached r --dry-run", 0).out;
    assert!(
        plan.contains("make  runs: output big.txt changed"),
        "{plan}"
    );
    assert_eq!(project.read("big.txt"), "2\n");

    dagmar(&project, "retry r --step make", 0);
    assert_eq!(dagmar(&project, "logs r/last:2", 0).out, "1\n");
}

#[test]
fn a_file_that_changed_during_a_failed_step_is_stored_before_it_is_restored() {
    let project = TestProject::with(
        "
steps:
  make: {command: 'echo made > out', catalog: {put: [out]}}
  last: {needs: [make], command: 'cat out; test -e ok || { sleep 0.1; echo edited > out; false; }'}
",
    );

    // Otherwise the snapshot of the retry would hold the file.
    project.write(".gitignore", "out\n");
    dagmar(&project, "run --run-id r", 1);
    project.write("ok", "");
    let retried = dagmar(&project, "retry r", 0).err;
    assert_eq!(project.read("out"), "made\n");

    let copy = retried
        .lines()
        .find_map(|line| line.split_once("the replaced version is in "));
    assert_eq!(project.read(copy.expect("the copy is named").1), "edited\n");
}
