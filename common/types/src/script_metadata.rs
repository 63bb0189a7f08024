//! The header in which a Python script lists its dependencies (PEP 723).
//!
//! ```text
//! # /// script
//! # dependencies = ["pandas"]
//! # ///
//! ```

const START: &str = "# /// script";
const END: &str = "# ///";

/// The TOML of a script's header; None if it has no complete one.
pub fn extract(script: &str) -> Option<String> {
    let comments: Vec<&str> = script
        .trim_start_matches('\u{feff}')
        .lines()
        .skip_while(|line| *line != START)
        .skip(1)
        .take_while(|line| *line == "#" || line.starts_with("# "))
        .collect();
    // The last end marker counts, because an earlier one may be inside a multi-line TOML string.
    let end = comments.iter().rposition(|line| *line == END)?;

    let mut toml = String::new();
    for line in &comments[..end] {
        toml.push_str(line.strip_prefix("# ").unwrap_or_default());
        toml.push('\n');
    }
    Some(toml)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_a_closed_block_of_comments() {
        let script = "#!/bin/python\r\n# /// script\r\n# a = 1\r\n#\r\n# ///\r\n# more\r\nx = 1";
        assert_eq!(extract(script).as_deref(), Some("a = 1\n\n"));
        assert_eq!(extract("# /// script\n# a = 1\nx = 1\n# ///"), None);
        assert_eq!(extract("# /// other\n# ///"), None);
    }
}
