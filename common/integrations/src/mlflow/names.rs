//! Turns Dagmar's names into valid MLflow names of experiments, metrics and parameters.
//!
//! A name that MLflow accepts is kept. Any other is shortened, loses its forbidden characters, and
//! gets a hash of the original as a suffix, so that different names stay different.

use std::sync::LazyLock;

use dagmar_types::ids::Digest;
use regex::Regex;

const KEY_LENGTH_MAX: usize = 250;
/// The width of the column in MLflow's database.
const EXPERIMENT_LENGTH_MAX: usize = 256;
/// How many characters of a name are kept before the hash.
const STEM_LENGTH_MAX: usize = 200;

/// The server's `\w` is Python's, which unlike `char::is_alphanumeric` has no marks or symbols.
static FORBIDDEN: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"[^\p{L}\p{N}_\-. /:]").expect("the pattern is valid"));

/// Returns the name of the experiment for the Dagmar runs with this tag.
pub(super) fn experiment(tag: &str) -> String {
    if tag.is_empty() {
        "Default".to_owned()
    } else if tag.trim().is_empty() || tag.chars().count() > EXPERIMENT_LENGTH_MAX {
        with_hash(tag, tag)
    } else {
        tag.to_owned()
    }
}

/// Returns a valid key for a metric or a parameter that `is_free` accepts.
pub(super) fn key(name: &str, is_free: impl Fn(&str) -> bool) -> String {
    if is_valid_key(name) && is_free(name) {
        return name.to_owned();
    }

    let mut stem = FORBIDDEN.replace_all(name, "_").into_owned();
    if !is_normal_path(&stem) {
        stem = stem.replace(['/', '.'], "_");
    }
    let mut key = with_hash(&stem, name);
    while !is_free(&key) {
        key = with_hash(&stem, &key);
    }
    key
}

pub(super) fn is_valid_key(name: &str) -> bool {
    name.chars().count() <= KEY_LENGTH_MAX && !FORBIDDEN.is_match(name) && is_normal_path(name)
}

/// Returns the MLflow tag that records the original name of a changed key.
pub(super) fn name_tag(changed_key: &str) -> String {
    format!("dagmar.name.{changed_key}")
}

/// The server treats a key as a path.
fn is_normal_path(name: &str) -> bool {
    !name.starts_with("..") && !name.split('/').any(|part| matches!(part, "" | "." | ".."))
}

fn with_hash(stem: &str, original: &str) -> String {
    let stem: String = stem.chars().take(STEM_LENGTH_MAX).collect();
    format!("{stem}-{:.8}", Digest::of(original.as_bytes()))
}

#[cfg(test)]
mod tests {

    use dagmar_types::collections::SortedSet;

    use super::*;

    #[test]
    fn valid_names_are_kept() {
        for name in ["loss", "Tromsø", "損失", "val/loss: top 5", "a/..b"] {
            assert_eq!(key(name, |_| true), name);
        }
    }

    #[test]
    fn other_names_stay_distinct() {
        let long = "é".repeat(251);
        let longer = "é".repeat(252);
        let names = [
            "a>1",
            "a<1",
            "a/",
            "/a",
            "..",
            "a//b",
            "हानि",
            &long,
            &longer,
        ];
        let keys = SortedSet::from(names.map(|name| key(name, |_| true)));
        assert_eq!(keys.len(), names.len());
        for key in &keys {
            assert!(is_valid_key(key) && is_valid_key(&name_tag(key)), "{key}");
        }
        assert!(!keys.contains(&key("a>1", |key| !keys.contains(key))));
    }
}
