//! The files in the documentation: pipelines compile without a warning, configurations are valid.

use crate::support::docs::{Block, blocks, pages, read};
use crate::support::project::TestProject;

/// The first keys of files that Prometheus and Ansible read.
const OTHERS: [&str; 2] = ["scrape_configs:", "dagmar_environment:"];

pub fn is_compiled(block: &Block) -> bool {
    block.language == "yaml" && !OTHERS.iter().any(|first| block.text.starts_with(first))
}

#[test]
fn pipelines_and_configurations_in_the_docs_are_valid() {
    let mut checked = 0;
    for page in pages() {
        for block in blocks(&read(&page)).into_iter().filter(is_compiled) {
            let place = format!("{page}, {}, block {}", block.section, block.number);
            let block = block.text;
            let has = |key: &str| block.lines().any(|line| line.starts_with(key));
            checked += 1;
            if ["steps:", "dag:", "start_at:"].iter().any(|key| has(key)) {
                let found = dagmar_compiler::lint(&place, &block);
                assert!(found.iter().next().is_none(), "{}", found.render(false));
                continue;
            }
            let project = TestProject::new();
            project.write("config.yaml", &block);
            let said = project.dagmar(&["lint", "-c", "config.yaml"]);
            assert!(said.code == Some(0) && !said.err.contains("warning"), "{place}: {said:?}");
        }
    }
    assert!(checked > 30, "{checked} blocks");
}
