//! The coordinators that a worker persists for its next start, when the one in `--join` may be
//! gone.

use std::path::{Path, PathBuf};

use dagmar_api::client::connection::{self, AddressList, Connection, Credentials};

/// Holds the value of `--join` on one line, and all coordinators of that cluster on the next.
const FILE: &str = "coordinators";

#[derive(Clone)]
pub struct KnownCoordinators {
    path: PathBuf,
    /// The saved list is used only with this `--join`, because another may name another cluster.
    join_argument: String,
}

impl KnownCoordinators {
    /// Adds the last known coordinators to `endpoints`.
    pub fn load(
        data_dir: &Path,
        join_argument: &str,
        endpoints: &AddressList,
    ) -> KnownCoordinators {
        let path = data_dir.join(FILE);
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        if let Some((saved_argument, addresses)) = text.split_once('\n')
            && saved_argument == join_argument
            && let Ok(known) = AddressList::parse(addresses)
        {
            endpoints.extend(known.all());
        }
        KnownCoordinators {
            path,
            join_argument: join_argument.to_owned(),
        }
    }

    /// Fetches and persists the current coordinators, so that removed ones are forgotten.
    pub async fn refresh(self, credentials: Credentials, connection: Connection) {
        let Ok(endpoints) = AddressList::parse(&self.join_argument) else {
            return;
        };
        // This adds the members to `endpoints`, which so far has only the addresses of `--join`.
        if connection::discover_members(&endpoints, &credentials, connection)
            .await
            .is_none()
        {
            return;
        }

        let text = format!(
            "{}\n{}\n",
            self.join_argument,
            endpoints.to_comma_separated()
        );
        if !std::fs::read_to_string(&self.path).is_ok_and(|known| known == text)
            && let Err(error) = connection::write_private_file(&self.path, &text)
        {
            tracing::warn!(
                "cannot save the list of coordinators; the next start will use only --join: \
                 {error}"
            );
        }
    }
}
