//! Pipelines as Python programs, which users start with `python FILE`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::sdk::functions::has_python;
use crate::support::project::{CommandOutput, RunningCommand, TestProject};

/// The functions stand in the program itself, which runs its pipeline when it is imported.
const PROGRAM: &str = r#"
from dagmar import Pipeline, PythonTask, ShellTask
from beside import total

def load(day: str):
    return [1, 2, 3], day

run = Pipeline(
    [
        PythonTask("load", load, returns=["rows", "day"]),
        PythonTask("total", total, returns=["sum"]),
        ShellTask("tell", 'echo "$day $sum"'),
    ],
    parameters={"day": "monday"},
).run(parameters={"day": "1.10"}, run_id="r")
print(run.id, run.status, run.parameters)
"#;

pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().expect("it is there")
}

/// Runs a program of the user in the room.
pub fn python(project: &TestProject, arguments: &[&str]) -> CommandOutput {
    let of_room = project.command(&[]);
    let mut command = Command::new("python3");
    command
        .args(arguments)
        .current_dir(project.path(""))
        .env("DAGMAR_BIN", of_room.get_program())
        .env("PYTHONPATH", repository().join("sdk/python/src"))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    RunningCommand::start(command).end()
}

#[test]
fn a_program_runs_its_pipeline_and_gets_the_results() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    std::fs::create_dir(project.path("jobs")).expect("the room can be written");
    project.write("jobs/my-report.py", PROGRAM);
    project.write("jobs/beside.py", "def total(rows):\n    return sum(rows)\n");
    let said = python(&project, &["jobs/my-report.py"]);
    let parameters = "{'day': '1.10', 'rows': [1, 2, 3], 'sum': 6}";
    assert_eq!(said.out, format!("r SUCCESS {parameters}\n"), "{}", said.err);
    assert!(said.err.contains("tell:1 SUCCEEDED"), "{}", said.err);
    assert_eq!(project.dagmar(&["logs", "r/tell"]).out, "1.10 6\n");
    let record = project.record("r").expect("the run is there");
    assert_eq!(record["run_config"]["pipeline_file"], "jobs/my-report.py");
}

#[test]
fn mistakes_are_told_with_the_line_of_the_program() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    let program = "from dagmar import Pipeline, ShellTask\n\nPipeline([\n    \
                   ShellTask('a', 'ls'),\n    ShellTask('b',\n        'ls', \
                   timeout='5 moons'),\n]).run()\n";
    project.write("p.py", program);
    let said = python(&project, &["p.py"]);
    let expected = "dagmar.PipelineError: p.py:5: error[E0120]: `timeout` wants a length of time, \
                    found \"5 moons\"\n";
    assert!(said.err.contains(expected), "{}", said.err);
    assert_eq!((said.code, said.out.as_str()), (Some(1), ""));
    // A mistake in the pipeline itself has the line of the pipeline.
    let program = "from dagmar import *\n\n\nPipeline(\n    [ShellTask('a', 'ls')],\n\n    \
                   time_limit='banana',\n).run()\n";
    project.write("p.py", program);
    let said = python(&project, &["p.py"]);
    assert!(said.err.contains("p.py:4: error[E0120]: `time_limit` wants"), "{}", said.err);
}

const LARGE: &str = "
from dagmar import *

def rows():
    return list(range(5000))

if __name__ == '__main__':
    run = Pipeline([PythonTask('rows', rows, returns=['rows'])]).run()
    print(run['rows'][-1], len(run.parameters['rows']))
";

#[test]
fn a_program_gets_large_values_whole() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    project.write("p.py", LARGE);
    let said = python(&project, &["p.py"]);
    assert_eq!(said.out, "4999 5000\n", "{}", said.err);
}

/// Events, objects, files and metrics; a run in the background, and a retry.
const RESULTS: &str = r#"
import asyncio
from dagmar import *

async def talk(words: int):
    for number in range(words):
        yield {"type": "chunk", "number": number}
    yield {"type": "done", "text": "x" * 100_000}

@task(returns=[pickled("seen"), metric("length")])
def look(text: str):
    return {len(text)}, len(text)

