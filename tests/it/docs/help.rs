//! `dagmar help` shows the pages of the documentation.

use crate::support::docs::pages;
use crate::support::project::TestProject;
use crate::support::repository;

fn title(page: &str) -> &'static str {
    repository::text(page)
        .lines()
        .next()
        .expect("the page exists")
}

#[test]
fn every_page_of_a_chapter_is_listed_and_can_be_shown() {
    let project = TestProject::new();
    let index = project.dagmar(&["help", "guides"]).out;
    for page in pages().filter(|page| page.matches('/').count() == 2) {
        let name = page.rsplit('/').next().expect("it has a name");
        assert!(
            index.contains(&format!("  {} ", name.trim_end_matches(".md"))),
            "{page}: {index}"
        );
        let shown = project.dagmar(&["help", name]).out;
        assert!(
            shown.starts_with(title(page)) && !shown.contains("<!--"),
            "{page}: {shown}"
        );
    }
}

#[test]
fn every_page_that_the_source_recommends_exists() {
    let project = TestProject::new();
    let sources = repository::files("").filter(|(path, _)| !path.starts_with("tests/"));
    let mentions = sources.flat_map(|(_, text)| text.split("dagmar help ").skip(1));
    let is_part = |c: char| c.is_ascii_lowercase() || c == '-';
    let topics = mentions.filter_map(|rest| rest.split(|c| !is_part(c)).next());
    for topic in topics.collect::<dagmar_types::collections::SortedSet<_>>() {
        let output = project.dagmar(&["help", topic]);
        assert_eq!(output.code, Some(0), "{topic}");
    }
}
