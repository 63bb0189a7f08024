//! Well-known credential files, which are uploaded with a project only if git tracks them.
//!
//! There are two levels of confidence. [`is_credential`] recognizes names such as `.env`, private
//! keys and Dagmar tokens, and can keep a file out of a snapshot. [`has_password`] guesses from
//! lines such as `password: hunter2`, and never does.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use globset::{GlobBuilder, GlobSet};

/// Files and directories that hold credentials. They match at any depth, case-insensitively.
const CREDENTIALS: [&str; 11] = [
    "{.env,.env[._~-]*,*.env,.envrc}",
    "{.netrc,_netrc,.pgpass,.pg_service.conf,.my.cnf,.htpasswd,.git-credentials}",
    "{.npmrc,.pypirc,.dockercfg,.s3cfg,.boto,.databrickscfg,.terraformrc,.vault-token}",
    "{.aws,.azure,.gnupg,.kube,.ssh,.config/gcloud,.config/gh,kubeconfig,.secrets}",
    "{.docker/config.json,.dvc/config.local,.streamlit/secrets.toml,.cargo/credentials*}",
    "{.huggingface/token,.cache/huggingface/*token*,kaggle.json}",
    "id_{rsa,dsa,ecdsa,ed25519}*",
    "{credentials.json,application_default_credentials.json,client_secret*.json}",
    "service{-,_}account*.json",
    "*.{p12,pfx,ppk,jks}",
    "*.{tfstate,tfstate.backup}",
];
/// Names that only count for files: a directory with such a name may be a package.
const CREDENTIAL_FILES: [&str; 3] = [
    "{secret,secrets,.secrets,credentials,*[._-]secrets,*[._-]credentials}.\
     {yaml,yml,json,toml,ini,cfg,conf,properties}",
    "{credentials,credentials.csv,credentials.txt,secrets.txt}",
    "{token.json,token.pickle,profiles.yml,*.key}",
];
/// The extensions of the files that are searched for a password.
const CONFIGURATION_EXTENSIONS: [&str; 9] = [
    "yaml",
    "yml",
    "json",
    "toml",
    "ini",
    "cfg",
    "conf",
    "cnf",
    "properties",
];
/// The last words of the keys whose values are credentials.
const PASSWORD_KEYS: [&str; 14] = [
    "password",
    "passwd",
    "passphrase",
    "secret",
    "apikey",
    "api_key",
    "access_key",
    "account_key",
    "private_key",
    "secret_key",
    "access_token",
    "api_token",
    "auth_token",
    "refresh_token",
];
/// Under any other key that ends with `_token`, only a value of this length counts. Shorter ones
/// are common in the settings of tokenizers, as in `pad_token: PAD`.
const TOKEN_BYTES_MIN: usize = 16;
/// Exceptions to [`CREDENTIALS`]: templates and public keys.
const PUBLIC: [&str; 2] = [
    "*.{example,sample,template,dist,pub}",
    "{example,sample}.env",
];
/// Larger files are not searched for a key or a token.
pub const SEARCHED_BYTES_MAX: u64 = 32 << 10;

/// Whether the path `relative`, inside the project at `root`, is a credential file by its name, by
/// its directory or by its content.
pub fn is_credential(root: &Path, relative: &Path) -> bool {
    let location = root.join(relative);
    // A directory counts only if a file with an arbitrary name in it would count. So `.ssh/`
    // counts, but a package named `credentials/` does not.
    let matches_by_name = has_credential_name(relative)
        && (!location.is_dir() || has_credential_name(&relative.join("file")));
    matches_by_name || read_small(&location).is_some_and(|text| is_credential_text(&text))
}

/// Whether the name or the directory of a file marks it as a credential file.
pub fn has_credential_name(path: &Path) -> bool {
    static SETS: LazyLock<[GlobSet; 3]> =
        LazyLock::new(|| [&CREDENTIALS[..], &CREDENTIAL_FILES, &PUBLIC].map(glob_set));
    let [credentials, files, public] = &*SETS;
    (files.is_match(path) || path.ancestors().any(|path| credentials.is_match(path)))
        && !public.is_match(path)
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
        let glob = GlobBuilder::new(&pattern)
            .literal_separator(true)
            .case_insensitive(true)
            .build();
        glob.expect("the patterns are valid")
    });
    GlobSet::new(globs).expect("the patterns are valid")
}

fn read_small(path: &Path) -> Option<String> {
    let metadata = fs::symlink_metadata(path).ok()?;
    if !metadata.is_file() || metadata.len() > SEARCHED_BYTES_MAX {
        return None;
    }
    fs::read_to_string(path).ok()
}

/// Whether a file is a small configuration file with a password. This is a guess, so it never
/// keeps a file out of a snapshot.
pub fn has_password(path: &Path) -> bool {
    is_configuration(path) && read_small(path).is_some_and(|text| is_password_text(path, &text))
}

/// [`has_password`] for a file with this content.
pub fn is_password_text(path: &Path, text: &str) -> bool {
    is_configuration(path)
        && text.len() as u64 <= SEARCHED_BYTES_MAX
        && text
            .lines()
            .any(|line| assigns_password(line) || has_url_with_password(line))
}

fn is_configuration(path: &Path) -> bool {
    let Some(found) = path.extension() else {
        return false;
    };
    CONFIGURATION_EXTENSIONS
        .iter()
        .any(|known| found.eq_ignore_ascii_case(known))
}

fn assigns_password(line: &str) -> bool {
    line.match_indices([':', '='])
        .any(|(at, _)| assigns_password_at(line, at))
}

