//! The way between the coordinator and a process that adds calls or items to its run.

use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::monitoring::cluster_with_store;
use crate::support::project::{RunningCommand, TestProject, wait_until};
use crate::support::workers::ready_worker;

/// Steps leave marks in the original project directory, and check their own results.
const PRELUDE: &str = r#"
import os, time
from collections.abc import AsyncIterator, Iterator
import dagmar as dg

MARK_PREFIX = "MARKS"

def mark(name):
    with open(MARK_PREFIX + name, "a") as file:
        file.write("x")

def wait_for(name):
    while not os.path.exists(MARK_PREFIX + name):
        time.sleep(0.01)

@dg.task(reuse=True, cpus=0.5)
def same(x):
    return x

@dg.task
def expect(found, expected):
    assert found == expected, found
"#;

fn write_program(project: &TestProject, program: &str) {
    let marks = project.path("marks");
    std::fs::create_dir(&marks).unwrap();
    let prelude = PRELUDE.replace("MARKS", &format!("{}/", marks.display()));
    project.write("flow.py", &format!("{prelude}{program}"));
}

fn project_with(program: &str) -> TestProject {
    let project = TestProject::new();
    write_program(&project, program);
    project
}

fn mark_count(project: &TestProject, name: &str) -> usize {
    project.read(&format!("marks/{name}")).len()
}

fn wait_for_mark(project: &TestProject, name: &str) {
    wait_until(name, || (mark_count(project, name) > 0).then_some(()));
}

#[test]
fn a_function_and_a_generator_outlive_both_daemons() {
    let mut cluster = Cluster::in_project(project_with(
        r#"
@dg.dynamic(cpus=0.1)
def function():
    first = same(bytes(5000)).result()
    mark("function")
    wait_for("go")
    return same(len(first)).result()

@dg.task(cpus=0.1)
def numbers() -> Iterator[int]:
    mark("generator")
    yield 1
    wait_for("go")
    yield 2
    mark("yielded")
    wait_for("item2")

@dg.task(cpus=0.1)
def consume(x):
    mark(f"item{x}")
    return x

@dg.pipeline
def flow():
    expect([function(), consume.map(numbers(), stream=True)], [5000, [1, 2]])
"#,
    ));
    assert_success(cluster.dagmar(&["run", "flow.py", "--run-id", "r", "--detach"]));
    wait_for_mark(&cluster.project, "function");
    wait_for_mark(&cluster.project, "item1");

    // The worker takes a request that it cannot pass on, and loses it.
    Cluster::kill(&mut cluster.coordinator);
    cluster.project.write("marks/go", "");
    wait_for_mark(&cluster.project, "yielded");
    Cluster::kill(&mut cluster.worker);
    cluster.start_coordinator();
    cluster.start_worker();

    assert_success(cluster.dagmar(&["wait", "r"]));
    for name in ["function", "generator", "item1", "item2"] {
        assert_eq!(mark_count(&cluster.project, name), 1, "{name}");
    }
}

#[test]
fn an_argument_waits_for_the_store() {
    let cluster = cluster_with_store("steps: {}");
    let project = &cluster.project;
    write_program(
        project,
        r#"
@dg.dynamic
def function():
    mark("function")
    wait_for("go")
    assert same(bytes(5000)).result() == bytes(5000)

@dg.pipeline
def flow():
    function()
"#,
    );
    let _worker = ready_worker(&cluster, "w");
    assert_success(cluster.dagmar(&["run", "flow.py", "--run-id", "r", "--detach"]));
    wait_for_mark(project, "function");

    std::fs::rename(project.path("store"), project.path("unmounted")).unwrap();
    project.write("marks/go", "");
    wait_until("`why` names the cause", || {
        cluster
            .dagmar(&["why", "r"])
            .out
            .find("could not store the values of a step")
    });

    std::fs::rename(project.path("unmounted"), project.path("store")).unwrap();
    assert_success(cluster.dagmar(&["wait", "r"]));
    assert_eq!(mark_count(project, "function"), 1);
}

