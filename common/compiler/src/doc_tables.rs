//! Lookups in the tables of the documentation, to explain errors and keys outside the docs.

const ERRORS: &str = include_str!("../../../docs/errors.md");
const PIPELINES: &str = include_str!("../../../docs/pipelines.md");
const CONFIGURATION: &str = include_str!("../../../docs/configuration.md");
const PYTHON: &str = include_str!("../../../docs/python.md");
/// The pages that explain keys.
const PAGES: [&str; 3] = [PIPELINES, CONFIGURATION, PYTHON];

/// The heading of the keys at the top of a pipeline file.
const PIPELINE_HEADING: &str = "The pipeline";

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
    let is_code =
        !code.is_empty() && code.len() <= 4 && code.bytes().all(|byte| byte.is_ascii_digit());
    if is_code {
        rows(ERRORS, &format!("E{code:0>4}"))
    } else {
        let word = format!("`{topic}`");
        let direct =
            PAGES.into_iter().map(|page| rows(page, &word)).find(|found| !found.is_empty());
        direct.unwrap_or_else(|| rows_mentioning(topic))
    }
}

/// The rows of other keys whose examples use this key.
fn rows_mentioning(topic: &str) -> Vec<DocEntry> {
    let is_part = |c: char| c.is_alphanumeric() || c == '_' || c == '-';
    let uses = |cells: &[&str]| {
        let examples = cells.iter().flat_map(|cell| cell.split('`').skip(1).step_by(2));
        examples.flat_map(|example| example.split(|c| !is_part(c))).any(|word| word == topic)
    };
    let all = PAGES.into_iter().flat_map(|page| rows_with(page, &uses));
    let explained = all.map(|(row, key)| {
        let text = row.cells.into_iter().next_back().map(|(_, text)| (key, text));
        DocEntry { heading: row.heading, cells: text.into_iter().collect() }
    });
    explained.collect()
}

/// The description of a top-level or nested key.
pub(crate) fn describe(key: &str, is_top_level: bool) -> Option<String> {
    let mut rows = rows(PIPELINES, &format!("`{key}`"));
    let preferred = rows.iter().position(|row| (row.heading == PIPELINE_HEADING) == is_top_level);
    let row = if rows.is_empty() { None } else { Some(rows.swap_remove(preferred.unwrap_or(0))) };
    row?.cells.pop().map(|(_, text)| text)
}

fn rows(page: &'static str, word: &str) -> Vec<DocEntry> {
    let found = rows_with(page, &|cells| cells[0].split(", ").any(|name| name == word));
    found.into_iter().map(|(row, _)| row).collect()
}

/// The matching rows, each with its first cell.
fn rows_with(
    page: &'static str,
    is_match: &dyn Fn(&[&str]) -> bool,
) -> Vec<(DocEntry, &'static str)> {
    let (mut heading, mut headers, mut found) = ("", Vec::new(), Vec::new());
    for line in page.lines() {
        if let Some(text) = line.strip_prefix("## ").or(line.strip_prefix("### ")) {
            heading = text;
        }
        let row = line.strip_prefix("| ").and_then(|line| line.strip_suffix(" |"));
        let Some(row) = row else {
            // The separator below the header starts with `|-`.
            if !line.starts_with('|') {
                headers.clear();
            }
            continue;
        };
        let cells: Vec<&'static str> = row.split(" | ").collect();
        if headers.is_empty() {
            headers = cells;
        } else if is_match(&cells) {
            let key = cells[0];
            let cells = headers.iter().zip(cells).skip(1);
            let cells = cells.map(|(header, cell)| (*header, strip_links(cell))).collect();
            found.push((DocEntry { heading, cells }, key));
        }
    }
    found
}

/// Strips the targets from Markdown links.
fn strip_links(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, link)) = rest.split_once('[') {
        let Some((label, after)) = link.split_once("](") else { break };
        let Some((_, after)) = after.split_once(')') else { break };
        // Brackets in a code span are not a link.
        let is_link = !label.contains('`') || label.matches('`').count() % 2 == 0;
        if !is_link {
            plain.push_str(&rest[..=before.len()]);
            rest = link;
            continue;
        }
        plain.push_str(before);
        plain.push_str(label);
        rest = after;
    }
    (plain + rest).replace("\\|", "|")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::diagnostic::DiagnosticCode;
    use crate::spec::key_tables;

    #[test]
    fn every_code_is_explained() {
        for code in DiagnosticCode::ALL {
            let found = explain(code.as_str());
            assert!(found.len() == 1 && !found[0].cells[0].1.is_empty(), "{code}: {found:?}");
        }
        assert_eq!(explain("102"), explain("E0102"));
        assert_eq!(explain("E9999"), []);
        assert_eq!(explain("backoff")[0].cells[0].0, "`retry`");
        assert_eq!(explain("no such key"), []);
    }

    #[test]
    fn every_task_and_pipeline_key_has_a_description() {
        for (known, is_top_level) in
            [(key_tables::PIPELINE.known, true), (key_tables::TASK.known, false)]
        {
            for key in known {
                assert!(describe(key, is_top_level).is_some_and(|text| text.len() > 10), "{key}");
            }
        }
        assert_ne!(describe("secrets", true), describe("secrets", false));
    }

    #[test]
    fn every_key_is_explained() {
        let tables =
            key_tables::OWNERS.iter().map(|(_, table)| table).chain(key_tables::NON_STEP_TABLES);
        let known = tables.flat_map(|table| table.known.iter().chain(table.planned));
        let undocumented: BTreeSet<_> = known.filter(|key| explain(key).is_empty()).collect();
        assert!(
            undocumented.is_empty(),
            "no table of the documentation has these: {undocumented:?}"
        );
    }

    #[test]
    fn links_become_text() {
        assert_eq!(strip_links("see [Parameters](#parameters), `[a]`"), "see Parameters, `[a]`");
        assert_eq!(strip_links("`{on: [75]}`: see [this](x.md)"), "`{on: [75]}`: see this");
    }
}
