//! The Python package and what is written about it: reference, examples, keys of pipeline files.

use crate::sdk::functions::has_python;
use crate::sdk::programs::{python, repository};
use crate::support::project::TestProject;

/// Keys of a pipeline file that programs say in other words.
const KEYS: &str = r#"
from dagmar import *
import inspect, json, os, subprocess
from dagmar._steps import NotebookOptions, ShellOptions, _annotations

schema = json.loads(subprocess.run([os.environ["DAGMAR_BIN"], "schema"], stdout=-1).stdout)
others = {
    "type", "command", "command_type", "executor_config", "sections", "max_time", "use", "from",
    "with", "dag_definition",
}

def tell(part, *sources):
    known = {name for source in sources for name in source}
    print(part, sorted({*schema["definitions"][part]["properties"]} - known - others))

def words(kind):
    options = _annotations(getattr(kind, "options", kind))
    return [*inspect.signature(kind.__init__).parameters, *options]

tell("task", _annotations(NotebookOptions), _annotations(ShellOptions))
kinds = dict(
    pipeline=Pipeline, map=Map, parallel=Parallel, conditional=Conditional, loop=Loop, use=Section,
    file=Section, approval=Approval,
)
for part, kind in kinds.items():
    tell(part, words(kind))
"#;

#[test]
fn a_program_can_say_all_that_a_file_can() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    project.write("keys.py", KEYS);
    let said = python(&project, &["keys.py"]);
    let parts =
        ["task", "pipeline", "map", "parallel", "conditional", "loop", "use", "file", "approval"];
    let expected: String = parts.iter().map(|part| format!("{part} []\n")).collect();
    assert_eq!(said.out, expected, "{}", said.err);
}

/// The generator is a script, so that the page can be written without a build of the tests.
#[test]
fn the_page_of_the_package_is_that_of_its_source() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    let script = repository().join("docs/site/python-reference");
    let said = python(&project, &[script.to_str().expect("it is text")]);
    let file = repository().join("docs/python-reference.md");
    if std::env::var_os("DAGMAR_WRITE_PAGES").is_some() {
        std::fs::write(&file, &said.out).expect("the repository can be written");
    }
    let there = std::fs::read_to_string(&file).unwrap_or_default();
    let is_new = said.code == Some(0) && there == said.out;
    assert!(is_new, "run this test with DAGMAR_WRITE_PAGES=1\n{}", said.err);
}

#[test]
fn programs_in_the_documentation_run() {
    if !has_python() {
        return;
    }
    let page = std::fs::read_to_string(repository().join("docs/sdk.md")).expect("it is there");
    let programs = page.split("```python\n").skip(1).filter_map(|rest| rest.split("```").next());
    let mut outputs = Vec::new();
    for (number, program) in programs.enumerate() {
        let project = TestProject::new();
        let name = format!("program{number}.py");
        project.write(&name, program);
        let said = python(&project, &[&name]);
        assert_eq!(said.code, Some(0), "{program}\n{}", said.err);
        outputs.push(said.out);
    }
    assert_eq!((&*outputs[0], outputs.len()), ("6\n", 3), "{outputs:?}");
    assert!(outputs[2].starts_with("{'type': 'word', 'text': 'It'}\n"), "{outputs:?}");
}

#[test]
fn the_examples_run_as_their_first_lines_say() {
    if !has_python() {
        return;
    }
    let words = "You\nasked:\nWhat\nis\na\ngraph?\n(end)\n";
    for (name, expected) in [("report.py", "Bergen\n"), ("streaming.py", words)] {
        let project = TestProject::new();
        let example = repository().join("examples/python").join(name);
        let said = python(&project, &[example.to_str().expect("it is text")]);
        assert_eq!(said.out, expected, "{}", said.err);
    }
}
