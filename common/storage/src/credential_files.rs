//! Well-known credential files, which are uploaded with a project only if git tracks them.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use globset::{GlobBuilder, GlobSet};

/// Files and directories that hold credentials. They match at any depth, case-insensitively.
const CREDENTIALS: [&str; 11] = [
    "{.env,.env[._~-]*,*.env,.envrc}",
    "{.netrc,_netrc,.pgpass,.pg_service.conf,.my.cnf,.htpasswd,.git-credentials}",
    "{.npmrc,.pypirc,.dockercfg,.s3cfg,.boto,.databrickscfg,.terraformrc,.vault-token}",
    "{.aws,.azure,.gnupg,.kube,.ssh,.config/gcloud,.config/gh,kubeconfig}",
    "{.docker/config.json,.dvc/config.local,.streamlit/secrets.toml,.cargo/credentials*}",
    "{.huggingface/token,.cache/huggingface/*token*,kaggle.json}",
    "id_{rsa,dsa,ecdsa,ed25519}*",
    "{credentials.json,application_default_credentials.json,client_secret*.json}",
    "service{-,_}account*.json",
    "*.{p12,pfx,ppk,jks}",
    "*.{tfstate,tfstate.backup}",
];
/// Exceptions to [`CREDENTIALS`]: templates and public keys.
const PUBLIC: [&str; 2] = ["*.{example,sample,template,dist,pub}", "{example,sample}.env"];
/// Larger files are not searched for a key or a token.
pub const SEARCHED_BYTES_MAX: u64 = 32 << 10;

/// Whether the path `relative`, inside the project at `root`, is a credential file by its name, by
/// its directory or by its content.
pub fn is_credential(root: &Path, relative: &Path) -> bool {
    has_credential_name(relative) || has_key_or_token(&root.join(relative))
}

/// Whether a path is that of a credential file by its name or by its directory.
pub fn has_credential_name(path: &Path) -> bool {
    static SETS: LazyLock<[GlobSet; 2]> =
        LazyLock::new(|| [&CREDENTIALS[..], &PUBLIC].map(glob_set));
    let [credentials, public] = &*SETS;
    path.ancestors().any(|path| credentials.is_match(path)) && !public.is_match(path)
}

/// Whether a path belongs to a state directory, which has the salt and the data of other runs, or to
/// a git repository, whose configuration may have a token.
pub fn is_private_state(path: &Path) -> bool {
    let mut directories = path.parent().into_iter().flatten();
    path.iter().any(|name| name == ".git")
        || directories.any(|name| name.as_encoded_bytes().starts_with(b".dagmar"))
}

fn glob_set(patterns: &[&str]) -> GlobSet {
    let globs = patterns.iter().map(|pattern| {
        let pattern = format!("**/{pattern}");
        let glob =
            GlobBuilder::new(&pattern).literal_separator(true).case_insensitive(true).build();
        glob.expect("the patterns are valid")
    });
    GlobSet::new(globs).expect("the patterns are valid")
}

fn has_key_or_token(path: &Path) -> bool {
    let is_small = |found: fs::Metadata| found.is_file() && found.len() <= SEARCHED_BYTES_MAX;
    if !fs::symlink_metadata(path).is_ok_and(is_small) {
        return false;
    }
    fs::read_to_string(path).is_ok_and(|text| is_credential_text(&text))
}

/// Whether a text contains a PEM private key, possibly inside JSON, or is a Dagmar token.
pub fn is_credential_text(text: &str) -> bool {
    // Code that only mentions the header has no line break after it.
    let mut after_headers = text.split("PRIVATE KEY-----").skip(1);
    after_headers.any(|rest| ["\n", "\r\n", "\\n"].iter().any(|end| rest.starts_with(end)))
        || ["dagmar1.", "dagmar-program."].iter().any(|prefix| text.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn credentials_are_recognized_at_any_depth() {
        let scratch = TempDir::new().unwrap();
        let root = scratch.path();
        fs::write(root.join("grafana"), "dagmar-program.viewer.1").unwrap();
        fs::write(root.join("env.py"), "HEADER = '-----BEGIN PRIVATE KEY-----'\n").unwrap();
        fs::write(root.join("deploy_key"), "-----BEGIN EC PRIVATE KEY-----\n").unwrap();
        fs::write(root.join("ca.pem"), "-----BEGIN CERTIFICATE-----\n").unwrap();
        let private = ".env a/.env.local prod.env a/b/.netrc keys/id_ed25519 a/.aws/credentials \
                       .ssh/deploy .docker/config.json deploy_key grafana .env~ .ENV .env-prod";
        for path in private.split_whitespace() {
            assert!(is_credential(root, Path::new(path)), "{path}");
        }
        for path in ".env.example id_rsa.pub env.py aws/run.py config.json ca.pem".split(' ') {
            assert!(!is_credential(root, Path::new(path)), "{path}");
        }
    }
}
