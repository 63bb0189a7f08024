//! Well-known credential files, which are uploaded with a project only if git tracks them.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::LazyLock;

use globset::{GlobBuilder, GlobSet};

/// Files and directories that hold credentials, in any directory of a project.
const CREDENTIALS: [&str; 9] = [
    "{.env,.env.*,*.env,.envrc}",
    "{.netrc,_netrc,.pgpass,.my.cnf,.git-credentials,.npmrc,.pypirc,.vault-token}",
    "{.s3cfg,.boto,.databrickscfg,.terraformrc,kaggle.json,kubeconfig}",
    "{.aws,.azure,.gnupg,.kube,.ssh,.config/gcloud}",
    "{.docker/config.json,.dvc/config.local,.streamlit/secrets.toml,.cargo/credentials*}",
    "id_{rsa,dsa,ecdsa,ed25519}*",
    "{credentials.json,application_default_credentials.json,client_secret*.json}",
    "service{-,_}account*.json",
    "*.{p12,pfx}",
];
/// Exceptions to [`CREDENTIALS`]: templates and public keys.
const PUBLIC: [&str; 2] = ["*.{example,sample,template,dist,pub}", "{example,sample}.env"];
/// Files that hold either a private key or something public, such as a certificate.
const PEM_FILES: [&str; 1] = ["*.{pem,key}"];
/// Bytes of such a file that are searched for a private key.
const PEM_BYTES_MAX: u64 = 1 << 20;

/// Whether the path `relative`, inside the project at `root`, is a well-known credential file or
/// lies in a well-known credential directory.
pub fn is_credential(root: &Path, relative: &Path) -> bool {
    static SETS: LazyLock<[GlobSet; 3]> =
        LazyLock::new(|| [&CREDENTIALS[..], &PUBLIC, &PEM_FILES].map(glob_set));
    let [credentials, public, pem_files] = &*SETS;
    if public.is_match(relative) {
        return false;
    }
    // `.env` is also a common name for a directory that holds one file for each stage.
    relative.ancestors().any(|path| credentials.is_match(path))
        || pem_files.is_match(relative) && has_private_key(&root.join(relative))
}

fn glob_set(patterns: &[&str]) -> GlobSet {
    let globs = patterns.iter().map(|pattern| {
        let glob = GlobBuilder::new(&format!("**/{pattern}")).literal_separator(true).build();
        glob.expect("the patterns are valid")
    });
    GlobSet::new(globs).expect("the patterns are valid")
}

fn has_private_key(path: &Path) -> bool {
    let mut bytes = Vec::new();
    // Opening a named pipe would block.
    path.is_file()
        && File::open(path).and_then(|it| it.take(PEM_BYTES_MAX).read_to_end(&mut bytes)).is_ok()
        && String::from_utf8_lossy(&bytes).contains("PRIVATE KEY-----")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Scratch;

    #[test]
    fn credentials_are_recognized_at_any_depth() {
        let scratch = Scratch::new();
        let root = scratch.path();
        std::fs::write(root.join("tls.pem"), "-----BEGIN EC PRIVATE KEY-----\n").unwrap();
        std::fs::write(root.join("ca.pem"), "-----BEGIN CERTIFICATE-----\n").unwrap();
        let private = ".env a/.env.local prod.env a/b/.netrc keys/id_ed25519 a/.aws/credentials \
                       .ssh/deploy .docker/config.json tls.pem";
        for path in private.split_whitespace() {
            assert!(is_credential(root, Path::new(path)), "{path}");
        }
        for path in ".env.example id_rsa.pub env.py aws/run.py config.json ca.pem".split(' ') {
            assert!(!is_credential(root, Path::new(path)), "{path}");
        }
    }
}
