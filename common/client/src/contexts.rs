//! The clusters that this user has joined, by the names that `--on` takes.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::connection::{Certificate, Credentials, Places, Token};
use dagmar_common::error::{Code, Error, shown};
use dagmar_common::member::is_name;

const EXTENSION: &str = "pem";

/// The cluster that `DAGMAR_ADDR` selects, as a context name or a list of addresses.
pub fn from_environment() -> Option<String> {
    std::env::var("DAGMAR_ADDR").ok().filter(|address| !address.is_empty())
}

/// Resolves a context name or a list of coordinator addresses to a cluster and its credentials.
pub fn find(text: &str, token_file: Option<&Path>) -> Result<(Places, Credentials), Error> {
    let directory = directory()?;
    if is_name(text) {
        let path = file(&directory, text);
        if path.exists() {
            return match Certificate::read(&path)?.places {
                Some(places) => Ok((places, Credentials::Certificate(path))),
                None => {
                    Err(Error::new(Code::Damaged, format!("{} has no address", path.display()))
                        .with_help("its first line is `address: HOST:PORT`"))
                }
            };
        }
    }
    let places = Places::parse(text)?;
    let address = places.first();
    if !address.is_loopback() {
        let joined = names(&directory).into_iter().map(|name| file(&directory, &name));
        let asked = places.all();
        let is_it = |path: &PathBuf| {
            let known = Certificate::read(path).ok().and_then(|it| it.places);
            known.is_some_and(|known| known.all().iter().any(|place| asked.contains(place)))
        };
        if let Some(path) = joined.into_iter().find(is_it) {
            return Ok((places, Credentials::Certificate(path)));
        }
    }
    let token = Token::find(&address, token_file)?;
    Ok((places, Credentials::Token(token)))
}

/// The path for the certificate of a new context.
pub fn place(name: &str) -> Result<PathBuf, Error> {
    if !is_name(name) {
        let message = format!("\"{}\" cannot be the name of a cluster", shown(name));
        return Err(Error::new(Code::Usage, message)
            .with_help("letters, digits, `-`, `_`, `.` and `@`, such as production"));
    }
    let directory = directory()?;
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory);
    made.map_err(|error| Error::storage("make", &directory, &error))?;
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
    let set = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let home = set("XDG_CONFIG_HOME").or_else(|| set("HOME").map(|home| home.join(".config")));
    home.ok_or_else(|| {
        Error::new(Code::Storage, "there is no place for your settings")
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
