//! The certificate for browsers and `https://` clients, which a tool such as certbot renews.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use dagmar_types::error::{Code, Error};
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;

struct Paths {
    chain: PathBuf,
    key: PathBuf,
}

/// The contents of the two files.
#[derive(PartialEq)]
struct Contents {
    chain: Vec<u8>,
    key: Vec<u8>,
}

pub struct PublicCertificate {
    paths: Paths,
    loaded: Mutex<Loaded>,
}

struct Loaded {
    /// What was read last, valid or not, so that each change is parsed and logged once.
    contents: Result<Contents, Error>,
    last_valid: Arc<CertifiedKey>,
}

impl PublicCertificate {
    pub fn open(certificate: &Path, key: &Path) -> Result<PublicCertificate, Error> {
        let paths = Paths {
            chain: certificate.to_owned(),
            key: key.to_owned(),
        };
        let contents = read(&paths);
        let last_valid = parse(&paths, &contents)?;
        Ok(PublicCertificate {
            paths,
            loaded: Mutex::new(Loaded {
                contents,
                last_valid,
            }),
        })
    }

    /// Reads the files again, and returns the latest valid certificate. A renewal replaces one file
    /// after the other, so the previous certificate stays in use while they do not match.
    pub(super) fn current(&self) -> Arc<CertifiedKey> {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        let contents = read(&self.paths);
        if contents != loaded.contents {
            match parse(&self.paths, &contents) {
                Ok(renewed) => {
                    let file = self.paths.chain.display();
                    tracing::info!(%file, "reloaded the TLS certificate");
                    loaded.last_valid = renewed;
                }
                Err(error) => {
                    tracing::warn!("{}\nkeeping the previous certificate", error.report());
                }
            }
            loaded.contents = contents;
        }
        loaded.last_valid.clone()
    }
}

fn read(paths: &Paths) -> Result<Contents, Error> {
    let read = |path: &Path| std::fs::read(path).map_err(|e| Error::storage("read", path, &e));
    Ok(Contents {
        chain: read(&paths.chain)?,
        key: read(&paths.key)?,
    })
}

fn parse(paths: &Paths, contents: &Result<Contents, Error>) -> Result<Arc<CertifiedKey>, Error> {
    let Contents { chain, key } = contents.as_ref().map_err(Error::clone)?;
    let chain_path = paths.chain.display();
    let key_path = paths.key.display();
    let invalid = |message: String| {
        Error::new(Code::Usage, message)
            .with_help("--tls-cert takes a certificate chain, and --tls-key its unencrypted key")
    };
    let chain = CertificateDer::pem_slice_iter(chain)
        .collect::<Result<Vec<_>, _>>()
        .ok()
        .filter(|chain| !chain.is_empty())
        .ok_or_else(|| {
            invalid(format!(
                "{chain_path} contains no certificate in PEM format"
            ))
        })?;
    let key = PrivateKeyDer::from_pem_slice(key)
        .map_err(|_| invalid(format!("{key_path} contains no private key in PEM format")))?;
    let certified = CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider());
    certified.map(Arc::new).map_err(|error| {
        invalid(format!(
            "the key in {key_path} does not fit the certificate in {chain_path}"
        ))
        .caused_by(error)
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_renewal_takes_effect_once_both_files_are_replaced() {
        let dir = TempDir::new().unwrap();
        let chain = dir.path().join("chain.pem");
        let key = dir.path().join("key.pem");
        let issue = || rcgen::generate_simple_self_signed(["example.com".to_owned()]).unwrap();
        let old = issue();
        let new = issue();
        fs::write(&chain, old.cert.pem()).unwrap();
        fs::write(&key, old.signing_key.serialize_pem()).unwrap();
        let public = PublicCertificate::open(&chain, &key).unwrap();
        let presented = || public.current().cert[0].clone();

        fs::write(&chain, new.cert.pem()).unwrap();
        assert_eq!(presented(), *old.cert.der());
        let refused = PublicCertificate::open(&chain, &key).err().unwrap();
        assert!(refused.message.contains("does not fit"), "{refused}");

        fs::remove_file(&key).unwrap();
        assert_eq!(presented(), *old.cert.der());
        fs::write(&key, new.signing_key.serialize_pem()).unwrap();
        assert_eq!(presented(), *new.cert.der());
    }
}
