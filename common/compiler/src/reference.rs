//! Lookups in the tables of the documentation, to explain errors and keys outside the docs.

const ERRORS: &str = include_str!("../../../docs/errors.md");
const PIPELINES: &str = include_str!("../../../docs/pipelines.md");
const CONFIGURATION: &str = include_str!("../../../docs/configuration.md");
const PYTHON: &str = include_str!("../../../docs/python.md");
/// The pages that explain keys.
const PAGES: [&str; 3] = [PIPELINES, CONFIGURATION, PYTHON];

/// The heading of the keys at the top of a pipeline file.
const OF_PIPELINE: &str = "The pipeline";

/// A row of a table: what the documentation says about an error code, a key or a type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DocEntry {
    /// The heading above the table.
    pub heading: &'static str,
    /// The header and the text of each column except the first.
    pub cells: Vec<(&'static str, String)>,
}

/// Finds all rows about an error code such as `E0102`, or about a key such as `retry`. A key that
/// has no row of its own, such as `backoff`, is explained by the rows that use it.
pub fn explain(topic: &str) -> Vec<DocEntry> {
    let code = topic.trim_start_matches(['e', 'E']);
    let is_code = !code.is_empty() && code.len() <= 4 && code.bytes().all(|it| it.is_ascii_digit());
    if is_code {
        rows(ERRORS, &format!("E{code:0>4}"))
    } else {
        let word = format!("`{topic}`");
        let own = PAGES.into_iter().map(|page| rows(page, &word)).find(|found| !found.is_empty());
        own.unwrap_or_else(|| users_of(topic))
    }
}

/// The rows of other keys whose examples use this key.
fn users_of(topic: &str) -> Vec<DocEntry> {
    let is_part = |symbol: char| symbol.is_alphanumeric() || symbol == '_' || symbol == '-';
    let uses = |cells: &[&str]| {
        let examples = cells.iter().flat_map(|cell| cell.split('`').skip(1).step_by(2));
        examples.flat_map(|it| it.split(|symbol| !is_part(symbol))).any(|word| word == topic)
    };
    let all = PAGES.into_iter().flat_map(|page| rows_with(page, &uses));
    let explained = all.map(|(row, key)| {
        let text = row.cells.into_iter().next_back().map(|(_, text)| (key, text));
        DocEntry { heading: row.heading, cells: text.into_iter().collect() }
    });
    explained.collect()
}

/// The description of a top-level or nested key.
pub(crate) fn describe(key: &str, is_at_top: bool) -> Option<String> {
    let mut rows = rows(PIPELINES, &format!("`{key}`"));
    let own = rows.iter().position(|row| (row.heading == OF_PIPELINE) == is_at_top);
    let row = if rows.is_empty() { None } else { Some(rows.swap_remove(own.unwrap_or(0))) };
    row?.cells.pop().map(|(_, text)| text)
}

fn rows(page: &'static str, word: &str) -> Vec<DocEntry> {
    let found = rows_with(page, &|cells| cells[0].split(", ").any(|name| name == word));
    found.into_iter().map(|(row, _)| row).collect()
}

/// The matching rows, each with its first cell.
fn rows_with(
    page: &'static str,
    is_wanted: &dyn Fn(&[&str]) -> bool,
) -> Vec<(DocEntry, &'static str)> {
    let (mut heading, mut heads, mut found) = ("", Vec::new(), Vec::new());
    for line in page.lines() {
        if let Some(text) = line.strip_prefix("## ").or(line.strip_prefix("### ")) {
            heading = text;
        }
        let row = line.strip_prefix("| ").and_then(|line| line.strip_suffix(" |"));
        let Some(row) = row else {
            // The separator below the header starts with `|-`.
            if !line.starts_with('|') {
                heads.clear();
            }
            continue;
        };
        let cells: Vec<&'static str> = row.split(" | ").collect();
        if heads.is_empty() {
            heads = cells;
        } else if is_wanted(&cells) {
            let key = cells[0];
            let cells = heads.iter().zip(cells).skip(1);
            let cells = cells.map(|(head, cell)| (*head, plain(cell))).collect();
            found.push((DocEntry { heading, cells }, key));
        }
    }
    found
}

/// Strips the targets from Markdown links.
fn plain(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, link)) = rest.split_once('[') {
        let Some((words, behind)) = link.split_once("](") else { break };
        let Some((_, behind)) = behind.split_once(')') else { break };
        // Brackets in a code span are not a link.
        let is_link = !words.contains('`') || words.matches('`').count() % 2 == 0;
        if !is_link {
            plain.push_str(&rest[..=before.len()]);
            rest = link;
            continue;
        }
        plain.push_str(before);
        plain.push_str(words);
        rest = behind;
    }
    (plain + rest).replace("\\|", "|")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::diagnostic::Code;
    use crate::spec::keys;

    #[test]
    fn every_code_is_explained() {
        for code in Code::ALL {
            let found = explain(code.as_str());
            assert!(found.len() == 1 && !found[0].cells[0].1.is_empty(), "{code}: {found:?}");
        }
        assert_eq!(explain("102"), explain("E0102"));
        assert_eq!(explain("E9999"), []);
        assert_eq!(explain("backoff")[0].cells[0].0, "`retry`");
        assert_eq!(explain("no such key"), []);
    }

    #[test]
    fn every_key_of_a_task_and_a_file_has_a_sentence() {
        for (known, is_at_top) in [(keys::PIPELINE.known, true), (keys::TASK.known, false)] {
            for key in known {
                assert!(describe(key, is_at_top).is_some_and(|text| text.len() > 10), "{key}");
            }
        }
        assert_ne!(describe("secrets", true), describe("secrets", false));
    }

    #[test]
    fn every_key_is_explained() {
        let tables = keys::OWNERS.iter().map(|(_, table)| table).chain(keys::NON_STEP_TABLES);
        let known = tables.flat_map(|table| table.known.iter().chain(table.later));
        let silent: BTreeSet<_> = known.filter(|key| explain(key).is_empty()).collect();
        assert!(silent.is_empty(), "no table of the documentation has these: {silent:?}");
    }

    #[test]
    fn links_become_text() {
        assert_eq!(plain("see [Parameters](#parameters), `[a]`"), "see Parameters, `[a]`");
        assert_eq!(plain("`{on: [75]}`: see [this](x.md)"), "`{on: [75]}`: see this");
    }
}
