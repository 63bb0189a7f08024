//! Python functions that are forked from a process with their imports, instead of being started.

use rustix::process::Signal;

use crate::sdk::functions::has_python;
use crate::support::project::{RunningCommand, TestProject, signal, until};
use crate::support::python::{has, interpreter};

/// The iterations of `first` end with the first one that is a fork; all later steps are forks.
const PIPELINE: &str = "
env: {LEVEL: 5}
parameters: {number: 3}
steps:
  first:
    type: loop
    max_iterations: 1000
    break_on: is_fork
    branch:
      steps:
        look: {command_type: python, command: steps.look, returns: [is_fork]}
";

const FUNCTIONS: &str = r#"
import atexit
import os
import subprocess
import sys
import time


def is_fork():
    with open(f"/proc/{os.getppid()}/cmdline") as file:
        return "_warm.py" in file.read()


def look():
    return is_fork()


def add(number: int):
    atexit.register(print, "at the end")
    print("adds", os.environ["DAGMAR_PRM_number"], os.environ["LEVEL"], os.getcwd(), is_fork())
    global file
    file = open("unflushed", "w")
    file.write("text")
    return number + 1


def fail():
    raise ValueError("no")


def leave():
    sys.exit(3)


def crash():
    os.abort()


def linger():
    subprocess.Popen(["sleep", "1000"], start_new_session=True)
    time.sleep(1000)


def wait():
    with open("parent", "w") as file:
        file.write(str(os.getppid()))
    while not os.path.exists("go"):
        time.sleep(0.01)
    return is_fork()
"#;

pub fn project(steps: &str) -> TestProject {
    let project = TestProject::with(&format!("{PIPELINE}{steps}"));
    project.write("steps.py", FUNCTIONS);
    project
}

#[test]
fn a_forked_function_runs_as_if_it_was_started() {
    if !has_python() {
        return;
    }
    let project = project(
        "
  add: {needs: [first], command_type: python, command: steps.add, returns: [sum]}
  after: {needs: [add], command: 'echo $sum $(cat unflushed)'}
  raise: {needs: [first], command_type: python, command: steps.fail}
  leave: {needs: [first], command_type: python, command: steps.leave}
  crash: {needs: [first], command_type: python, command: steps.crash}
  linger: {needs: [first], command_type: python, command: steps.linger, timeout: 1s}
",
    );
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(1), "{}", run.err);
    let logs = |step: &str| {
        let said = project.dagmar(&["logs", &format!("r/{step}")]);
        said.out + &said.err
    };
    let here = project.path("").display().to_string();
    let here = here.trim_end_matches('/');
    assert_eq!(logs("add"), format!("adds 3 5 {here} True\nat the end\n"));
    assert_eq!(logs("after"), "4 text\n");
    let trace = logs("raise");
    assert!(trace.starts_with("Traceback") && trace.ends_with("ValueError: no\n"), "{trace}");
    assert_eq!(trace.matches("File \"").count(), 1, "{trace}");
    let record = project.record("r").expect("it has ended");
    let causes = [("leave", "exit 3"), ("crash", "killed by SIGABRT"), ("linger", "time limit")];
    for (step, cause) in causes {
        assert_eq!(record["steps"][step]["attempts"][0]["message"], cause);
    }
    project.until_nothing_runs();
}

/// Functions that notice what a parent has done before them.
const NOTICING: &str = r#"
import ctypes, glob, gzip, os, sys, tempfile, typing, zipfile
import steps

def look():
    with open("made.py", "w") as file:
        file.write(f"KEY = '{'hush' * 2}'")
    import made, theirs
    return steps.is_fork()

def leave_open():
    global text, archive, key
    sys.stdout.reconfigure(encoding="utf-8")
    class Own:
        def method(self): pass
    typing.Optional[Own]
    text, archive = gzip.open("text.gz", "wt"), zipfile.ZipFile("all.zip", "w")
    key = tempfile.NamedTemporaryFile(dir=".", prefix="key")
    text.write("text")

def native():
    c = ctypes.CDLL(None)
    c.fopen.restype = ctypes.c_void_p
    c.fputs(b"text", ctypes.c_void_p(c.fopen(b"native", b"w")))

def check():
    assert gzip.open("text.gz").read() == open("native", "rb").read() == b"text"
    assert zipfile.is_zipfile("all.zip") and not glob.glob("key*")
    [noted] = [word for word in open("/proc/self/cmdline").read().split("\0") if "/ahead-" in word]
    assert b"hush" * 2 not in open(noted, "rb").read()
    sys.path.insert(0, "src")
    import theirs
    assert theirs.settings == "src"
    open("settings.py", "w").close()

def optional():
    import theirs
    assert theirs.settings
"#;

