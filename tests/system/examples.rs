//! Runs the README of each larger example in a copy of its directory: first locally, then on a
//! development cluster. The example's requirements are installed from the package index.

use crate::support::docs::{Terminal, blocks};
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
            terminal.install(program, &format!("exec {} \"$@\"", bin.join(program).display()));
        }
        run_blocks_named("install");
    }
    terminal.run_page(&page, text);

    enter_copy(&terminal, name, "cluster");
    run_blocks_named("start-cluster");
    terminal.run_page(&page, text);
    let local_runs = terminal.run("dagmar ls --local --quiet");
    assert_eq!((local_runs.code, local_runs.out.as_str()), (Some(0), ""), "local runs");
    run_blocks_named("on-cluster");
}

/// Copies the files that git would check out, and changes to the copy.
fn enter_copy(terminal: &Terminal, example: &str, copy: &str) {
    let source = repository::path(&format!("examples/{example}"));
    let target = terminal.project.path(copy);
    let (source, target) = (source.display(), target.display());
    let script = format!(
        "mkdir '{target}'; cd '{source}'
        git ls-files -z --cached --others --exclude-standard | xargs -0 cp --parents -t '{target}'
        cd '{target}'"
    );
    terminal.run_script(example, &script);
}
