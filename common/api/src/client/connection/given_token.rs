//! Reads the token that a user has given with `--token-file` or an environment variable.
//!
//! It may be an [`ApiToken`], a [`JoinToken`] or a [`LocalToken`], and the caller asks for the kind
//! that it needs. A token of the wrong kind is an error. The client never falls back to credentials
//! that are saved on the machine, which could belong to another identity.

use std::env;
use std::path::{Path, PathBuf};

use dagmar_types::error::{Code, Error};

use super::api_token::CREATE_HELP;
use super::local_token::read_text;
use super::{API_TOKEN_PREFIX, Address, ApiToken, JoinToken, LocalToken};

pub const TOKEN_VARIABLE: &str = "DAGMAR_TOKEN";
pub const TOKEN_FILE_VARIABLE: &str = "DAGMAR_TOKEN_FILE";

/// A token of any kind.
pub struct GivenToken {
    text: String,
    source: Source,
}

enum Source {
    Argument(PathBuf),
    Variable,
    FileVariable(PathBuf),
}

impl GivenToken {
    /// The token in the file of `--token-file`, else in `DAGMAR_TOKEN`, else in `DAGMAR_TOKEN_FILE`.
    pub fn find(argument: Option<&Path>) -> Result<Option<GivenToken>, Error> {
        let token = if let Some(path) = argument {
            GivenToken {
                text: read_text(path)?,
                source: Source::Argument(path.to_owned()),
            }
        } else if let Some(text) = env::var_os(TOKEN_VARIABLE) {
            // An empty value counts too: it is what a CI job gets for a secret that is missing.
            GivenToken {
                text: text.to_string_lossy().into_owned(),
                source: Source::Variable,
            }
        } else if let Some(path) = env::var_os(TOKEN_FILE_VARIABLE).map(PathBuf::from) {
            GivenToken {
                text: read_text(&path)?,
                source: Source::FileVariable(path),
            }
        } else {
            return Ok(None);
        };
        Ok(Some(token))
    }

    pub(crate) fn is_api_token(&self) -> bool {
        self.text.trim_start().starts_with(API_TOKEN_PREFIX)
    }

    pub(crate) fn is_from_file_variable(&self) -> bool {
        matches!(self.source, Source::FileVariable(_))
    }

    pub fn api_token(&self) -> Result<ApiToken, Error> {
        ApiToken::parse(&self.text).ok_or_else(|| {
            self.refusal(format!("{} does not contain an API token", self.location()))
                .with_detail("only API tokens work with a URL, a context or a remote address")
                .with_help(CREATE_HELP)
        })
    }

    /// None if the text may be a local token. An API token is an error.
    pub fn join_token(&self) -> Result<Option<JoinToken>, Error> {
        self.refuse_api_token()?;
        JoinToken::parse(&self.text).transpose()
    }

    pub fn local_token(&self, address: &Address) -> Result<LocalToken, Error> {
        self.refuse_api_token()?;
        LocalToken::check_address(address)?;
        LocalToken::new(&self.text).ok_or_else(|| {
            self.refusal(format!("{} does not contain a token", self.location()))
                .with_help("use the `token` file in the coordinator's data directory")
        })
    }

    fn refuse_api_token(&self) -> Result<(), Error> {
        if !self.is_api_token() {
            return Ok(());
        }
        Err(self
            .refusal(format!("the token in {} is an API token", self.location()))
            .with_detail(
                "API tokens work only with an https:// URL or a context, and not for workers",
            )
            .with_help("--on https://HOST    if the cluster has a public certificate")
            .with_help("dagmar token create ROLE    without `--for`, on the coordinator's machine"))
    }

    fn location(&self) -> String {
        match &self.source {
            Source::Argument(path) | Source::FileVariable(path) => path.display().to_string(),
            Source::Variable => TOKEN_VARIABLE.to_owned(),
        }
    }

    fn refusal(&self, message: String) -> Error {
        let removal = match self.source {
            Source::Argument(_) => "omit --token-file".to_owned(),
            Source::Variable => format!("unset {TOKEN_VARIABLE}"),
            Source::FileVariable(_) => format!("unset {TOKEN_FILE_VARIABLE}"),
        };
        Error::new(Code::Forbidden, message).with_help(format!(
            "{removal}    to use the credentials that are saved on this machine"
        ))
    }
}