#[test]
fn forks_find_modules_and_close_files_as_if_they_were_started() {
    if !has_python() {
        return;
    }
    let first = PIPELINE.replace("LEVEL: 5", "PYTHONPATH: site-packages").replace("steps.", "m.");
    let project = TestProject::with(&format!(
        "{first}
  open: {{needs: [first], command_type: python, command: m.leave_open}}
  native: {{needs: [first], command_type: python, command: m.native}}
  check: {{needs: [open, native], command_type: python, command: m.check}}
  optional: {{needs: [check], command_type: python, command: m.optional}}
"
    ));
    project.write("steps.py", FUNCTIONS);
    project.write("m.py", NOTICING);
    let optional = "try: import settings\nexcept ImportError: settings = None\n";
    for (folder, text) in [("site-packages", optional), ("src", "settings = 'src'\n")] {
        std::fs::create_dir(project.path(folder)).expect("it can be made");
        project.write(&format!("{folder}/theirs.py"), text);
    }
    let ran = project.dagmar(&["run"]);
    assert_eq!(ran.code, Some(0), "{ran:?}");
}

/// A module that changes its own text, but not the length of the text.
const CHANGING: &str = r#"
def change():
    assert type(__loader__).__module__ == "dagmar._compiled", __loader__
    assert change.__code__.co_filename == __file__
    text = open(__file__).read()
    with open(__file__, "w") as file:
        file.write(text.replace("before", "behind"))


def tell():
    print("before", is_fork())
"#;

#[test]
fn forks_use_compiled_code_until_its_text_changes() {
    if !has_python() {
        return;
    }
    let project = project(
        "
  change: {needs: [first], command_type: python, command: steps.change}
  clean: {needs: [change], command: 'rm -rf __pycache__'}
  tell: {needs: [clean], command_type: python, command: steps.tell}
",
    );
    project.write("steps.py", &format!("{FUNCTIONS}{CHANGING}"));
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(project.dagmar(&["logs", "r/tell"]).out, "behind True\n");
}

#[test]
fn a_program_that_is_imported_ahead_starts_no_run() {
    if !has_python() {
        return;
    }
    let project = project(
        "  tell: {needs: [first], command_type: python, command: steps.tell}\nwarm: [steps]\n",
    );
    // The first parent holds a module that changes during the imports, and must not fork.
    project.write("edited.py", "IS_NEW = 0\n");
    let program = "import dagmar, edited\nIMPORTER = os.getpid()\n\
                   if '_warm' in sys.argv[0] and not edited.IS_NEW: \
                   open('edited.py', 'w').write('IS_NEW = True')\n\
                   def tell(): print(IMPORTER == os.getppid() and edited.IS_NEW)\n\
                   dagmar.Stub('s').as_pipeline().run(unknown=1)\n";
    project.write("steps.py", &format!("{FUNCTIONS}{program}"));
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(project.dagmar(&["logs", "r/tell"]).out, "True\n");
}

/// The forks of a dead parent go on, and later steps get another parent.
#[test]
fn the_death_of_the_parent_ends_no_step() {
    if !has_python() {
        return;
    }
    let project = project(
        "
  wait: {needs: [first], command_type: python, command: steps.wait, returns: [is_last]}
  again:
    needs: [wait]
    type: loop
    max_iterations: 1000
    break_on: is_fork
    branch:
      steps:
        look: {command_type: python, command: steps.look, returns: [is_fork]}
  after: {needs: [again], command: 'echo $is_last $is_fork'}
",
    );
    let run = project.begin("r");
    let parent = until("the step runs", || project.read("parent").parse().ok());
    signal(parent, Signal::KILL);
    project.write("go", "");
    let run = run.end();
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(project.dagmar(&["logs", "r/after"]).out, "false true\n");
    project.until_nothing_runs();
}

#[test]
fn a_cancelled_fork_leaves_nothing() {
    if !has_python() {
        return;
    }
    let project = project("  wait: {needs: [first], command_type: python, command: steps.wait}\n");
    let run = project.begin("r");
    until("the step runs", || project.path("parent").exists().then_some(()));
    assert_eq!(project.dagmar(&["cancel", "r"]).code, Some(0));
    assert_eq!(run.end().code, Some(3));
    project.until_nothing_runs();
}

/// Functions that draw numbers. The default of `draw` cannot be compared with `None`.
const DRAWING: &str = "
import random
import numpy.random
import steps
import theirs

def look():
    return steps.is_fork()

def draw(some=numpy.zeros(2)):
    assert theirs.fixed.random() == random.Random(1).random()
    own = [theirs.plain.random(), theirs.fast.random()]
    return [random.random(), numpy.random.random(), numpy.random.normal(), *own], steps.is_fork()

def compare(numbers, forked):
    all_of_them = [one for several in numbers for one in several]
    assert all(forked) and len(set(all_of_them)) == 15, (numbers, forked)
";

/// A package with generators of its own, which reads a variable when it is imported.
const THEIRS: &str = "
import os, random, numpy.random
plain, fixed, fast = random.Random(), random.Random(1), numpy.random.default_rng()
MODE = os.environ.get('MODE')
";

const SETS_EARLY: &str = "
import os
os.environ['MODE'] = os.environ.get('MODE', '') + 'early'
import theirs

def check():
    assert theirs.MODE == 'early', theirs.MODE
";

