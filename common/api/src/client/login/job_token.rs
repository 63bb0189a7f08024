//! Finds the OpenID Connect ID token of the current CI job. `dagmar login` exchanges it for an API
//! token of the cluster, so that the job needs no stored secret.

use std::path::Path;
use std::time::Duration;

use dagmar_types::error::{Code, Error};
use reqwest::{Client, Url};
use serde_json::Value as Json;

use crate::client::connection::{AddressList, read_text};

const GITHUB_TIMEOUT: Duration = Duration::from_secs(30);

/// The token in `file`, else in `DAGMAR_ID_TOKEN`, else from GitHub Actions.
pub async fn find(file: Option<&Path>, cluster: &AddressList) -> Result<Option<String>, Error> {
    let given = file
        .map(read_text)
        .transpose()?
        .or_else(|| variable("DAGMAR_ID_TOKEN"));
    if let Some(token) = given {
        return Ok(Some(token.trim().to_owned()));
    }
    if variable("GITHUB_ACTIONS").is_none() {
        return Ok(None);
    }

    // The audience is the address that we connected to, and never a name that the cluster asks for.
    // Otherwise a malicious cluster could obtain this job's token for another service.
    let audience = cluster.first().to_string();
    from_github(&audience).await.map(Some).map_err(|cause| {
        Error::new(
            Code::Forbidden,
            "cannot get an ID token from GitHub Actions",
        )
        .with_detail(cause.to_string())
        .with_help("add `permissions: {id-token: write}` to the job")
    })
}

async fn from_github(audience: &str) -> Result<String, Box<dyn std::error::Error>> {
    let required = |name| variable(name).ok_or_else(|| format!("{name} is not set"));
    let url = required("ACTIONS_ID_TOKEN_REQUEST_URL")?;
    let url = Url::parse_with_params(&url, [("audience", audience)])?;
    let request = Client::builder().timeout(GITHUB_TIMEOUT).build()?.get(url);
    let response = request
        .bearer_auth(required("ACTIONS_ID_TOKEN_REQUEST_TOKEN")?)
        .send()
        .await?;
    let response: Json = serde_json::from_slice(&response.error_for_status()?.bytes().await?)?;
    Ok(response["value"]
        .as_str()
        .ok_or("the response has no token")?
        .to_owned())
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