/// Whether the `:` or `=` at offset `at` is between the key of a credential and a literal value.
fn assigns_password_at(line: &str, at: usize) -> bool {
    let key = snake_case(trailing_key(&line[..at]));
    let Some(bytes_min) = password_bytes_min(&key) else {
        return false;
    };

    let rest = line[at + 1..].trim_start();
    // In JSON only a string can be a password: a tokenizer's vocabulary has `"password": 2078`.
    if line[..at].ends_with('"') && !rest.starts_with('"') {
        return false;
    }

    let value = rest
        .trim_start_matches(['"', '\''])
        .split(['"', '\'', ',', '}', ' '])
        .next()
        .unwrap_or_default();
    value.len() >= bytes_min && is_literal(value)
}

/// The key at the end of a text, without quotes: `api-key` for `{"user": "me", "api-key"`.
fn trailing_key(text: &str) -> &str {
    let text = text.trim_end().trim_end_matches(['"', '\'']);
    let is_in_key = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let start = text.trim_end_matches(is_in_key).len();
    &text[start..]
}

/// The length from which a value of this key counts as a password; None if it never does.
fn password_bytes_min(key: &str) -> Option<usize> {
    let ends_with_word = |word: &str| {
        key.strip_suffix(word)
            .is_some_and(|rest| rest.is_empty() || rest.ends_with('_'))
    };
    if key == "token" || PASSWORD_KEYS.into_iter().any(ends_with_word) {
        Some(1)
    } else if ends_with_word("token") {
        Some(TOKEN_BYTES_MIN)
    } else {
        None
    }
}

/// `apiKey`, `API_KEY` and `api-key` become `api_key`.
fn snake_case(key: &str) -> String {
    let mut words = String::new();
    let mut follows_lowercase = false;
    for character in key.chars() {
        if follows_lowercase && character.is_ascii_uppercase() {
            words.push('_');
        }
        follows_lowercase = character.is_ascii_lowercase();
        words.push(if character == '-' {
            '_'
        } else {
            character.to_ascii_lowercase()
        });
    }
    words
}

fn has_url_with_password(line: &str) -> bool {
    line.split("://").skip(1).any(|rest| {
        let authority = rest.split(['/', ' ', '"', '\'']).next().unwrap_or_default();
        let user = authority
            .rsplit_once('@')
            .and_then(|(user, _)| user.split_once(':'));
        user.is_some_and(|(_, password)| is_literal(password))
    })
}

/// False for placeholders, collections, YAML tags, comments and switches.
fn is_literal(value: &str) -> bool {
    let keywords = ["", "~", "null", "none", "true", "false", "???"];
    !value.starts_with(['$', '{', '[', '<', '%', '!', '#'])
        && !keywords
            .iter()
            .any(|keyword| value.eq_ignore_ascii_case(keyword))
}

/// Whether a text contains a PEM private key, possibly inside JSON, or is a Dagmar token.
pub fn is_credential_text(text: &str) -> bool {
    // Code that only mentions the header has no line break after it.
    let mut after_headers = text.split("PRIVATE KEY-----").skip(1);
    let has_private_key = after_headers.any(|rest| {
        ["\n", "\r\n", "\\n"]
            .iter()
            .any(|end| rest.starts_with(end))
    });
    let is_token = ["dagmar1.", "dagmar-program."]
        .iter()
        .any(|prefix| text.starts_with(prefix));
    has_private_key || is_token
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn common_names_count_for_files_but_not_for_code() {
        let scratch = TempDir::new().unwrap();
        fs::create_dir(scratch.path().join("credentials")).unwrap();
        let private = "config/secrets.yaml profiles.yml token.json tls.key db-credentials.toml \
                       a/credentials .secrets/any.bin";
        for path in private.split_whitespace() {
            assert!(is_credential(scratch.path(), Path::new(path)), "{path}");
        }
        for path in "credentials credentials/a.py credentials.py tokenizer.json".split(' ') {
            assert!(!is_credential(scratch.path(), Path::new(path)), "{path}");
        }
    }

    #[test]
    fn only_literal_passwords_in_configuration_files_count() {
        for text in [
            "db:\n  password: hunter2",
            r#"{"user":"a","apiKey":"k1"}"#,
            "DB_PASSWORD = 'x'",
            "hf_token: hf_0123456789abcdef",
            "url: postgres://etl:hunter2@db/sales",
        ] {
            assert!(is_password_text(Path::new("db.yaml"), text), "{text}");
            assert!(!is_password_text(Path::new("db.py"), text), "{text}");
        }
        for text in [
            "password: ${X}",
            r#"password: "{{ env_var('X') }}""#,
            r#"{"password": "", "token": null, "secret": 12}"#,
            "secret:\n  name: x",
            "secrets: [KEY]",
            "tokenizer: bert\nmax_tokens: 5\neos_token: EOS",
            r#"pad_token: "[PAD]""#,
            "url: postgres://etl:${X}@db:5432/sales",
            "url: http://host:80/a@b",
        ] {
            assert!(!is_password_text(Path::new("db.yaml"), text), "{text}");
        }
    }

    #[test]
    fn credentials_are_recognized_at_any_depth() {
        let scratch = TempDir::new().unwrap();
        let root = scratch.path();
        fs::write(root.join("grafana"), "dagmar-program.viewer.1").unwrap();
        fs::write(
            root.join("env.py"),
            "HEADER = '-----BEGIN PRIVATE KEY-----'\n",
        )
        .unwrap();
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
