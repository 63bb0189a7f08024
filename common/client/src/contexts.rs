//! The clusters that this user has joined, by the names that `--on` takes.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use dagmar_common::error::{Code, Error, sanitize};
use dagmar_common::member::is_name;

use crate::connection::{AddressList, Credentials, LocalToken, MemberCertificate};

const EXTENSION: &str = "pem";

/// The cluster that `DAGMAR_ADDR` selects, as a context name or a list of addresses.
pub fn from_environment() -> Option<String> {
    std::env::var("DAGMAR_ADDR").ok().filter(|address| !address.is_empty())
}

/// Resolves a context name or a list of coordinator addresses to a cluster and its credentials.
pub fn find(text: &str, token_file: Option<&Path>) -> Result<(AddressList, Credentials), Error> {
    let directory = directory()?;
    if is_name(text) {
        let path = file(&directory, text);
        if path.exists() {
            return match MemberCertificate::read(&path)?.addresses {
                Some(addresses) => Ok((addresses, Credentials::Certificate(path))),
                None => {
                    Err(Error::new(Code::Damaged, format!("{} has no address", path.display()))
                        .with_help("add `address: HOST:PORT` as the first line of the file"))
                }
            };
        }
    }
    let addresses = AddressList::parse(text)?;
    let address = addresses.first();
    if !address.is_loopback() {
        let joined = names(&directory).into_iter().map(|name| file(&directory, &name));
        let requested = addresses.all();
        let is_match = |path: &PathBuf| {
            let saved =
                MemberCertificate::read(path).ok().and_then(|certificate| certificate.addresses);
            saved.is_some_and(|saved| {
                saved.all().iter().any(|candidate| requested.contains(candidate))
            })
        };
        if let Some(path) = joined.into_iter().find(is_match) {
            return Ok((addresses, Credentials::Certificate(path)));
        }
    }
    let token = LocalToken::find(&address, token_file)?;
    Ok((addresses, Credentials::Token(token)))
}

/// The path for the certificate of a new context.
pub fn path_for(name: &str) -> Result<PathBuf, Error> {
    if !is_name(name) {
        let message = format!("invalid context name \"{}\"", sanitize(name));
        return Err(Error::new(Code::Usage, message)
            .with_help("use letters, digits, `-`, `_`, `.` and `@`, such as production"));
    }
    let directory = directory()?;
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory);
    created.map_err(|error| Error::storage("create", &directory, &error))?;
    Ok(file(&directory, name))
}

/// All contexts, each with its name.
pub fn list() -> Result<Vec<(String, PathBuf)>, Error> {
    let directory = directory()?;
    let names = names(&directory).into_iter();
    Ok(names.map(|name| (name.clone(), file(&directory, &name))).collect())
}

fn directory() -> Result<PathBuf, Error> {
    Ok(configuration_home()?.join("dagmar").join("contexts"))
}

/// The user's XDG configuration directory.
pub fn configuration_home() -> Result<PathBuf, Error> {
    let variable =
        |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let home =
        variable("XDG_CONFIG_HOME").or_else(|| variable("HOME").map(|home| home.join(".config")));
    home.ok_or_else(|| {
        Error::new(Code::Storage, "cannot locate the user configuration directory")
            .with_detail("neither HOME nor XDG_CONFIG_HOME is set")
            .with_help("export HOME=DIR")
    })
}

fn file(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.{EXTENSION}"))
}

/// Sorted; none if the user has joined no cluster.
fn names(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let names = names.filter_map(|name| {
        let name = name.strip_suffix(EXTENSION)?.strip_suffix('.')?;
        Some(name.to_owned())
    });
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}
