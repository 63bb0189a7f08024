//! The clusters that this user has saved, by the names that `--on` takes.
//!
//! A context is one private file: `NAME.pem` with a certificate, or `NAME.token` with an API token.
//! The first line of either has the cluster's addresses. `NAME.namespace` has the namespace that
//! the context selects, unless that is `default`.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::member::is_name;
use dagmar_types::namespace::Namespace;
use dagmar_types::role::Role;
use dagmar_types::time::WallTime;

use crate::client::Client;
use crate::client::connection::{
    ADDRESS_PREFIX, AddressList, ApiToken, Credentials, GivenToken, LocalToken, MemberCertificate,
    Scheme, authority_hash, no_api_token_error, write_private_file,
};

const CERTIFICATE_EXTENSION: &str = "pem";
const TOKEN_EXTENSION: &str = "token";
const NAMESPACE_EXTENSION: &str = "namespace";
const AUTHORITY_PREFIX: &str = "authority: ";

/// A saved cluster.
pub struct SavedContext {
    pub name: String,
    /// None if the certificate file has no valid `address:` line.
    pub addresses: Option<AddressList>,
    pub(crate) credentials: Credentials,
    pub role: Option<Role>,
    pub expires_at: WallTime,
}

impl SavedContext {
    pub(crate) fn has_any_of(&self, addresses: &AddressList) -> bool {
        self.addresses
            .iter()
            .flat_map(AddressList::all)
            .any(|address| addresses.all().contains(&address))
    }
}

/// The cluster that `DAGMAR_ADDR` selects, as a context name or a list of addresses.
pub fn from_environment() -> Option<String> {
    std::env::var("DAGMAR_ADDR")
        .ok()
        .filter(|address| !address.is_empty())
}

/// Resolves a context name, coordinator addresses or a URL to a cluster and its credentials. Saved
/// and local credentials are used only if the caller has given no token.
pub fn find(text: &str, token_file: Option<&Path>) -> Result<(AddressList, Credentials), Error> {
    let given = GivenToken::find(token_file)?;
    if let Some((addresses, saved)) = find_context(text)? {
        let credentials = match given {
            Some(token) if !is_for_another_target(&token, text) => with_token(saved, &token)?,
            _ => saved,
        };
        return Ok((addresses, credentials));
    }

    let addresses = AddressList::parse_target(text)?;
    let credentials = match given {
        Some(token) => given_credentials(&addresses, &token)?,
        None => default_credentials(&addresses)?,
    };
    Ok((addresses, credentials))
}

fn find_context(name: &str) -> Result<Option<(AddressList, Credentials)>, Error> {
    if !is_name(name) {
        return Ok(None);
    }
    let directory = directory()?;
    let Some(context) = read(&directory, name)? else {
        return Ok(None);
    };

    let Some(addresses) = context.addresses else {
        let path = file(&directory, name, CERTIFICATE_EXTENSION);
        return Err(
            Error::new(Code::Damaged, format!("{} has no address", path.display()))
                .with_help("add `address: HOST:PORT` as the first line of the file"),
        );
    };
    Ok(Some((addresses, context.credentials)))
}

/// Whether a token belongs to the cluster in `DAGMAR_ADDR`, and not to `context`.
///
/// `dagmar dev env` sets `DAGMAR_ADDR` together with a local token in `DAGMAR_TOKEN_FILE`. If the
/// user then passes `--on production` in that shell, the local token must be ignored.
fn is_for_another_target(token: &GivenToken, context: &str) -> bool {
    token.is_from_file_variable()
        && !token.is_api_token()
        && from_environment().is_some_and(|target| target != context)
}

fn given_credentials(addresses: &AddressList, token: &GivenToken) -> Result<Credentials, Error> {
    let address = addresses.first();
    if address.scheme == Scheme::Https {
        return token.api_token().map(Credentials::ApiToken);
    }
    // A bare address does not say which CA to trust, so take that from a context for this cluster.
    let needs_tls = token.is_api_token() || !address.is_loopback();
    if needs_tls && let Some(saved) = saved_credentials(addresses) {
        return with_token(saved, token);
    }
    token.local_token(&address).map(Credentials::Token)
}

/// Credentials that trust the same CA as `saved`, but authenticate with the given token.
fn with_token(saved: Credentials, token: &GivenToken) -> Result<Credentials, Error> {
    let token = token.api_token()?;
    let authority = match saved {
        Credentials::PinnedToken { authority, .. } => authority,
        Credentials::Certificate(path) => {
            let chain = MemberCertificate::read(&path)?.chain;
            chain
                .last()
                .map(|root| authority_hash(root))
                .unwrap_or_default()
        }
        Credentials::ApiToken(_) | Credentials::Token(_) => {
            return Ok(Credentials::ApiToken(token));
        }
    };
    Ok(Credentials::PinnedToken { token, authority })
}