pipeline = AsyncPipeline(
    [
        AsyncPythonTask("talk", talk, returns=["text"]),
        look,
        ShellTask("keep", "echo kept > kept.txt", catalog=Catalog(put="kept.txt")),
    ],
    parameters={"words": 2},
)

async def main():
    async for event in pipeline.execute_streaming():
        print(event["type"], event.get("number"), len(event.get("text", "")))

if __name__ == "__main__":
    assert look("abc") == ({3}, 3)
    asyncio.run(main())
    run = pipeline.submit(run_id="r", tag="late").watch()
    print(run, run["seen"], run.metrics, run.files["kept.txt"].read_text(), run.output("talk")[:1])
    print(run.retry("keep").log["steps"]["keep"]["attempts"][-1]["attempt_number"])
"#;

#[test]
fn a_program_gets_events_while_the_run_goes_on_and_objects_when_it_has_ended() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    project.write("talking.py", RESULTS);
    let said = python(&project, &["talking.py"]);
    let events = "chunk 0 0\nchunk 1 0\ndone None 100000\n";
    let results = "<Run 'r' SUCCESS> {100000} {'length': 100000} kept\n \u{1e}\n2\n";
    assert_eq!(said.out, format!("{events}{results}"), "{}", said.err);
}

/// Pipelines inside of others, each with one more key.
const PARTS: &str = r#"
from dagmar import *

def tell(**options):
    part = Pipeline([ShellTask("slow", "sleep 60")], **options)
    for step in Section("s", part), Parallel("p", {"b": part}), Stub("h", on_failure=part):
        try:
            Pipeline([step]).run()
        except RunFailed as error:
            print(step.name, error.run.status)
        except ValueError as error:
            print(step.name, str(error).partition("where ")[2])

if __name__ == "__main__":
    tell(time_limit="50ms")
    tell(parameters={"x": 1})
    tell(env={"X": 1})
"#;

#[test]
fn options_of_an_inner_pipeline_count_or_are_refused() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    project.write("parts.py", PARTS);
    let said = python(&project, &["parts.py"]);
    let limit = "`time_limit` has no effect; give each of its steps a `timeout`";
    let parameters = "`parameters` has no effect; declare them in the whole pipeline, or use \
                      `Section(…, parameters={…})`";
    let env = "`env` has no effect; give `env` to its steps, or to the whole pipeline";
    let mut expected = vec!["s FAIL".to_owned(), "p FAIL".to_owned(), format!("h {limit}")];
    for refusal in [parameters, env] {
        expected.extend(["s", "p", "h"].map(|step| format!("{step} {refusal}")));
    }
    assert_eq!(said.out.lines().collect::<Vec<_>>(), expected, "{}", said.err);
}

/// Items of a map send events, also long ones and behind other text.
const SOURCES: &str = r#"
import asyncio
from dagmar import *

async def say(city: str):
    print("about", end=" | ")
    yield {"type": "word", "text": city * 50_000}

@task
def quiet():
    print("no event")

async def main():
    each = Map("each", PythonTask("say", say), iterate_on="cities", iterate_as="city")
    pipeline = Pipeline([each, quiet], parameters={"cities": ["a", "b"]})
    pairs = [pair async for pair in pipeline.stream(with_source=True)]
    print(*sorted((step, event["text"][0], len(event["text"])) for step, event in pairs))

if __name__ == "__main__":
    asyncio.run(main())
"#;

#[test]
fn events_come_with_the_steps_that_sent_them() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    project.write("sources.py", SOURCES);
    let said = python(&project, &["sources.py"]);
    let expected = "('each[0].say', 'a', 50000) ('each[1].say', 'b', 50000)\n";
    assert_eq!(said.out, expected, "{}", said.err);
}

/// The event that ends the stream is neither the first nor the last one.
const STREAM: &str = r#"
from dagmar import *

async def f():
    yield {"type": "fin", "r": 7}
    yield {"type": "done", "r": 8}
    yield {"type": "progress", "r": 99}

def tell(**options):
    try:
        print(Pipeline([AsyncPythonTask("o", f, returns=["r"], **options)]).run()["r"])
    except RunFailed as error:
        print(error.run.output())

if __name__ == "__main__":
    tell(stream_end_type="fin")
    tell()
    tell(stream_end_type="end")
