//! The credential that a caller has presented, before it is checked against the table of members.

use std::fmt;

use dagmar_types::member::{MemberName, TokenId};
use dagmar_types::role::Role;
use dagmar_types::time::WallTime;

/// A credential whose signature has been verified. It may still be expired or revoked.
///
/// The text form (`Display` and `parse`) contains no secret, so anybody could write it. It is
/// trusted only in a call that another coordinator has forwarded, and inside a signed URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    None,
    LocalToken,
    /// A signed URL that the holder of the local token has created.
    LocalUrl,
    Certificate {
        holder: MemberName,
        expires_at: WallTime,
    },
    ApiToken {
        id: TokenId,
        expires_at: WallTime,
    },
}

impl Credential {
    /// Parses the text form. Malformed text gives `Credential::None`.
    pub fn parse(text: &str) -> Credential {
        Credential::try_parse(text).unwrap_or(Credential::None)
    }

    fn try_parse(text: &str) -> Option<Credential> {
        let words: Vec<&str> = text.split(' ').collect();
        match words[..] {
            ["local"] => Some(Credential::LocalToken),
            ["local-url"] => Some(Credential::LocalUrl),
            ["certificate", holder, until] => Some(Credential::Certificate {
                holder: MemberName::parse(holder)?,
                expires_at: WallTime(until.parse().ok()?),
            }),
            ["token", id, until] => Some(Credential::ApiToken {
                id: TokenId::parse(id)?,
                expires_at: WallTime(until.parse().ok()?),
            }),
            _ => None,
        }
    }

    /// Whether its validity depends on the replicated state. A coordinator's certificate must not,
    /// because coordinators have to call each other to get that state.
    pub fn is_revocable(&self) -> bool {
        match self {
            Credential::None | Credential::LocalToken | Credential::LocalUrl => false,
            Credential::Certificate { holder, .. } => holder.role != Role::Peer,
            Credential::ApiToken { .. } => true,
        }
    }
}

impl fmt::Display for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Credential::None => f.write_str("nobody"),
            Credential::LocalToken => f.write_str("local"),
            Credential::LocalUrl => f.write_str("local-url"),
            Credential::Certificate { holder, expires_at } => {
                write!(f, "certificate {holder} {}", expires_at.0)
            }
            Credential::ApiToken { id, expires_at } => write!(f, "token {id} {}", expires_at.0),
        }
    }
}
