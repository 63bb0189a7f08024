//! The files in the documentation: pipelines compile without a warning, configurations are valid.

use crate::support::docs::{Block, blocks, pages, read};
use crate::support::project::TestProject;

/// The first keys of files that Prometheus and Ansible read.
const FOREIGN_KEYS: [&str; 2] = ["scrape_configs:", "dagmar_environment:"];

pub fn is_compiled(block: &Block) -> bool {
    block.language == "yaml" && !FOREIGN_KEYS.iter().any(|first| block.text.starts_with(first))
}

#[test]
fn pipelines_and_configurations_in_the_docs_are_valid() {
    let mut checked = 0;
    for page in pages() {
        for block in blocks(&read(&page)).into_iter().filter(is_compiled) {
            let location = format!("{page}, {}, block {}", block.section, block.number);
            let block = block.text;
            let has = |key: &str| block.lines().any(|line| line.starts_with(key));
            checked += 1;
            if ["steps:", "dag:", "start_at:"].iter().any(|key| has(key)) {
                let diagnostics = dagmar_compiler::lint(&location, &block);
                assert!(diagnostics.iter().next().is_none(), "{}", diagnostics.render(false));
                continue;
            }
            let project = TestProject::new();
            project.write("config.yaml", &block);
            let output = project.dagmar(&["lint", "-c", "config.yaml"]);
            assert!(
                output.code == Some(0) && !output.err.contains("warning"),
                "{location}: {output:?}"
            );
        }
    }
    assert!(checked > 30, "{checked} blocks");
}