"#;

#[test]
fn the_event_that_ends_a_stream_holds_the_returns() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    project.write("stream.py", STREAM);
    let said = python(&project, &["stream.py"]);
    assert!(said.out.starts_with("7\n8\n"), "{said:?}");
    let refusal = "dagmar: no event of the type `end` has the returned values: r\n";
    assert!(said.out.contains(refusal), "{said:?}");
}

/// Values that a command line cannot hold, or that it shows to other users.
const VALUES: &str = r#"
import os
from dagmar import *

LOOK = "cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' ' ' | grep -c 'hidden-[w]ord' || true"
declared = {"x": "text", "n": 1, "rows": [], "secret": ""}
pipeline = Pipeline([ShellTask("look", LOOK)], parameters=declared)

def tell(**parameters):
    try:
        run = pipeline.run(parameters=parameters, parameters_file="values.yaml")
        print(run["x"], run["n"], len(run["rows"]), run.output("look").strip())
    except PipelineError as error:
        print(error)

if __name__ == "__main__":
    os.environ["DAGMAR_PRM_n"] = "2"
    tell(rows=list(range(100_000)), secret="hidden-word")
    tell(x=1.5, n=3)
    tell(x=None)
    tell(**{"x=y": 1})
"#;

#[test]
fn parameters_of_a_program_keep_their_types_and_are_hidden() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    project.write("values.yaml", "x: from the file\nn: 0\n");
    project.write("values.py", VALUES);
    let said = python(&project, &["values.py"]);
    let expected = [
        "from the file 2 100000 0",
        "1.5 3 0 0",
        "error[E0131]: parameter x wants text, got null (declared values.py:7, default \"text\")",
        "error[E0132]: `x=y` cannot be the name of a parameter",
    ];
    let lines = said.out.lines().filter(|line| !line.starts_with("  help")).collect::<Vec<_>>();
    assert_eq!(lines, expected, "{}", said.err);
}

#[test]
fn a_pipeline_for_another_engine_is_written() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    std::fs::create_dir(project.path(".store")).expect("the room can be written");
    let store = project.path(".store").display().to_string();
    let executor = format!("executor: {{type: argo, image: x, store: 'file://{store}'}}");
    project.write("argo.yaml", &executor);
    let program = "from dagmar import *\nPIPELINE = Pipeline([ShellTask('a', 'true')])\n\
                   print(PIPELINE.run(config='argo.yaml'), PIPELINE.execute('argo.yaml'))\n\
                   written = PIPELINE.submit(config='argo.yaml')\n\
                   print('Workflow' in written.file.read_text())\nwritten.status\n";
    project.write("p.py", program);
    let said = python(&project, &["p.py"]);
    let written = "<Written 'argo-pipeline.yaml'>";
    assert_eq!(said.out, format!("{written} {written}\nTrue\n"), "{}", said.err);
    assert!(said.err.contains("argo-pipeline.yaml: 1 step\n"), "{}", said.err);
    let refusal = "dagmar.Error: no run has begun: argo-pipeline.yaml was written";
    assert!(said.err.contains(refusal), "{}", said.err);
}

#[test]
fn functions_that_no_other_process_can_import_are_refused() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    let check = |function: &str, expected: &str| {
        let program = format!(
            "from dagmar import *\ndef outer():\n    def inner(): pass\n    return inner\n\
             PythonTask('a', {function})\n"
        );
        let said = python(&project, &["-c", &program]);
        assert!(said.err.contains(expected), "{}", said.err);
    };
    check("lambda: 1", "a lambda has no name");
    check("outer()", "`inner` is defined inside of `outer`");
    check("outer", "`outer` is defined in a notebook or an interactive session");
    check("__import__('functools').cache(outer)", "imports `outer` gets other wrappers");
    check("[].append", "is no function with a name");
    check("outer, timout=5", "PythonTask has no option `timout`; did you mean `timeout`?");
}

/// Makes mistakes that the package notices without the program.
const MISTAKES: &str = r#"
import dagmar
from dagmar.sdk import *

def tell(mistake):
    for kind in PipelineError, dagmar.Error, ValueError, TypeError:
        try:
            mistake()
        except kind as error:
            text = str(error)
    print(text.partition(";")[0])

