//! The coordinators that a worker persists for its next start, when the one in `--join` may be
//! gone.

use std::path::{Path, PathBuf};

use dagmar_client::connection::{self, Connection, Credentials, Places};

/// Holds the value of `--join` on one line, and all coordinators of that cluster on the next.
const FILE: &str = "coordinators";

#[derive(Clone)]
pub struct KnownCoordinators {
    path: PathBuf,
    /// Another `--join` may lead to another cluster.
    named: String,
}

impl KnownCoordinators {
    /// Adds the last known coordinators to `places`.
    pub fn load(data: &Path, named: &str, places: &Places) -> KnownCoordinators {
        let path = data.join(FILE);
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let known = text.split_once('\n').filter(|(of, _)| *of == named);
        if let Some(Ok(known)) = known.map(|(_, all)| Places::parse(all)) {
            places.learn(known.all());
        }
        KnownCoordinators { path, named: named.to_owned() }
    }

    /// Fetches and persists the current coordinators, so that removed ones are forgotten.
    pub async fn refresh(self, credentials: Credentials, connection: Connection) {
        let Ok(places) = Places::parse(&self.named) else { return };
        if connection::learn(&places, &credentials, connection).await.is_none() {
            return;
        }
        let text = format!("{}\n{}\n", self.named, places.list());
        if !std::fs::read_to_string(&self.path).is_ok_and(|known| known == text)
            && let Err(error) = connection::private_file(&self.path, &text)
        {
            tracing::warn!("the next start knows only the coordinators in --join: {error}");
        }
    }
}
