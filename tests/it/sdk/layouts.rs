//! Python programs whose functions lie in the usual places of projects.

use crate::sdk::functions::has_python;
use crate::sdk::programs::python;
use crate::support::project::TestProject;

const STEPS: &str = "
from pkg.model import Model
def train(): return Model()
";

const PROGRAM: &str = r#"
import os, sys
sys.path[:0] = ["src", os.path.abspath(".venv/lib/python3/site-packages")]
from dagmar import *
from pkg.steps import Model, train

def check(model):
    assert isinstance(model, Model), type(model)
    print(os.path.basename(os.getcwd()))

if __name__ == "__main__":
    from company import hello

    steps = [
        PythonTask("train", train, returns=pickled("model")),
        PythonTask("check", check, working_dir="out"),
    ]
    print([step["command"] for step in Pipeline([hello, *steps]).document()["steps"].values()])
    print(Pipeline([hello]).document()["env"])
    for options in {}, {"working_dir": "src/pkg"}:
        for isolated in False, True:
            run = Pipeline(steps, **options).run(isolated=isolated)
            print(type(run["model"]) is Model, run.output("check"), end="")
"#;

#[test]
fn steps_import_modules_under_the_names_that_the_program_uses() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    let files = [
        ("src/pkg/__init__.py", ""),
        ("src/pkg/model.py", "class Model: pass"),
        ("src/pkg/steps.py", STEPS),
        ("out/kept", ""),
        (".venv/lib/python3/site-packages/company/__init__.py", "def hello(): pass"),
    ];
    for (file, text) in files {
        std::fs::create_dir_all(project.path(file).parent().expect("it is inside")).expect("ours");
        project.write(file, text);
    }
    project.write("p.py", PROGRAM);
    let said = python(&project, &["p.py"]);
    let names = "['company:hello', 'pkg.steps:train', 'p:check']\n{'DAGMAR_PYTHONPATH': 'src'}\n";
    assert_eq!(said.out, names.to_owned() + &"True out\n".repeat(4), "{}", said.err);
}

#[test]
fn a_file_whose_name_no_import_can_have_is_refused() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    project.write("train.v2.py", "from dagmar import *\ndef f(): pass\nPipeline([f])");
    let said = python(&project, &["train.v2.py"]);
    assert!(said.err.contains("since the path train.v2.py has a dot"), "{}", said.err);
}

const APPENDING: &str = "
import sys
sys.path.append('helpers')
from dagmar import *
from near import f
if __name__ == '__main__': print(Pipeline([PythonTask('f', f, returns='x')]).run()['x'])
";

#[test]
fn a_folder_at_the_end_of_the_search_path_hides_no_installed_module() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    std::fs::create_dir(project.path("helpers")).expect("the room is ours");
    project.write("helpers/statistics.py", "");
    project.write("helpers/near.py", "import statistics\ndef f(): return statistics.mean([1, 3])");
    project.write("p.py", APPENDING);
    let said = python(&project, &["p.py"]);
    assert_eq!(said.out, "2\n", "{}", said.err);
}
