//! Creates `object_store` clients for `s3://`, `gs://` and `az://` URLs, and provides the help
//! texts that name each cloud provider's environment variables.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::signer::Signer;
use object_store::{ClientOptions, Error as StoreError, ObjectStore, RetryConfig};

use crate::http_client::ProgressConnector;

pub const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Provider {
    S3,
    Google,
    Azure,
}

impl Provider {
    pub fn of(url: &str) -> Option<Provider> {
        let providers = [Provider::S3, Provider::Google, Provider::Azure];
        providers
            .into_iter()
            .find(|provider| url.starts_with(provider.scheme()))
    }

    fn scheme(self) -> &'static str {
        match self {
            Provider::S3 => "s3://",
            Provider::Google => "gs://",
            Provider::Azure => "az://",
        }
    }

    pub fn credentials_help(self) -> &'static str {
        match self {
            Provider::S3 => {
                "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or this host's IAM role"
            }
            Provider::Google => {
                "check GOOGLE_APPLICATION_CREDENTIALS, or this host's service account"
            }
            Provider::Azure => {
                "check AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY, or this host's \
                 managed identity"
            }
        }
    }

    pub fn endpoint_help(self) -> &'static str {
        match self {
            Provider::S3 => "check AWS_ENDPOINT_URL, AWS_REGION and the credentials",
            Provider::Google => "check GOOGLE_APPLICATION_CREDENTIALS and the network",
            Provider::Azure => {
                "check AZURE_STORAGE_ACCOUNT_NAME, AZURE_STORAGE_ENDPOINT and the credentials"
            }
        }
    }

    /// The variables that hold temporary credentials.
    pub fn expiring_variables(self) -> &'static str {
        match self {
            Provider::S3 => "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN",
            Provider::Google => "GOOGLE_BEARER_TOKEN",
            Provider::Azure => "AZURE_STORAGE_SAS_TOKEN or AZURE_STORAGE_TOKEN",
        }
    }
}

/// A bucket, or a container of Azure.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Bucket {
    pub(crate) provider: Provider,
    name: String,
}

impl Bucket {
    /// Splits a URL into its bucket and the rest, without the slash between them.
    pub fn split(url: &str) -> Option<(Bucket, &str)> {
        let provider = Provider::of(url)?;
        let location = &url[provider.scheme().len()..];
        let (name, rest) = location.split_once('/').unwrap_or((location, ""));

        // Clients put the name into host names and paths without escaping it.
        let is_name = name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
        if !is_name {
            return None;
        }
        let name = name.to_owned();
        Some((Bucket { provider, name }, rest))
    }

    /// Creates a client without sending a request. Credentials come from the environment or the
    /// identity of this host, and so does the default endpoint.
    pub fn open(
        &self,
        endpoint: Option<&str>,
        retry_timeout: Duration,
    ) -> Result<Arc<dyn ObjectStore>, StoreError> {
        Ok(self.connect(endpoint, retry_timeout, None)?.store)
    }

    /// Like [`open`](Self::open). S3 verifies each upload with `checksum`, and reports it back.
    pub fn connect(
        &self,
        endpoint: Option<&str>,
        retry_timeout: Duration,
        checksum: Option<Checksum>,
    ) -> Result<BucketClient, StoreError> {
        let retry = RetryConfig {
            retry_timeout,
            ..RetryConfig::default()
        };
        Ok(match self.provider {
            Provider::S3 => {
                let mut builder = AmazonS3Builder::from_env().with_bucket_name(&self.name);
                if let Some(endpoint) = endpoint {
                    builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
                }
                if let Some(checksum) = checksum {
                    builder = builder.with_checksum_algorithm(checksum);
                }
                let endpoint = builder
                    .get_config_value(&AmazonS3ConfigKey::S3Endpoint)
                    .or(builder.get_config_value(&AmazonS3ConfigKey::Endpoint));
                BucketClient::new(
                    builder
                        .with_client_options(client_options(endpoint))
                        .with_http_connector(ProgressConnector)
                        .with_retry(retry)
                        .build()?,
                )
            }
            Provider::Google => {
                let mut builder =
                    GoogleCloudStorageBuilder::from_env().with_bucket_name(&self.name);
                if let Some(endpoint) = endpoint {
                    builder = builder.with_base_url(endpoint);
                }
                let endpoint = builder.get_config_value(&GoogleConfigKey::BaseUrl);
                BucketClient::new(
                    builder
                        .with_client_options(client_options(endpoint))
                        .with_http_connector(ProgressConnector)
                        .with_retry(retry)
                        .build()?,
                )
            }
            Provider::Azure => {
                let mut builder = MicrosoftAzureBuilder::from_env().with_container_name(&self.name);
                if let Some(endpoint) = endpoint {
                    builder = builder.with_endpoint(endpoint.to_owned());
                }
                let endpoint = builder.get_config_value(&AzureConfigKey::Endpoint);
                BucketClient::new(
                    builder
                        .with_client_options(client_options(endpoint))
                        .with_http_connector(ProgressConnector)
                        .with_retry(retry)
                        .build()?,
                )
            }
        })
    }
}

/// Two views of one client, which share its cached credentials.
pub struct BucketClient {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) signer: Arc<dyn Signer>,
}

impl BucketClient {
    fn new(client: impl ObjectStore + Signer) -> BucketClient {
        let client = Arc::new(client);
        BucketClient {
            store: client.clone(),
            signer: client,
        }
    }
}

fn client_options(endpoint: Option<String>) -> ClientOptions {
    ClientOptions::new()
        .with_allow_http(endpoint.is_some_and(|endpoint| endpoint.starts_with("http:")))
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.provider.scheme(), self.name)
    }
}
