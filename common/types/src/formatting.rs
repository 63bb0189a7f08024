//! Formats counts, sizes, durations and data for people.

use crate::artifact::Artifact;
use crate::data::{DataRef, TreeRef, display_path};
use crate::time::Span;

/// Formats thousandths as a decimal number: 2000 as "2", 500 as "0.5".
pub fn format_thousandths(millis: u64) -> String {
    let integer = millis / 1_000;
    match millis % 1_000 {
        0 => integer.to_string(),
        fraction => format!("{integer}.{fraction:03}")
            .trim_end_matches('0')
            .to_owned(),
    }
}

/// Formats milli-cpus: 1000 as "1 CPU", 500 as "0.5 CPUs".
pub fn format_cpus(millis: u64) -> String {
    format_fractional_count(millis, "CPU")
}

/// Formats thousandths of GPUs: 1000 as "1 GPU", 500 as "0.5 GPUs".
pub fn format_gpus(millis: u64) -> String {
    format_fractional_count(millis, "GPU")
}

fn format_fractional_count(millis: u64, noun: &str) -> String {
    let suffix = if millis == 1_000 { "" } else { "s" };
    format!("{} {noun}{suffix}", format_thousandths(millis))
}

/// Formats a count with a regular noun: `1 step`, `2 steps`, `2 branches`.
pub fn format_count(count: u64, noun: &str) -> String {
    let suffix = if noun.ends_with("ch") { "es" } else { "s" };
    if count == 1 {
        format!("1 {noun}")
    } else {
        format!("{count} {noun}{suffix}")
    }
}

/// The first of `total` names: `load, fit and 3 more`.
pub fn format_first_names(names: &[String], total: u64) -> String {
    match total.saturating_sub(names.len() as u64) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// Formats a duration for display: `8ms`, `0.2s`, `41s`, `3m12s`, `2h05m`.
pub fn format_span_short(span: Span) -> String {
    let millis = span.0 / 1_000;
    let seconds = millis / 1_000;
    match seconds {
        0 if millis < 100 => format!("{millis}ms"),
        0..10 => format!("{}.{}s", seconds, millis / 100 % 10),
        10..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{}h{:02}m", seconds / 3_600, seconds / 60 % 60),
        _ => format!("{}d{:02}h", seconds / 86_400, seconds / 3_600 % 24),
    }
}

/// Formats a size for display: `812 bytes`, `4.1 kB`, `32.9 MB`.
pub fn format_bytes(bytes: u64) -> String {
    match bytes {
        1 => "1 byte".to_owned(),
        0..1_000 => format!("{bytes} bytes"),
        1_000..1_000_000 => format!("{}.{} kB", bytes / 1_000, bytes / 100 % 10),
        1_000_000..1_000_000_000 => {
            format!("{}.{} MB", bytes / 1_000_000, bytes / 100_000 % 10)
        }
        _ => format!("{}.{} GB", bytes / 1_000_000_000, bytes / 100_000_000 % 10),
    }
}

/// `20,000 files, 200.0 MB`
pub fn format_tree(tree: &TreeRef) -> String {
    let count = with_thousands_separators(&tree.files.to_string());
    let noun = if tree.files == 1 { "file" } else { "files" };
    format!("{count} {noun}, {}", format_bytes(tree.size))
}

fn with_thousands_separators(digits: &str) -> String {
    if digits.len() <= 3 {
        return digits.to_owned();
    }
    let (leading, last_three) = digits.split_at(digits.len() - 3);
    format!("{},{last_three}", with_thousands_separators(leading))
}

/// `model.bin`, or `images/` for a tree.
pub fn artifact_name(artifact: &Artifact) -> String {
    match artifact {
        Artifact::File(file) => file.path.to_string(),
        Artifact::Tree(tree) if tree.base.is_empty() => "./".to_owned(),
        Artifact::Tree(tree) => format!("{}/", tree.base),
    }
}

/// `model.bin (4.1 kB)`, or `images/ (20,000 files, 200.0 MB)`.
pub fn format_artifact(artifact: &Artifact) -> String {
    let size = match artifact {
        Artifact::File(file) => format_bytes(file.size),
        Artifact::Tree(tree) => format_tree(&tree.tree),
    };
    format!("{} ({size})", artifact_name(artifact))
}

/// `raw/ (20,000 files, 200.0 MB, 3fa2c1d0)`, `a.csv (4.1 kB, 3fa2c1d0)`, `numpy.ndarray (400.0 MB)`
pub fn format_data(reference: &DataRef) -> String {
    let size = format_bytes(reference.size());
    let hash = reference.hash();
    match reference {
        DataRef::File { name, .. } => format!("{} ({size}, {hash:.8})", display_path(name)),
        DataRef::Dir { name, tree } => {
            format!("{}/ ({}, {hash:.8})", display_path(name), format_tree(tree))
        }
        DataRef::Object { type_name, .. } => format!("{type_name} ({size})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_human_readable() {
        let formatted = [1, 999, 1_000, 32_949_999, 2_500_000_000].map(format_bytes);
        assert_eq!(
            formatted,
            ["1 byte", "999 bytes", "1.0 kB", "32.9 MB", "2.5 GB"]
        );
    }

    #[test]
    fn short_durations_are_human_readable() {
        let check = |millis, text: &str| {
            assert_eq!(format_span_short(Span::from_millis(millis)), text);
        };
        check(0, "0ms");
        check(99, "99ms");
        check(204, "0.2s");
        check(9_990, "9.9s");
        check(41_000, "41s");
        check(192_000, "3m12s");
        check(7_500_000, "2h05m");
        check(90_000_000, "1d01h");
    }
}
