//! The links between the steps of Python programs: lists, arrows, handlers and ends.

use crate::sdk::functions::has_python;
use crate::sdk::programs::python;
use crate::support::project::TestProject;

/// Prints how each pipeline links its steps.
const LINKS: &str = r#"
from dagmar import *

def show(pipeline):
    steps = pipeline.document()["steps"]
    links = ("needs", "next", "on_failure")
    print({name: {key: step[key] for key in links if key in step} for name, step in steps.items()})

def stubs(names="abcd"):
    return [Stub(name) for name in names]

a, b, c, d = stubs()
show(Pipeline([a, b, Stub("end", when="always()")]))
a >> [b, c]
[b, c] >> d
show(Pipeline([a, b, c, d]))
a, b, c, d = stubs()
a.on_failure = d
a >> b >> c >> d
show(Pipeline([a, b, c, d]))
a, b, c, d = stubs()
a.on_failure = Pipeline([c, Stub("e", terminate_with_failure=True)])
show(Pipeline([a, b]))
a, b, c, d = stubs()
b.needs = [a]
c << b
show(Pipeline([c]))
a, b, c, d = stubs()
a >> [b, c]
a.on_failure = d
show(Pipeline([a, b, c, d, Fail(), Success()]))
a, b, c, d = stubs()
a >> Fail()
b >> Fail()
show(Pipeline([a, b]))
"#;

#[test]
fn steps_are_linked_by_lists_arrows_and_handlers() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    project.write("links.py", LINKS);
    let said = python(&project, &["links.py"]);
    let expected = [
        "{'a': {'next': 'b'}, 'b': {}, 'end': {}}",
        "{'a': {}, 'b': {'needs': ['a']}, 'c': {'needs': ['a']}, 'd': {'needs': ['b', 'c']}}",
        "{'a': {'next': 'b', 'on_failure': 'd'}, 'b': {'next': 'c'}, 'c': {'next': 'd'}, 'd': {}}",
        "{'a': {'next': 'b', 'on_failure': 'c'}, 'b': {}, 'c': {'next': 'e'}, \
         'e': {'next': 'fail'}}",
        "{'c': {}, 'b': {'needs': ['a'], 'next': 'c'}, 'a': {}}",
        "{'a': {'on_failure': 'd'}, 'b': {'needs': ['a'], 'next': 'fail'}, \
         'c': {'needs': ['a'], 'next': 'fail'}, 'd': {}, 'fail': {}, 'success': {}}",
        "{'a': {'next': 'fail'}, 'b': {'next': 'fail'}, 'fail': {}}",
    ];
    assert_eq!(said.out.lines().collect::<Vec<_>>(), expected, "{}", said.err);
}

/// Pipelines that do not list all of their steps.
const CONNECTED: &str = r#"
from dagmar import *

def show(*steps):
    steps = Pipeline(list(steps)).document()["steps"]
    links = ("needs", "next", "on_failure")
    print({name: {key: step[key] for key in links if key in step} for name, step in steps.items()})

def stubs():
    return map(Stub, "abcd")

a, b, c, d = stubs()
a >> b
show(a)
show(b)
show(a, c)
show(c, d)
a, b, c, d = stubs()
b.needs = [a, d]
b.needs = [a]
c.next = a
show(a)
show(d)
a, b, c, d = stubs()
a.on_failure = Pipeline([c, Fail()])
c >> d
show(a, b)
a, b, c, d = stubs()
a.on_failure = Pipeline([c])
a >> d << c
show(a)

def load():
    pass

show(load, Stub("b", needs=[load]))
"#;

#[test]
fn a_pipeline_has_all_steps_that_are_connected_with_those_in_its_list() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    project.write("connected.py", CONNECTED);
    let said = python(&project, &["connected.py"]);
    let expected = [
        "{'a': {'next': 'b'}, 'b': {}}",
        "{'b': {}, 'a': {'next': 'b'}}",
        "{'a': {'next': 'b'}, 'c': {}, 'b': {}}",
        "{'c': {'next': 'd'}, 'd': {}}",
        "{'a': {}, 'b': {'needs': ['a']}, 'c': {'next': 'a'}}",
        "{'d': {}}",
        "{'a': {'next': 'b', 'on_failure': 'c'}, 'b': {}, 'c': {'next': 'd'}, 'fail': {}, \
         'd': {'next': 'fail'}}",
        "{'a': {'next': 'd', 'on_failure': 'c'}, 'd': {}, 'c': {'next': 'd'}}",
        "{'load': {}, 'b': {'needs': ['load']}}",
    ];
    assert_eq!(said.out.lines().collect::<Vec<_>>(), expected, "{}", said.err);
}

/// Prints how pipelines end, or why they are refused.
const ENDS: &str = r#"
from dagmar import *

def tell(*steps, **options):
    try:
        run = Pipeline(list(steps), **options).run()
        print(run.status, *run.log["steps"])
    except RunFailed as error:
        print(error.run.status, *error.run.log["steps"])
    except ValueError as error:
        print(error)

def does(name, command="true", **options):
    return ShellTask(name, command, **options)

if __name__ == "__main__":
    tell(does("a"), Fail())
    tell(does("b"), Success(), Fail())
    first = does("n")
    tell(first, does("o", needs=[first]), does("p", needs=[first]), Fail())
    tell(Conditional("c", "x", {"1": [does("in"), Fail()]}), parameters={"x": 1})
    for end in Fail, Success:
        handler = Pipeline([does("tell"), end()])
        tell(does("d", "false", on_failure=handler), does("other"), Success())
    tell(does("e", terminate_with_success=True), does("f"))
    one, two = does("g", terminate_with_failure=True), does("h")
    one >> two
    tell(one, two)
"#;

#[test]
fn the_end_in_a_list_is_that_of_the_pipeline() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    project.write("ends.py", ENDS);
    let said = python(&project, &["ends.py"]);
    let never = |later: &str, end: &str| {
        format!(
            "`{later}` at ends.py:14 can never run, since `{end}` at ends.py:14 ends the \
             pipeline; put `{later}` before it, or remove one of them"
        )
    };
    let expected = [
        "FAIL a",
        "SUCCESS b",
        "FAIL n o p",
        "FAIL c",
        "FAIL d other tell",
        "SUCCESS d other tell",
        &never("f", "e"),
        &never("h", "g"),
    ];
    assert_eq!(said.out.lines().collect::<Vec<_>>(), expected, "{}", said.err);
}
