//! The product has no more lines than `.ci/line-budgets.toml` allows.

use dagmar_types::collections::SortedMap;

use super::assert_none;
use crate::support::repository;

const BUDGETS: &str = ".ci/line-budgets.toml";

/// Directories of tests and benchmarks, at any depth.
const OTHER_DIRECTORIES: [&str; 2] = ["tests", "examples"];

/// A path from the root of the repository, and the text of that file.
type File<'a> = (&'a str, &'a str);

fn language(path: &str) -> Option<&'static str> {
    let (_, extension) = path.rsplit_once('.')?;
    match extension {
        "rs" => Some("rust"),
        "py" => Some("python"),
        "ts" | "tsx" => Some("typescript"),
        _ => None,
    }
}

/// The lines of the product in each language, with comments and empty lines.
fn count_lines(files: &[File<'_>]) -> SortedMap<&'static str, usize> {
    let mut excluded = generated_files(files);
    for &(path, text) in files {
        excluded.extend(test_modules(path, text));
    }

    let mut counts = SortedMap::new();
    for &(path, text) in files {
        let Some(language) = language(path) else {
            continue;
        };
        if is_named_as_test(path) || excluded.iter().any(|prefix| path.starts_with(prefix)) {
            continue;
        }
        *counts.entry(language).or_default() += without_inline_tests(text).lines().count();
    }
    counts
}

fn is_named_as_test(path: &str) -> bool {
    let mut names = path.split('/');
    names.any(|name| OTHER_DIRECTORIES.contains(&name) || name.contains(".test."))
}

/// The files and directories that `.gitattributes` marks as generated.
fn generated_files(files: &[File<'_>]) -> Vec<String> {
    let attributes = files.iter().filter(|(path, _)| *path == ".gitattributes");
    attributes
        .flat_map(|(_, text)| text.lines())
        .filter_map(|line| line.split_once(" linguist-generated"))
        .map(|(pattern, _)| pattern.trim_end_matches('*').to_owned())
        .collect()
}

/// The file and the directory of each module that this file declares under `#[cfg(test)]`.
fn test_modules(path: &str, text: &str) -> Vec<String> {
    let Some(stem) = path.strip_suffix(".rs") else {
        return Vec::new();
    };
    let directory = match stem.rsplit_once('/') {
        Some((parent, "lib" | "main" | "mod")) => parent,
        _ => stem,
    };

    let mut paths = Vec::new();
    for item in text.split("#[cfg(test)]\n").skip(1) {
        let mut words = item.lines().next().unwrap_or_default().rsplit(' ');
        let name = words.next().and_then(|word| word.strip_suffix(';'));
        if let Some(name) = name
            && words.next() == Some("mod")
        {
            paths.push(format!("{directory}/{name}.rs"));
            paths.push(format!("{directory}/{name}/"));
        }
    }
    paths
}

/// Clippy makes sure that nothing follows the module `tests`.
fn without_inline_tests(text: &str) -> &str {
    text.split_once("\n#[cfg(test)]\nmod tests {\n")
        .map_or(text, |(product, _)| product)
}

#[test]
fn the_product_is_within_its_budgets() {
    let budgets: toml::Table = repository::text(BUDGETS).parse().unwrap();
    let files = Vec::from_iter(repository::files(""));
    let mut violations = Vec::new();
    for (language, lines) in count_lines(&files) {
        let budget = budgets[language].as_integer().unwrap() as usize;
        let summary = format!("{language}: {lines} lines, with a budget of {budget}");
        println!("{summary}");
        if lines > budget {
            violations.push(format!("{summary}; see {BUDGETS}"));
        }
    }
    assert_none(violations);
}

#[test]
fn tests_benchmarks_and_generated_code_do_not_count() {
    let library = "\
// A comment counts, and so does an empty line.

#[cfg(test)]
pub(crate) mod testing;
mod store;

#[cfg(test)]
mod tests {
    fn check() {}
}
";
    let files = [
        (".gitattributes", "web/gen/** linguist-generated -diff\n"),
        ("a/examples/benchmark.rs", "other\n"),
        ("a/src/lib.rs", library),
        ("a/src/store.rs", "#[cfg(test)]\nmod model;\n"),
        ("a/src/store/model/naive.rs", "other\n"),
        ("a/src/testing.rs", "other\n"),
        ("a/src/testing_mode.rs", "product\n"),
        ("sdk/src/run.py", "product\n"),
        ("sdk/tests/test_run.py", "other\n"),
        ("web/gen/schema.ts", "other\n"),
        ("web/src/Run.tsx", "product\n"),
        ("web/src/time.test.ts", "other\n"),
        ("web/src/time.ts", "product\n"),
    ];
    let counts = Vec::from_iter(count_lines(&files));
    assert_eq!(counts, [("python", 1), ("rust", 8), ("typescript", 2)]);
}