#[test]
fn forks_have_random_numbers_and_variables_of_their_own() {
    let project = TestProject::with(&format!(
        "
python: '{}'
env: {{PYTHONPATH: site-packages}}
parameters: {{items: [a, b, c]}}
steps:
  first:
    type: loop
    max_iterations: 1000
    break_on: is_fork
    branch: {{steps: {{look: {{command_type: python, command: m.look, returns: [is_fork]}}}}}}
  each:
    needs: [first]
    type: map
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        draw: {{command_type: python, command: m.draw, returns: [numbers, forked]}}
  compare: {{needs: [each], command_type: python, command: m.compare}}
  early: {{needs: [first], command_type: python, command: early.check}}
",
        interpreter()
    ));
    if !has(&project, "numpy", "numpy") {
        return;
    }
    project.write("steps.py", FUNCTIONS);
    project.write("m.py", DRAWING);
    project.write("early.py", SETS_EARLY);
    std::fs::create_dir(project.path("site-packages")).expect("it can be made");
    project.write("site-packages/theirs.py", THEIRS);
    let ran = project.dagmar(&["run"]);
    assert_eq!(ran.code, Some(0), "{ran:?}");
}

/// Runs functions that import a module of other people until the log tells why they are not forked.
#[track_caller]
fn check_cold(module: &str, expected: &str) {
    check_cold_with(&["run"], module, expected);
}

#[track_caller]
fn check_cold_with(words: &[&str], module: &str, expected: &str) {
    let project = TestProject::with(
        "
steps:
  first:
    type: loop
    max_iterations: 1000
    break_on: is_told
    branch:
      steps:
        look: {command_type: python, command: steps.look, returns: [is_told]}
",
    );
    std::fs::create_dir(project.path("site-packages")).expect("it can be made");
    project.write("site-packages/theirs.py", module);
    let look = format!("def look(): return 'a fork:' in open({:?}).read()", project.path("log"));
    project.write("steps.py", &format!("import theirs\n{look}\n"));
    let mut command = project.command(words);
    command.env("PYTHONPATH", project.path("site-packages"));
    let log = std::fs::File::create(project.path("log")).expect("it can be written");
    command.env("DAGMAR_LOG", "info").stderr(log);
    assert_eq!(RunningCommand::start(command).end().code, Some(0), "{}", project.read("log"));
    let log = project.read("log");
    let told: Vec<&str> = log.lines().filter_map(|line| line.split(" a fork: ").nth(1)).collect();
    assert!(told.len() == 1 && told[0].starts_with(expected), "{told:?}, not {expected}");
    project.until_nothing_runs();
}

#[test]
fn functions_are_not_forked_if_their_packages_cannot_be_shared() {
    if !has_python() {
        return;
    }
    let thread = "import threading, time\n\
                  threading.Thread(target=time.sleep, args=[1000], daemon=True).start()\n";
    check_cold(thread, "a thread of Python runs after the imports");
    let child = "import subprocess\nchild = subprocess.Popen(['sleep', '1000'])\n\
                 import atexit\natexit.register(child.kill)\n";
    check_cold(child, "a child process runs after the imports");
    check_cold("import socket\none = socket.socket()\n", "socket:[");
    check_cold("import select\none = select.epoll()\n", "anon_inode:[eventpoll] is open");
    check_cold("one = open('written', 'a')\n", "/");
    check_cold("print('hello')\n", "an import prints 'hello'");
    check_cold("import logging\nlogging.basicConfig()\n", "an import sets up the root logger");
    check_cold("import tempfile\none = tempfile.TemporaryDirectory()\n", "a handler of `atexit`");
    let keeps = "import os\nROOT = os.getcwd()\n";
    check_cold_with(&["run", "--isolated"], keeps, "`theirs.ROOT` keeps the directory");
}

/// A module that compares itself with what the finders of Python make, and then hides itself.
const HIDING: &str = r#"
def hide():
    import importlib
    names = ["__file__", "__cached__", "__package__", "__spec__", "__loader__"]
    own = sys.modules.pop("steps")
    usual = importlib.import_module("steps")
    assert all(getattr(own, name, 0) == getattr(usual, name, 0) for name in names)
    open("broken", "w").close()

if os.path.exists("broken"):
    os.mkdir("steps")
    open("steps/__init__.py", "w").write("def look(): print('package')")
    fail()
"#;

#[test]
fn forks_import_the_module_of_their_step_as_python_does() {
    if !has_python() {
        return;
    }
    let project = project(
        "
  hide: {needs: [first], command_type: python, command: steps.hide}
  raise: {needs: [hide], command_type: python, command: steps.look, on_failure: tell}
  tell: {command_type: python, command: steps.look}
",
    );
    project.write("steps.py", &format!("{FUNCTIONS}{HIDING}"));
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(project.dagmar(&["logs", "r/tell"]).out, "package\n", "{}", run.err);
    let said = project.dagmar(&["logs", "r/raise"]);
    let trace = said.out + &said.err;
    assert_eq!(trace.matches("File \"").count(), 2, "{trace}");
}
