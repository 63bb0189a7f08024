//! The cache, `retry` and `diff` name an edit with the same words.

use crate::support::project::TestProject;

const STEPS: &str = "import dagmar\nRATE = 1\n@dagmar.task\ndef fit(): return 10 * RATE\n";
const FUNCTION: &str = "source of fit in steps.py";

fn project(options: &str) -> TestProject {
    let project = TestProject::with(&format!(
        "steps: {{a: {{command_type: python, command: steps.fit, returns: [x]{options}}}}}"
    ));
    project.write("steps.py", STEPS);
    project.dagmar(&["run", "--run-id", "one"]);
    project
}

#[test]
fn an_edited_function_has_one_name_with_and_without_a_trace() {
    for options in ["", ", cache: true"] {
        let project = project(options);
        project.write("steps.py", &STEPS.replace("10", "20"));
        let plan = project.dagmar(&["retry", "one", "--dry-run"]).out;
        project.dagmar(&["run", "--run-id", "two"]);
        let mut answers = vec![plan, project.dagmar(&["diff", "one", "two"]).out];
        if !options.is_empty() {
            answers.push(project.dagmar(&["why", "two/a"]).out);
        }
        for answer in answers {
            assert!(answer.contains(FUNCTION), "{options}: {answer}");
        }
    }
}

#[test]
fn an_edited_function_hides_no_other_edit_of_its_module() {
    for options in ["", ", cache: true"] {
        let project = project(options);
        let edited = STEPS.replace("= 1", "= 2").replace("10", "20");
        project.write("steps.py", &edited);
        project.dagmar(&["run", "--run-id", "two"]);
        let diff = project.dagmar(&["diff", "one", "two"]).out;
        let causes = diff.split("other differences").next().unwrap();
        assert!(causes.contains(FUNCTION), "{options}: {diff}");
        assert!(causes.contains("file steps.py"), "{options}: {diff}");
    }
}
