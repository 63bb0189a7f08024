//! The line of a step's output that describes its error.

pub fn error_line(last_lines: &str) -> &str {
    last_lines.lines().map(str::trim).rfind(|line| !line.is_empty()).unwrap_or_default()
}
