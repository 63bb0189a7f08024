//! Copies the files of one MLflow run or model to another. A retry gets a new MLflow run, which
//! needs the files of the steps that do not run again.
//!
//! Files go through the tracking server only. Their location comes from outside, so it is never
//! opened with the rights of this process.

use dagmar_types::collections::SortedMap;
use dagmar_types::error::sanitize;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;

use super::client::{
    Client, CopyTimeLimit, FileCopy, MlflowError, MlflowRun, integer, list, text, with_query,
};

const PROXY_API: &str = "api/2.0/mlflow-artifacts/artifacts";
/// Limits the total size of the paths that are listed for one run or model.
const LISTING_BYTES_MAX: usize = 32 << 20;

/// Where the files of a run or a model are stored.
pub(super) enum ArtifactRoot {
    /// A path in the store that the server proxies, as it does by default.
    Proxied(String),
    /// The ID of a run whose clients write to a store directly. The server takes only small files.
    Direct(String),
}

impl ArtifactRoot {
    pub fn of_run(run: &MlflowRun) -> Self {
        Self::proxied(&run.artifact_uri).unwrap_or_else(|| Self::Direct(run.id.clone()))
    }

    pub fn proxied(uri: &str) -> Option<Self> {
        let location = uri.strip_prefix("mlflow-artifacts:")?;
        let path = match location.strip_prefix("//") {
            Some(with_host) => with_host.split_once('/')?.1,
            None => location,
        };
        Some(Self::Proxied(path.trim_matches('/').to_owned()))
    }

    /// Copies the wanted files that `target` lacks. One that is refused does not stop the others.
    pub fn copy_to(
        &self,
        client: &Client,
        target: &ArtifactRoot,
        time_limit: CopyTimeLimit,
        is_wanted: impl Fn(&str, u64) -> bool,
    ) -> Result<(), MlflowError> {
        let existing = target.sizes(client)?;
        let mut result = Ok(());
        for (path, size) in self.sizes(client)? {
            if existing.contains_key(&path) || !is_wanted(&path, size) {
                continue;
            }
            let file = FileCopy {
                from: self.address(&path, "get-artifact")?,
                to: target.address(&path, "ajax-api/2.0/mlflow/upload-artifact")?,
                method: match target {
                    Self::Proxied(_) => Method::PUT,
                    Self::Direct(_) => Method::POST,
                },
                size,
            };
            if let Err(cause) = client.copy_file(file, time_limit) {
                let error = MlflowError::Artifact {
                    path: sanitize(&path),
                    cause: Box::new(cause),
                };
                if error.code().is_transient() {
                    return Err(error);
                }
                result = Err(error);
            }
        }
        result
    }

    /// The size of each file, by path.
    pub fn sizes(&self, client: &Client) -> Result<SortedMap<String, u64>, MlflowError> {
        let mut sizes = SortedMap::new();
        let mut listed_bytes = 0;
        let mut directories = vec![String::new()];
        while let Some(directory) = directories.pop() {
            let listing = client.get_path(&self.listing_address(&directory))?;
            for entry in list(&listing["files"]) {
                // One API lists names, and the other paths.
                let listed = text(&entry["path"]);
                let name = listed.rsplit('/').next().unwrap_or_default();
                let path = format!("{directory}{name}");
                listed_bytes += path.len() + size_of::<String>();
                if listed_bytes > LISTING_BYTES_MAX {
                    return Err(MlflowError::TooLarge("the list of artifacts"));
                }

                if entry["is_dir"] == true {
                    directories.push(format!("{path}/"));
                } else {
                    let size = integer(&entry["file_size"]).unwrap_or(0);
                    sizes.insert(path, size.unsigned_abs());
                }
            }
        }
        Ok(sizes)
    }

    fn listing_address(&self, directory: &str) -> String {
        match self {
            Self::Proxied(root) => {
                let path = format!("{root}/{directory}");
                with_query(PROXY_API, &[("path", path.trim_end_matches('/'))])
            }
            Self::Direct(run) => with_query(
                "api/2.0/mlflow/artifacts/list",
                &[("run_id", run), ("path", directory.trim_end_matches('/'))],
            ),
        }
    }

    fn address(&self, path: &str, direct_api: &str) -> Result<String, MlflowError> {
        let root = match self {
            Self::Proxied(root) => root,
            Self::Direct(run) => {
                return Ok(with_query(direct_api, &[("run_uuid", run), ("path", path)]));
            }
        };

        let mut address = PROXY_API.to_owned();
        for part in root.split('/').chain(path.split('/')) {
            // A `..` would lead the request, with its credentials, to another endpoint.
            if part == ".." {
                return Err(MlflowError::Malformed("artifact path"));
            }
            address.push('/');
            address.extend(utf8_percent_encode(part, NON_ALPHANUMERIC));
        }
        Ok(address)
    }
}
