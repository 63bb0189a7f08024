//! `dagmar help` finds the pages by the words that users of other tools know.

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
fn common_terms_lead_to_their_guide() {
    let project = TestProject::new();
    for (term, page) in [
        ("artifact", "guides/artifacts.md"),
        ("checkpoint", "guides/retries.md"),
        ("retention", "operations/storage.md"),
        ("trigger", "guides/triggers.md"),
        ("backfill", "guides/backfills.md"),
        ("concurrency", "guides/concurrency.md"),
        ("alert", "guides/alerts.md"),
        ("high availability", "operations/high-availability.md"),
        ("upgrade", "operations/high-availability.md"),
        ("sso", "operations/access.md"),
        ("RBAC", "operations/security.md"),
        ("web UI", "guides/web-ui.md"),
        ("fan-out", "guides/maps.md"),
        ("cache", "guides/caching.md"),
        ("sbatch", "operations/autoscaling.md"),
    ] {
        let arguments: Vec<&str> = ["help"].into_iter().chain(term.split(' ')).collect();
        let shown = project.dagmar(&arguments).out;
        let name = page
            .rsplit('/')
            .next()
            .expect("it has a name")
            .trim_end_matches(".md");
        let command = format!("dagmar help {name}");
        assert!(
            shown.starts_with(title(&format!("docs/{page}"))) || shown.contains(&command),
            "{term}: {shown}"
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
        assert!(
            output.code == Some(0) && !output.out.starts_with("dagmar help"),
            "{topic}"
        );
    }
}
