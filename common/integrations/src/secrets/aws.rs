//! AWS Secrets Manager, with the credentials that a worker also has for its buckets.

use std::env;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsAuthorizer, AwsCredential};
use serde_json::{Value as Json, json};

use crate::http::{BlockingHttpClient, HttpError, post};

const SERVICE: &str = "secretsmanager";
const DEFAULT_REGION: &str = "us-east-1";

#[derive(Debug, thiserror::Error)]
pub(crate) enum AwsError {
    #[error("{0}")]
    Client(HttpError),
    #[error(
        "invalid AWS region `{}`; use a name such as `eu-west-1`, or omit `region` and set \
         AWS_REGION where the step runs",
        .region.escape_debug()
    )]
    InvalidRegion { region: String },
    #[error("cannot load AWS credentials: {0}")]
    Credentials(HttpError),
    /// `reason` is the service's own message, if it has sent one.
    #[error("{url}: {reason}")]
    Request { url: String, reason: String },
    #[error("the AWS secret is binary, but only text secrets are supported")]
    Binary,
}

/// A client for one region.
pub(crate) struct SecretsManager {
    http: BlockingHttpClient,
    region: String,
    url: String,
    credential: std::sync::Arc<AwsCredential>,
}

impl SecretsManager {
    /// Uses the standard AWS credential chain: environment, web identity, container or instance. An
    /// empty region means that of the environment.
    pub fn open(region: &str) -> Result<Self, AwsError> {
        let http = BlockingHttpClient::new().map_err(AwsError::Client)?;
        // An S3 store is built only to borrow its credential chain. Its bucket is never contacted.
        let builder = AmazonS3Builder::from_env()
            .with_bucket_name("none")
            .with_allow_http(true);
        let configured = builder.get_config_value(&AmazonS3ConfigKey::Region);
        let region = match region {
            "" => configured.unwrap_or_else(|| DEFAULT_REGION.to_owned()),
            region if is_region(region) => region.to_owned(),
            region => {
                let region = region.to_owned();
                return Err(AwsError::InvalidRegion { region });
            }
        };

        let store = builder
            .with_region(&region)
            .build()
            .map_err(|error| AwsError::Client(error.into()))?;
        let credential = http
            .block_on(store.credentials().get_credential())
            .map_err(|error| AwsError::Credentials(error.into()))?;
        let url = ["AWS_ENDPOINT_URL_SECRETS_MANAGER", "AWS_ENDPOINT_URL"]
            .into_iter()
            .find_map(|name| env::var(name).ok().filter(|url| !url.is_empty()))
            .unwrap_or_else(|| format!("https://{SERVICE}.{region}.amazonaws.com"));
        Ok(SecretsManager {
            http,
            region,
            url,
            credential,
        })
    }

    /// The text of a secret.
    pub fn get(&self, id: &str) -> Result<String, AwsError> {
        let headers = [
            ("content-type", "application/x-amz-json-1.1"),
            ("x-amz-target", "secretsmanager.GetSecretValue"),
        ];
        let mut request =
            post(&self.url, &headers, &json!({ "SecretId": id })).map_err(AwsError::Client)?;
        AwsAuthorizer::new(&self.credential, SERVICE, &self.region)
            .try_authorize(&mut request, None)
            .map_err(|error| AwsError::Client(error.into()))?;
        let response = self.http.fetch_json(request).map_err(|error| {
            let message = ["Message", "message", "__type"]
                .iter()
                .find_map(|key| error.body[key].as_str().map(str::to_owned));
            AwsError::Request {
                url: self.url.clone(),
                reason: message.unwrap_or(error.message),
            }
        })?;
        match &response["SecretString"] {
            Json::String(text) => Ok(text.clone()),
            _ => Err(AwsError::Binary),
        }
    }
}

/// Whether a name has the form of a region, such as `eu-west-1` or `us-gov-east-1`.
///
/// A run chooses the region, and it becomes part of the host names that receive this process's
/// credentials. Allowing any DNS label is not enough: `secretsmanager.s3.amazonaws.com` is a bucket
/// that anybody may own.
fn is_region(name: &str) -> bool {
    let parts: Vec<&str> = name.split('-').collect();
    let [words @ .., number] = &parts[..] else {
        return false;
    };
    let consists_of =
        |part: &str, class: fn(&u8) -> bool| !part.is_empty() && part.as_bytes().iter().all(class);
    words.len() >= 2
        && words
            .iter()
            .all(|word| consists_of(word, u8::is_ascii_lowercase))
        && consists_of(number, u8::is_ascii_digit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_cannot_name_another_host() {
        for name in [
            "eu-west-1",
            "us-gov-east-1",
            "eusc-de-east-1",
            "ap-southeast-10",
        ] {
            assert!(is_region(name), "{name}");
        }

        let hosts = [
            "x@host/",
            "evil.example/",
            "evil.example#eu-west-1",
            "eu-west-1.evil:1?",
        ];
        for name in hosts
            .into_iter()
            .chain(["s3", "s3-us-west-2", "compute-1", "eu-west-1\n"])
        {
            assert!(!is_region(name), "{name}");
        }
    }
}
