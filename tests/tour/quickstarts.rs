//! The pages that a newcomer reads first work as written. `tests/it/docs` runs all pages.

use crate::support::docs::Terminal;
use crate::support::repository;

fn run_page(page: &str) {
    let text = repository::text(page);
    assert!(!text.is_empty(), "{page} does not exist");
    Terminal::new().run_page(page, text);
}

#[test]
fn the_readme_works() {
    run_page("README.md");
}

#[test]
fn the_quickstart_for_yaml_works() {
    run_page("docs/get-started/quickstart.md");
}

#[test]
fn the_quickstart_for_python_works() {
    run_page("docs/get-started/python-quickstart.md");
}

#[test]
fn the_guide_to_awaiting_tasks_works() {
    run_page("docs/guides/await-tasks.md");
}

#[test]
fn the_guide_to_control_flow_works() {
    run_page("docs/guides/control-flow.md");
}