tell(lambda: Pipeline([Stub("a"), Stub("a")]).run())
tell(lambda: Pipeline([Stub("a", terminate_with_success=True), Stub("b")]).run())
tell(lambda: PythonTask("a", lambda: 1))
tell(lambda: ShellTask("a", "ls", timout=1))
tell(lambda: Pipeline([Stub("a")]).run(parameters={"x": {1}}))
tell(lambda: Pipeline([Stub("a")], parameters={"x": {2}}).to_yaml())
tell(lambda: Pipeline([ShellTask("a", "ls", timeout="5 moons")]).compile("a.graph"))
"#;

#[test]
fn all_mistakes_in_a_pipeline_are_errors_of_one_type() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    project.write("wrong.py", MISTAKES);
    let said = python(&project, &["wrong.py"]);
    let expected = [
        "two steps are named `a`: at wrong.py:13 and at wrong.py:13",
        "`b` at wrong.py:14 can never run, since `a` at wrong.py:14 ends the pipeline",
        "a lambda has no name by which another process could import it",
        "ShellTask has no option `timout`",
        "{1} cannot stand in a pipeline",
        "{2} cannot stand in a pipeline",
        "error[E0120]: `timeout` wants a length of time, found \"5 moons\"",
    ];
    let lines = said.out.lines().take(expected.len()).collect::<Vec<_>>();
    assert_eq!(lines, expected, "{}", said.err);
}

#[test]
fn a_program_elsewhere_runs_here_and_is_refused_where_only_this_directory_travels() {
    if !has_python() {
        return;
    }
    let (project, other) = (TestProject::new(), TestProject::new());
    let program = "import sys\nfrom dagmar import *\ndef here(): print('here')\n\
                   if __name__ == '__main__':\n    \
                   print(Pipeline([here]).run(isolated=len(sys.argv) > 1).output('here'))\n";
    other.write("job.py", program);
    let path = other.path("job.py").display().to_string();
    assert_eq!(python(&project, &[&path]).out, "here\n\n");
    let refused = python(&project, &[&path, "isolated"]).err;
    let folder = other.path("").display().to_string();
    let folder = folder.trim_end_matches('/');
    let expected = format!(
        "dagmar.Error: the module `job` lies in {folder}, and steps get copies of this directory \
         alone [E0155]\n  try: cd {folder}    and start the program there\n"
    );
    assert!(refused.ends_with(&expected), "{refused}\n{expected}");
    assert_eq!(python(&other, &[&path, "isolated"]).out, "here\n\n");
}

/// Where `sys.stderr` is no file, as in a notebook, progress is written to that object.
#[test]
fn progress_reaches_a_replaced_stderr() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    let program = "import io, sys\nfrom dagmar import *\nsys.stderr = io.StringIO()\n\
                   Pipeline([ShellTask('a', 'true')]).run()\n\
                   print('a:1 SUCCEEDED' in sys.stderr.getvalue())\n";
    let said = python(&project, &["-c", program]);
    assert_eq!((&*said.out, &*said.err), ("True\n", ""));
}

const LATEST: &str = "
from dagmar import *

class Base:
    @classmethod
    def name(cls): return cls.__name__

class Derived(Base): pass

if __name__ == '__main__':
    first = PythonTask('first', Derived.name, returns=['name'])
    old = ShellTask('old', 'test -e go && echo old >f', catalog=Catalog(put=['f']))
    new = ShellTask('new', 'echo new >f', catalog=Catalog(put=['f']))
    first >> old >> new
    try:
        Pipeline([new, old, first]).run()
    except RunFailed as failed:
        run = failed.run
    open('go', 'w').close()
    run.retry()
    print(run.status, run['name'], run.files['f'].read_text().strip())
    for _ in range(2):
        start_interactive_session()
        print(get_parameters(), put_object({1}, 'one') or get_object('one'))
        end_interactive_session()
";

#[test]
fn runs_and_sessions_tell_their_latest_state() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    project.write("p.py", LATEST);
    let said = python(&project, &["p.py"]);
    assert_eq!(said.out, "SUCCESS Derived new\n{} {1}\n{} {1}\n", "{}", said.err);
}