fn default_credentials(addresses: &AddressList) -> Result<Credentials, Error> {
    let address = addresses.first();
    if address.scheme == Scheme::Https {
        return saved_credentials(addresses).ok_or_else(|| no_api_token_error(&address));
    }
    if !address.is_loopback()
        && let Some(saved) = saved_credentials(addresses)
    {
        return Ok(saved);
    }
    LocalToken::discover(&address).map(Credentials::Token)
}

/// The credentials of the first context that has one of these addresses.
fn saved_credentials(addresses: &AddressList) -> Option<Credentials> {
    let directory = directory().ok()?;
    let mut contexts = names(&directory)
        .into_iter()
        .filter_map(|name| read(&directory, &name).ok()?);
    contexts
        .find(|context| context.has_any_of(addresses))
        .map(|context| context.credentials)
}

/// Saves a context with the certificate that `join` writes to the given path.
pub fn save_certificate(
    name: &str,
    join: impl FnOnce(&Path) -> Result<(), Error>,
) -> Result<PathBuf, Error> {
    let directory = prepare_directory(name)?;
    let path = file(&directory, name, CERTIFICATE_EXTENSION);
    join(&path)?;
    remove_file(&file(&directory, name, TOKEN_EXTENSION))?;
    Ok(path)
}

/// Saves a context with an API token. Addresses other than a URL need the hash of the cluster's CA.
pub fn save_token(
    name: &str,
    addresses: &AddressList,
    token: &ApiToken,
    authority: Option<&str>,
) -> Result<(), Error> {
    let directory = prepare_directory(name)?;
    let mut text = format!(
        "{ADDRESS_PREFIX}{}\n{}",
        addresses.to_comma_separated(),
        token.expose()
    );
    if let Some(hash) = authority {
        text += &format!("\n{AUTHORITY_PREFIX}{hash}");
    }
    write_private_file(&file(&directory, name, TOKEN_EXTENSION), &text)?;
    // `read` prefers a certificate, so an old one would hide the new token.
    remove_file(&file(&directory, name, CERTIFICATE_EXTENSION)).map(drop)
}

/// The namespace for the cluster that `target` names: `DAGMAR_NAMESPACE`, or else the context's.
pub fn selected_namespace(target: &str) -> Result<Namespace, Error> {
    match std::env::var("DAGMAR_NAMESPACE")
        .ok()
        .filter(|name| !name.is_empty())
    {
        Some(name) => {
            Namespace::parse(&name).map_err(|error| error.with_detail("set by DAGMAR_NAMESPACE"))
        }
        None if is_name(target) => saved_namespace(target),
        None => Ok(Namespace::DEFAULT),
    }
}

/// The namespace that a context selects.
pub fn saved_namespace(name: &str) -> Result<Namespace, Error> {
    let path = file(&directory()?, name, NAMESPACE_EXTENSION);
    if !path.exists() {
        return Ok(Namespace::DEFAULT);
    }
    let text = std::fs::read_to_string(&path).map_err(|e| Error::storage("read", &path, &e))?;
    Namespace::parse(text.trim())
        .map_err(|error| error.with_detail(format!("in {}", path.display())))
}

/// Makes a context select `requested`, or else the first namespace in which its user has a role.
pub fn set_namespace(name: &str, requested: Option<&Namespace>) -> Result<Namespace, Error> {
    let directory = prepare_directory(name)?;
    // Use the saved credentials even if a token is given, since it may be another member's.
    let (addresses, credentials) = find_context(name)?.ok_or_else(|| not_found_error(name))?;
    let visible = Client::connect(&addresses, &credentials)?.namespaces()?;
    let is_visible = |wanted: &str| visible.iter().any(|listed| listed.name == wanted);
    let namespace = match requested {
        None => match visible.first() {
            Some(first) => Namespace::from_field(&first.name)?,
            None => Namespace::DEFAULT,
        },
        Some(namespace) if is_visible(namespace.as_str()) => namespace.clone(),
        Some(namespace) => {
            let message =
                format!("namespace {namespace} does not exist, or you have no role in it");
            return Err(Error::new(Code::Forbidden, message)
                .with_help(format!("dagmar namespace ls --on {name}"))
                .with_help(format!("dagmar context set {name} --namespace NAME")));
        }
    };

    let path = file(&directory, name, NAMESPACE_EXTENSION);
    if namespace.is_default() {
        remove_file(&path)?;
    } else {
        write_private_file(&path, namespace.as_str())?;
    }
    Ok(namespace)
}

