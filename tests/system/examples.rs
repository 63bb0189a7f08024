//! Runs the README of each larger example in a copy of its directory: first locally, then on a
//! development cluster. The example's requirements are installed from the package index.

use crate::support::argo_controller::{FakeArgoController, Phase};
use crate::support::docs::{Terminal, blocks};
use crate::support::project::TestProject;
use crate::support::repository;
use crate::tools::require_python;

#[test]
fn the_sweep_works_as_its_readme_says() {
    run_example("sweep");
}

#[test]
fn the_elt_works_as_its_readme_says() {
    run_example("elt");
}

#[test]
fn the_inference_works_as_its_readme_says() {
    run_example("inference");
}

#[test]
fn the_retraining_works_as_its_readme_says() {
    run_example("retraining");
}

#[test]
fn the_sweep_has_the_same_result_everywhere() {
    compare_results(
        "sweep",
        "{k: v for k, v in run.result.items() if k not in ('model', 'plot')}",
    );
}

#[test]
fn the_inference_has_the_same_result_everywhere() {
    compare_results(
        "inference",
        "hashlib.sha256(run.result.read_bytes()).hexdigest()",
    );
}

/// Runs an example inline, locally, on a cluster and as an Argo workflow. `summary` is a Python
/// expression. `DAGMAR_EXAMPLE_PYTHON` selects an interpreter, which the pinned versions may not
/// support.
fn compare_results(name: &str, summary: &str) {
    require_python("ensurepip", "python3-venv");
    let terminal = Terminal::new();
    let python = std::env::var("DAGMAR_EXAMPLE_PYTHON").ok();
    let project = &terminal.project;
    enter_copy(&terminal, name, "");
    let outside = TestProject::new();
    let path_of = |name| outside.path(name).display().to_string();
    let unpin = if python.is_some() {
        "sed -i 's/==.*//' requirements.txt"
    } else {
        ":"
    };

    let python = python.unwrap_or("python3".to_owned());
    let venv = path_of("venv");
    let store = path_of("store");
    let install = format!("{python} -m venv {venv}; {venv}/bin/pip install -qr requirements.txt");
    terminal.run_script(name, &format!("{unpin}; {install}; mkdir {store}"));
    terminal.install("python3", &format!("exec {venv}/bin/python3 \"$@\""));
    let result_of = |run: &str| {
        let imports = format!("import hashlib, dagmar; from pipeline import {name}");
        let output = terminal.run(&format!(
            "python -c \"{imports}; run = {run}; print({summary})\""
        ));
        assert_eq!(output.code, Some(0), "{run}: {}", output.out);
        output.out.lines().last().unwrap_or_default().to_owned()
    };

    let inline = result_of(&format!("{name}.run(inline=True)"));
    assert_eq!(result_of(&format!("{name}.run()")), inline, "locally");

    terminal.run_script(
        name,
        "dagmar dev --workers 2 --detach; eval \"$(dagmar dev env)\"",
    );
    let on_cluster = result_of(&format!("{name}.run()"));
    terminal.run_script(name, "dagmar dev stop; unset DAGMAR_ADDR DAGMAR_TOKEN_FILE");
    assert_eq!(on_cluster, inline, "on a cluster");

    project.write(
        "argo.yaml",
        &format!("executor: {{type: argo, image: x, store: 'file://{store}'}}"),
    );
    terminal.run_script(
        name,
        "dagmar compile pipeline.py --to argo -c argo.yaml -o workflow.yaml",
    );
    let mut controller = FakeArgoController::submit(project, "workflow.yaml", "there", &[]);
    controller.path = format!("{venv}/bin:{}", controller.path.display()).into();
    assert_eq!(controller.run(), Phase::Succeeded, "{:#?}", controller.pods);

    terminal.run_script(name, "dagmar import -c argo.yaml");
    assert_eq!(result_of("dagmar.Run('there')"), inline, "on Argo");
}

fn run_example(name: &str) {
    require_python("ensurepip", "python3-venv");
    let page = format!("examples/{name}/README.md");
    let text = repository::text(&page);

    // Both copies share a home directory, so the packages are installed once.
    let terminal = Terminal::new();
    let run_blocks_named = |wanted: &str| {
        let mut named = blocks(&page, text);
        named.retain(|block| block.name() == Some(wanted));
        assert!(!named.is_empty(), "{page} has no block named {wanted}");
        for block in &named {
            terminal.run_block(block);
        }
    };

    enter_copy(&terminal, name, "local");
    // Dagmar installs the requirements of a YAML pipeline, but a program needs them to start.
    if terminal.project.path("local/pipeline.py").exists() {
        terminal.run_script(name, "python3 -m venv ../venv");
        let bin = terminal.project.path("venv/bin");
        for program in ["python3", "pip"] {
            terminal.install(
                program,
                &format!("exec {} \"$@\"", bin.join(program).display()),
            );
        }
        run_blocks_named("install");
    }
    terminal.run_page(&page, text);

    enter_copy(&terminal, name, "cluster");
    run_blocks_named("start-cluster");
    terminal.run_page(&page, text);
    let local_runs = terminal.run("dagmar ls --local --quiet");
    assert_eq!(
        (local_runs.code, local_runs.out.as_str()),
        (Some(0), ""),
        "local runs"
    );
    run_blocks_named("on-cluster");
}

/// Copies the files that git would check out, and changes to the copy.
fn enter_copy(terminal: &Terminal, example: &str, copy: &str) {
    let source = repository::path(&format!("examples/{example}"));
    let target = terminal.project.path(copy);
    let source = source.display();
    let target = target.display();
    let script = format!(
        "mkdir -p '{target}'; cd '{source}'
        git ls-files -z --cached --others --exclude-standard | xargs -0 cp --parents -t '{target}'
        cd '{target}'"
    );
    terminal.run_script(example, &script);
}
