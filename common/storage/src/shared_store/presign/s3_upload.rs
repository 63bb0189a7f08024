//! Signs an upload to S3 together with its SHA-256 and its length (AWS Signature Version 4).
//!
//! `object_store` refuses to sign `Content-Length`. So it supplies the URL with the date, the
//! region and the access key, and this module replaces the signature by one that covers more.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Digest;
use http::Method;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path as Key;
use object_store::signer::{Signer as _, Url};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::{SignedRequest, URL_LIFETIME};
use crate::transfer::SizedBlob;

pub(super) const CHECKSUM_HEADER: &str = "x-amz-checksum-sha256";
pub(super) const LENGTH_HEADER: &str = "content-length";
/// The characters that are escaped in the signed form of a query.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// What an upload does to an object that exists already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IfExists {
    Refuse,
    /// Only for the probe, which uses one key many times.
    Overwrite,
}

#[derive(Debug)]
pub(super) struct UploadSigner {
    client: AmazonS3,
    pub(crate) bucket: String,
}

impl UploadSigner {
    /// Returns None if uploads to the store at this URL cannot be signed.
    pub fn for_store(url: &str) -> Result<Option<UploadSigner>, object_store::Error> {
        let Some(location) = url.strip_prefix("s3://") else {
            return Ok(None);
        };
        let bucket = location.split(['/', '?']).next().unwrap_or_default();
        let mut builder = AmazonS3Builder::from_env().with_bucket_name(bucket);
        if let Some((_, endpoint)) = location.split_once("?endpoint=") {
            builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
        }
        // Such encryption is requested by headers, which a presigned upload would lack.
        if builder
            .get_config_value(&"aws_server_side_encryption".parse()?)
            .is_some()
        {
            return Ok(None);
        }
        Ok(Some(UploadSigner {
            client: builder.build()?,
            bucket: bucket.to_owned(),
        }))
    }

    /// Signs a PUT to `key` that the server accepts only with exactly this content.
    pub async fn sign(
        &self,
        key: &Key,
        content: SizedBlob,
        if_exists: IfExists,
    ) -> Result<SignedRequest, object_store::Error> {
        let mut headers = SortedMap::new();
        let mut add = |name: &str, value: &str| headers.insert(name.to_owned(), value.to_owned());
        add(CHECKSUM_HEADER, &checksum(content.blob));
        add(LENGTH_HEADER, &content.size.to_string());
        if if_exists == IfExists::Refuse {
            add("if-none-match", "*");
        }

        let url = self
            .client
            .signed_url(Method::PUT, key, URL_LIFETIME)
            .await?;
        let credential = self.client.credentials().get_credential().await?;
        Ok(SignedRequest {
            url: sign_again(url, &headers, &credential.secret_key).into(),
            headers,
        })
    }
}

pub(super) fn checksum(blob: Digest) -> String {
    STANDARD.encode(blob.0)
}

/// Replaces the signature of a presigned PUT by one that also covers `headers`.
fn sign_again(mut url: Url, headers: &SortedMap<String, String>, secret_key: &str) -> Url {
    let mut headers = headers.clone();
    headers.insert("host".to_owned(), url.authority().to_owned());
    let names = Vec::from_iter(headers.keys().map(String::as_str)).join(";");
    let query = canonical_query(&url, &names);

    // Build the "canonical request" that Signature Version 4 defines.
    let lines = headers
        .iter()
        .map(|(name, value)| format!("{name}:{value}"));
    let lines = Vec::from_iter(lines).join("\n");
    let request = format!(
        "PUT\n{}\n{query}\n{lines}\n\n{names}\nUNSIGNED-PAYLOAD",
        url.path()
    );
    let request_hash = Digest::of(request.as_bytes());

    // The credential has the form `ACCESS_KEY/DAY/REGION/s3/aws4_request`.
    let credential = parameter(&url, "X-Amz-Credential");
    let (_, scope) = credential.split_once('/').unwrap_or_default();
    let mut key = format!("AWS4{secret_key}").into_bytes();
    for part in scope.split('/') {
        key = hmac_sha256(&key, part).0.to_vec();
    }

    let date = parameter(&url, "X-Amz-Date");
    let text = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{request_hash}");
    let signature = hmac_sha256(&key, &text);
    url.set_query(Some(&format!("{query}&X-Amz-Signature={signature}")));
    url
}

/// The sorted parameters of a URL, without its signature and with a new list of signed headers.
fn canonical_query(url: &Url, header_names: &str) -> String {
    let mut parameters = SortedMap::from_iter(url.query_pairs());
    parameters.remove("X-Amz-Signature");
    parameters.insert("X-Amz-SignedHeaders".into(), header_names.into());

    let pairs = parameters
        .iter()
        .map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, ESCAPED)));
    Vec::from_iter(pairs).join("&")
}

fn parameter(url: &Url, wanted: &str) -> String {
    let found = url.query_pairs().find(|(name, _)| name == wanted);
    found
        .map(|(_, value)| value.into_owned())
        .unwrap_or_default()
}

fn hmac_sha256(key: &[u8], text: &str) -> Digest {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes());
    let mut digest = Digest::default();
    digest.0.copy_from_slice(tag.as_ref());
    digest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_further_headers_the_signature_is_that_of_the_library() {
        let client = AmazonS3Builder::new()
            .with_bucket_name("bucket")
            .with_endpoint("https://store.example:9000")
            .with_access_key_id("id")
            .with_secret_access_key("secret")
            .with_token("a+b/c=~ *")
            .build()
            .unwrap();
        let key = Key::from("a prefix/blobs/00");
        let signing = client.signed_url(Method::PUT, &key, URL_LIFETIME);
        let expected = crate::bucket::runtime().unwrap().block_on(signing).unwrap();

        let signed = sign_again(expected.clone(), &SortedMap::new(), "secret");
        assert_eq!(
            parameter(&signed, "X-Amz-Signature"),
            parameter(&expected, "X-Amz-Signature")
        );
    }
}