/// Removes a context with its credentials.
pub fn remove(name: &str) -> Result<(), Error> {
    let directory = prepare_directory(name)?;
    remove_file(&file(&directory, name, NAMESPACE_EXTENSION))?;
    let had_certificate = remove_file(&file(&directory, name, CERTIFICATE_EXTENSION))?;
    let had_token = remove_file(&file(&directory, name, TOKEN_EXTENSION))?;
    if had_certificate || had_token {
        return Ok(());
    }
    Err(not_found_error(name))
}

fn not_found_error(name: &str) -> Error {
    Error::new(Code::NotFound, format!("context \"{name}\" not found"))
        .with_help("dagmar context ls")
}

/// All contexts, sorted by name.
pub fn list() -> Result<Vec<SavedContext>, Error> {
    let directory = directory()?;
    names(&directory)
        .iter()
        .filter_map(|name| read(&directory, name).transpose())
        .collect()
}

fn read(directory: &Path, name: &str) -> Result<Option<SavedContext>, Error> {
    let path = file(directory, name, CERTIFICATE_EXTENSION);
    if path.exists() {
        let MemberCertificate {
            addresses, claims, ..
        } = MemberCertificate::read(&path)?;
        return Ok(Some(SavedContext {
            name: name.to_owned(),
            addresses,
            credentials: Credentials::Certificate(path),
            role: claims.member.map(|member| member.role),
            expires_at: claims.not_after,
        }));
    }

    let path = file(directory, name, TOKEN_EXTENSION);
    if !path.exists() {
        return Ok(None);
    }
    let text = std::fs::read_to_string(&path).map_err(|e| Error::storage("read", &path, &e))?;
    parse_token_file(name, &text).map(Some).ok_or_else(|| {
        Error::new(
            Code::Damaged,
            format!("{} is not a valid context file", path.display()),
        )
        .with_help(format!(
            "dagmar context add {name} https://HOST --token-file FILE"
        ))
    })
}

fn parse_token_file(name: &str, text: &str) -> Option<SavedContext> {
    let mut lines = text.lines();
    let addresses = AddressList::parse_target(lines.next()?.strip_prefix(ADDRESS_PREFIX)?).ok()?;
    let token = ApiToken::parse(lines.next()?)?;
    let role = Some(token.role);
    let expires_at = token.expires_at;
    let credentials = match addresses.first().scheme {
        Scheme::Https => Credentials::ApiToken(token),
        Scheme::Direct => {
            let authority = lines.next()?.strip_prefix(AUTHORITY_PREFIX)?.to_owned();
            Credentials::PinnedToken { token, authority }
        }
    };

    Some(SavedContext {
        name: name.to_owned(),
        addresses: Some(addresses),
        credentials,
        role,
        expires_at,
    })
}

/// Validates the name of a context, and creates the directory for its file.
pub(crate) fn prepare_directory(name: &str) -> Result<PathBuf, Error> {
    if !is_name(name) {
        let message = format!("invalid context name \"{}\"", sanitize(name));
        return Err(Error::new(Code::Usage, message)
            .with_help("use letters, digits, `-`, `_`, `.` and `@`, such as production"));
    }
    let directory = directory()?;
    let created = std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directory);
    created.map_err(|error| Error::storage("create", &directory, &error))?;
    Ok(directory)
}

/// Returns whether the file existed.
fn remove_file(path: &Path) -> Result<bool, Error> {
    match std::fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Error::storage("remove", path, &error)),
    }
}

fn directory() -> Result<PathBuf, Error> {
    Ok(configuration_home()?.join("dagmar").join("contexts"))
}

/// The user's XDG configuration directory.
fn configuration_home() -> Result<PathBuf, Error> {
    let variable = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };

    let home =
        variable("XDG_CONFIG_HOME").or_else(|| variable("HOME").map(|home| home.join(".config")));
    home.ok_or_else(|| {
        Error::new(
            Code::Storage,
            "cannot locate the user configuration directory",
        )
        .with_detail("neither HOME nor XDG_CONFIG_HOME is set")
        .with_help("export HOME=DIR")
    })
}

fn file(directory: &Path, name: &str, extension: &str) -> PathBuf {
    directory.join(format!("{name}.{extension}"))
}

fn names(directory: &Path) -> SortedSet<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| {
        let file_name = entry.file_name().into_string().ok()?;
        let (name, extension) = file_name.rsplit_once('.')?;
        [CERTIFICATE_EXTENSION, TOKEN_EXTENSION]
            .contains(&extension)
            .then(|| name.to_owned())
    });
    names.collect()
}
