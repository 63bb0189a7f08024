//! The answer to an approval, as the reason of its step. Such a step has no attempt, so this text
//! is the only record of the time.

use crate::time::WallTime;

/// `approved by anna: looks good (2026-12-25T04:25:38.389Z)`
pub fn text(is_approved: bool, by: &str, comment: &str, at: WallTime) -> String {
    let word = if is_approved { "approved" } else { "refused" };
    let colon = if comment.is_empty() { "" } else { ": " };
    format!("{word} by {by}{colon}{comment} ({})", at.rfc3339())
}

/// The time in such a text. Answers that older programs recorded have none.
pub fn time(text: &str) -> Option<WallTime> {
    WallTime::from_rfc3339(text.strip_suffix(')')?.rsplit_once('(')?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_an_answer_is_read_again() {
        for at in (0..60_000).map(|day| WallTime(day * 86_399_123_000)) {
            assert_eq!(time(&text(true, "anna", "fine (now)", at)), Some(at));
        }
        assert_eq!(time("approved by anna: fine (now)"), None);
    }
}