#[test]
fn one_cpu_is_enough_for_a_recursion_and_a_long_stream() {
    let project = project_with(
        r#"
@dg.dynamic(reuse=True, memory="200MB")
async def depth(n):
    return await depth(n - 1) + 1 if n else 0

@dg.task
async def numbers() -> AsyncIterator[int]:
    for number in range(1500):
        yield number

@dg.pipeline
def flow():
    expect([depth(2), same.map(numbers(), stream=True)], [2, list(range(1500))])
"#,
    );
    assert_success(project.dagmar(&["run", "flow.py", "-j", "1"]));
}

#[test]
fn files_objects_and_long_values_travel_in_both_directions() {
    let project = project_with(
        r#"
LONG = "é" * 20_000

@dg.task
def tree(source: dg.File) -> dg.Dir:
    root = dg.scratch("tree")
    (root / "empty").mkdir(parents=True)
    (root / "a").write_text(source.read_text())
    (root / "link").symlink_to("a")
    return dg.Dir(root)

@dg.dynamic
async def function():
    source = dg.scratch("source")
    source.write_text("text")
    root = await same(await tree(dg.File(source)))
    assert (root / "link").read_text() == "text" and (root / "empty").is_dir()
    assert await same([same(LONG), LONG, bytes(5000)]) == [LONG, LONG, bytes(5000)]
    assert await same([same(LONG), LONG]) == [LONG, LONG]

@dg.task
def items():
    path = dg.scratch("item")
    for letter in "ab":
        path.write_text(letter * 2_000_000)
        yield dg.File(path)
    yield LONG
    yield bytes(5000)

@dg.task
def last(item):
    return (item.read_text() if isinstance(item, dg.File) else item)[-1]

@dg.pipeline
def flow():
    function()
    all_items = items()
    expect(last.map(all_items, stream=True), ["a", "b", "é", 0])
    expect(last.map(all_items), ["a", "b", "é", 0])
"#,
    );
    assert_success(project.dagmar(&["run", "flow.py"]));
    let cluster = Cluster::in_project(project);
    assert_success(cluster.dagmar(&["run", "flow.py"]));
}

#[test]
fn only_a_function_that_has_not_waited_is_cached() {
    let project = project_with(
        r#"
@dg.task
def call(name):
    mark(name)

@dg.dynamic(cache=True)
def waits():
    call("awaited").result()

@dg.dynamic(cache=True)
def builds():
    return same(os.urandom(8).hex())

@dg.task(cache=True)
def numbers():
    yield os.urandom(5000)

@dg.task
def note(*values):
    import hashlib
    name = hashlib.sha256(repr(values).encode()).hexdigest()
    mark(name)
    if os.path.getsize(MARK_PREFIX + name) == 2:
        mark("repeated")

@dg.pipeline
def flow():
    waits()
    note(builds(), same.map(numbers(), stream=True))
"#,
    );
    for _ in 0..2 {
        assert_success(project.dagmar(&["run", "flow.py"]));
    }
    assert_eq!(mark_count(&project, "awaited"), 2);
    assert_eq!(mark_count(&project, "repeated"), 1);
}

#[test]
fn a_step_passes_on_no_secret_and_reaches_no_foreign_data() {
    let project = project_with(
        r#"
from dagmar.runtime import step_channel, step_values

def assert_refused(reason, request):
    try:
        request()
    except Exception as error:
        assert reason in str(error), error
    else:
        raise AssertionError(reason)

@dg.dynamic(secrets=["TOKEN"])
def function():
    padding = "." * 20_000
    assert same(os.environ["TOKEN"]).result() == "***"
    assert same(padding + os.environ["TOKEN"]).result() == padding + "***"

    link = dg.scratch("link")
    link.symlink_to("/etc/passwd")
    assert_refused("is outside", lambda: step_values.store({"dagmar_path": str(link)}, "x"))
    forged = step_values.DeliveredValue("x", step_values.for_request(padding, "x"), "0" * 64)
    assert_refused("not the result of a call", forged.load)

@dg.task
def ordinary():
    assert_refused("this step cannot add work", step_channel.StepChannel)

@dg.pipeline
def flow():
    function()
    ordinary()
"#,
    );
    let mut command = project.command(&["run", "flow.py"]);
    command.env("TOKEN", "hunter2-hunter2");
    assert_success(RunningCommand::start(command).wait());
    assert!(!project.contains(".dagmar", "hunter2-hunter2"));
}
