//! Objects that Python functions hand on: from step to step, and out of maps.

use crate::sdk::functions::{check, has_python};
use crate::support::project::TestProject;

#[test]
fn any_object_goes_from_function_to_function() {
    if !has_python() {
        return;
    }
    let project = TestProject::with(
        "
steps:
  make: {command_type: python, command: m.make, returns: [{name: model, kind: object}, size]}
  use: {command_type: python, command: m.use, needs: [make]}
  shell: {command: 'echo ${model%/*}', needs: [use]}
  script: {command: 'python3 script.py', needs: [make]}
",
    );
    let code = "import dagmar\nclass Model:\n    def __init__(self, n): self.n = n\n\
                def make(): return Model(3), 1\n\
                def use(model, size: int):\n    \
                print(type(model).__name__, model.n, dagmar.get_parameter('model').n + size)\n";
    project.write("m.py", code);
    let script = "import dagmar\ntry: dagmar.get_object('model')\n\
                  except dagmar.NotFound as error: print(str(error).split(':')[0])\n";
    project.write("script.py", script);
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    check(&project.dagmar(&["logs", "r/use"]), "Model 3 4");
    check(&project.dagmar(&["logs", "r/script"]), "the object 'model' is not here");
    check(&project.dagmar(&["logs", "r/shell"]), "object of type m.Model in model");
}

/// Functions that hand on objects and files by the API, and items that must not see each other's.
const HANDED_ON: &str = "
from dagmar import get_from_catalog, get_object, put_in_catalog, put_object

def one():
    with open('x.txt', 'w') as file:
        file.write('hi')
    put_in_catalog('x.txt')
    put_object({1, 2}, 'both')

def two():
    print(open(get_from_catalog('x.txt', 'sub')).read(), get_object('both'))

def make(i):
    return {i}

def use(own):
    return list(own)[0]
";

#[test]
fn objects_and_files_reach_the_steps_that_they_are_meant_for() {
    if !has_python() {
        return;
    }
    let project = TestProject::with(
        "
parameters: {l: [1, 2, 3, 4]}
steps:
  one: {command_type: python, command: steps.one}
  two: {needs: [one], command_type: python, command: steps.two, catalog: {get: [x.txt]}}
  m:
    type: map
    iterate_on: l
    iterate_as: i
    branch:
      steps:
        a: {command_type: python, command: steps.make, returns: [{name: own, kind: object}]}
        b: {needs: [a], command_type: python, command: steps.use, returns: [all]}
  after: {needs: [m], command: 'echo $all'}
",
    );
    project.write("steps.py", HANDED_ON);
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(project.dagmar(&["logs", "r/two"]).out, "hi {1, 2}\n");
    assert_eq!(project.dagmar(&["logs", "r/after"]).out, "[1, 2, 3, 4]\n");
}

/// Steps that make objects in a map, and use all of them after it.
const OF_ITEMS: &str = "
import dagmar

class Model:
    def __init__(self, n): self.n = n

def make(i: int):
    return Model(i * 10)

def use(model: list):
    print([one.n for one in model], [one.n for one in dagmar.get_parameter('model')])

def best(*models):
    return max(models, key=lambda model: model.n)

def tell(model):
    print(type(model).__name__, model.n)
";

#[test]
fn a_map_hands_on_the_objects_of_all_its_items() {
    if !has_python() {
        return;
    }
    let project = TestProject::with(
        "
parameters: {l: [1, 2, 3]}
x-item: &item
  steps:
    make: {command_type: python, command: m.make, returns: [{name: model, kind: object}]}
steps:
  each: {type: map, iterate_on: l, iterate_as: i, branch: *item}
  use: {needs: [each], command_type: python, command: m.use}
  one: {type: map, iterate_on: model, iterate_as: model, needs: [use], branch: {steps: {
    tell: {command_type: python, command: m.tell}}}}
  best: {type: map, iterate_on: l, iterate_as: i, reducer: m.best, needs: [one], branch: *item}
  tell: {needs: [best], command_type: python, command: m.tell}
  count: {type: map, iterate_on: l, iterate_as: i, reducer: len, needs: [tell], branch: *item}
  after: {needs: [count], command: 'echo $model'}
",
    );
    project.write("m.py", OF_ITEMS);
    let run = project.dagmar(&["run", "--isolated", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    check(&project.dagmar(&["logs", "r/use"]), "[10, 20, 30] [10, 20, 30]");
    check(&project.dagmar(&["logs", "r/one.1.tell"]), "Model 20");
    check(&project.dagmar(&["logs", "r/tell"]), "Model 30");
    check(&project.dagmar(&["logs", "r/after"]), "3");
}

#[test]
fn an_object_lives_as_long_as_a_value_stands_for_it() {
    if !has_python() {
        return;
    }
    let project = TestProject::with(
        "
parameters: {l: [1, 2]}
x-make: &make {command_type: python, command: m.make, returns: [{name: df, kind: object}]}
steps:
  a: {<<: *make, next: b}
  b: {<<: *make, next: s}
  s: {type: section, use: s, with: {old: $df}}
  o: {type: map, iterate_on: l, iterate_as: x, branch: {steps: {
    i: {type: map, iterate_on: l, iterate_as: y, branch: {steps: {m: *make}}}}}}
  all: {needs: [o], command_type: python, command: m.tell}
sections:
  s: {steps: {c: *make, tell: {needs: [c], command_type: python, command: m.tell}}}
",
    );
    let code = "import os\ndef make(): return {os.environ['DAGMAR_STEP']}\n\
                def tell(df, old=None):\n    \
                print(old, df, len(os.listdir(os.environ['DAGMAR_OBJECTS'] + '/df')))\n";
    project.write("m.py", code);
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    check(&project.dagmar(&["logs", "r/s.dag.tell"]), "{'b'} {'s.dag.c'} 2");
    let all = "None [[{'o.0.i.0.m'}, {'o.0.i.1.m'}], [{'o.1.i.0.m'}, {'o.1.i.1.m'}]] 4";
    check(&project.dagmar(&["logs", "r/all"]), all);
    let record = project.record("r").expect("the run has ended");
    let files = record["steps"]["b"]["data_catalog"].as_array().expect("it is a list");
    assert_eq!(files.iter().filter(|file| file["stage"] == "put").count(), 1, "{files:?}");
}

const FOLDER_OF_ITEM: &str = "
import os, pathlib, magnus

def put(x):
    os.makedirs('d/e', exist_ok=True)
    pathlib.Path('d/e/x').write_text(str(x))
    magnus.put_in_catalog('d')

def get(x):
    assert magnus.get_from_catalog('d', 'to') == 'to/d'
    assert pathlib.Path('to/d/e/x').read_text() == str(x)
";

#[test]
fn items_that_ask_for_one_folder_take_turns() {
    if !has_python() {
        return;
    }
    let project = TestProject::with(
        "
import_as: magnus
parameters: {l: [1, 2]}
steps:
  m: {type: map, iterate_on: l, iterate_as: x, branch: {steps: {
    a: {command_type: python, command: m.put, next: b}, b: {command_type: python, command: m.get}}}}
",
    );
    project.write("m.py", FOLDER_OF_ITEM);
    let run = project.dagmar(&["run"]);
    assert!(run.code == Some(0) && run.err.contains("run one at a time"), "{}", run.err);
}
