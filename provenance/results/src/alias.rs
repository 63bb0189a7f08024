//! An alias is a name such as `churn@prod` for a result of a run. References use the name, so moving
//! the alias changes what later runs get.

use bincode::{Decode, Encode};
use dagmar_types::context::InheritedSource;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::reference::{ALIAS_NAME_BYTES_MAX, is_alias_name};
use dagmar_types::time::WallTime;

use super::invalidation::BuildId;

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
    /// What the target was made from, which says whether it is stale. Only the current version
    /// keeps them.
    pub sources: Vec<InheritedSource>,
}

pub fn check_alias_name(text: &str) -> Result<(), Error> {
    if is_alias_name(text) {
        return Ok(());
    }
    let rule = if text.ends_with("@latest") {
        "`@latest` always refers to the latest success of a pipeline".to_owned()
    } else {
        format!(
            "an alias has at most {ALIAS_NAME_BYTES_MAX} letters, digits, `-`, `_` and `.`, and one `@`"
        )
    };
    let message = format!("invalid alias \"{}\"", sanitize(text));
    Err(Error::new(Code::Usage, message)
        .with_detail(rule)
        .with_help("use NAME@TAG, such as churn@prod"))
}
