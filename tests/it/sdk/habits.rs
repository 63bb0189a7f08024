//! Habits of people who write Python programs: each works, or the program is told why not.

use crate::sdk::functions::has_python;
use crate::sdk::programs::python;
use crate::support::project::TestProject;

/// Runs the lines `main` below the `functions`, and compares what they print.
#[track_caller]
fn check(functions: &str, main: &str, expected: &str) {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    let main = main.replace('\n', "\n    ");
    let head = "import os, sys\nfrom dagmar import *";
    project.write("p.py", &format!("{head}\n{functions}\nif __name__ == '__main__':{main}"));
    let said = python(&project, &["p.py"]);
    assert_eq!(said.out, expected, "{}", said.err);
}

#[test]
fn execute_takes_the_options_of_run_and_refuses_others() {
    let main = "
import datetime
pipeline = Pipeline([Stub('s')], parameters={'a': ''})
day = datetime.date(2026, 1, 2)
print(pipeline.execute(run_id='r', parameters={'a': day}, log_level='INFO')['a'])
try: pipeline.execute(tga='x')
except PipelineError as error: print(error)";
    check("", main, "2026-01-02\na run has no option `tga`; did you mean `tag`?\n");
}

#[test]
fn programs_go_on_with_an_earlier_run_in_the_ways_of_their_ancestors() {
    let main = "
steps = [ShellTask('a', 'echo a >> marks'), ShellTask('b', 'test -d .go')]
try: Pipeline(steps).execute(run_id='r')
except RunFailed: os.mkdir('.go')
print(Pipeline(steps).execute(use_cached='r', run_id='new'))
os.environ['RUNNABLE_RETRY_RUN_ID'] = 'r'
print(Pipeline(steps).execute(), open('marks').read().split())";
    check("", main, "<Run 'new' SUCCESS>\n<Run 'r' SUCCESS> ['a']\n");
}

#[test]
fn options_can_be_assigned_later() {
    let main = "
step = ShellTask('a', 'true', timeout='1s')
step.timeout, step.returns = '2s', 'x'
keys = Pipeline(step).document()['steps']['a']
print(keys['timeout'], keys['returns'])";
    check("", main, "2s ['x']\n");
}

#[test]
fn a_plain_function_can_stand_inside_of_a_chain() {
    let main = "
steps = Pipeline(Stub('a') >> f >> Stub('b')).document()['steps']
print(steps['a']['next'], steps['f']['next'])
print(Pipeline(f >> Stub('b')).document()['steps']['f']['next'])";
    check("def f(): pass", main, "f b\nb\n");
}

#[test]
fn a_step_that_loses_its_place_in_the_list_is_named() {
    let main = "
import warnings
warnings.showwarning = lambda text, kind, file, line, *_: print(line, str(text).split(';')[0])
for needs in None, []:
    Pipeline([Stub('a'), Stub('b', needs=needs), Stub('c', needs=['a']), Success()]).document()
Pipeline([Stub('a'), Stub('b')]).document()";
    let warning = "8 `b` starts at once, not at its place in the list, since other steps say what \
                   they run after\n";
    check("", main, warning);
}

#[test]
fn an_event_can_hold_an_object() {
    let main = "
step = AsyncPythonTask('f', f, returns=[pickled('made')])
print(Pipeline([step]).run()['made'])";
    check("async def f(): yield {'type': 'done', 'made': 1j}", main, "1j\n");
}
