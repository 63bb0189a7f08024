//! An alias is a name such as `churn@prod` for a result of a run. References use the name, so moving
//! the alias changes what later runs get.

use bincode::{Decode, Encode};

use super::recall::BuildId;
use crate::error::{Code, Error, sanitize};
use crate::time::WallTime;

const NAME_BYTES_MAX: usize = 128;

/// The result to which an alias points. It names one generation of the run, so that a retry does
/// not change it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AliasTarget {
    pub build: BuildId,
    /// Distinguishes the run from others with the same id, which can be reused after a removal.
    pub uid: String,
    /// The dot path of a step, or None for the result of the whole run.
    pub step: Option<String>,
    /// Selects one of several values or files.
    pub output: Option<String>,
}

/// One entry in the history of an alias.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AliasVersion {
    /// None if the alias was deleted.
    pub target: Option<AliasTarget>,
    pub user: String,
    pub comment: String,
    pub at: WallTime,
}

/// Whether a text has the form `NAME@TAG`. The tag `latest` stands for the latest success of a
/// pipeline, so no alias can have it.
pub fn is_alias_name(text: &str) -> bool {
    let is_word = |word: &str| {
        word.starts_with(|first: char| first.is_ascii_alphanumeric())
            && word
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    let Some((name, tag)) = text.split_once('@') else {
        return false;
    };
    text.len() <= NAME_BYTES_MAX && is_word(name) && is_word(tag) && tag != "latest"
}

pub fn check_alias_name(text: &str) -> Result<(), Error> {
    if is_alias_name(text) {
        return Ok(());
    }
    let rule = if text.ends_with("@latest") {
        "`@latest` always refers to the latest success of a pipeline".to_owned()
    } else {
        format!(
            "an alias has at most {NAME_BYTES_MAX} letters, digits, `-`, `_` and `.`, and one `@`"
        )
    };
    let message = format!("invalid alias \"{}\"", sanitize(text));
    Err(Error::new(Code::Usage, message)
        .with_detail(rule)
        .with_help("use NAME@TAG, such as churn@prod"))
}
