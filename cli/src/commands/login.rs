//! `dagmar login`: single sign-on for people and CI jobs.
//!
//! A person confirms a code in the browser, and a CI job presents an OIDC ID token. The credential
//! is saved in a named context, which later commands take with `--on`.

use std::path::PathBuf;

use clap::Args;
use dagmar_api::client::login::LoginTarget;
use dagmar_api::client::runtime;
use dagmar_daemon::tasks;
use dagmar_proto::v1;
use dagmar_types::error::{escape_invisible, sanitize, shell_quote};

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::session::{BaseSession, print_line};

#[derive(Clone, Debug, Args)]
pub struct LoginArguments {
    /// An https:// URL, a context, or coordinator addresses [default: --on, or the saved context]
    cluster: Option<String>,
    /// Name of the context to save [default: the cluster's existing context, or `cluster`]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// The cluster's authority.pem, for the first sign-in at HOST or HOST:PORT
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Sign in as a CI job, with the ID token in this file; `-` reads stdin
    ///
    /// Not needed in GitHub Actions, or if the token is in DAGMAR_ID_TOKEN.
    #[arg(long, value_name = "FILE")]
    id_token_file: Option<PathBuf>,
}

pub fn execute(session: &BaseSession, arguments: &LoginArguments) -> CommandResult {
    let LoginArguments {
        cluster,
        context,
        ca_file,
        id_token_file,
    } = arguments;
    let target = LoginTarget::resolve(
        cluster.as_deref().or(session.on.as_deref()),
        context.as_deref(),
        ca_file.as_deref(),
    )?;

    let login = tasks::block_on(
        &runtime()?,
        target.sign_in(id_token_file.as_deref(), |device| {
            session.hint(&format!(
                "open {}",
                escape_invisible(&device.verification_url)
            ));
            session.hint(&format!(
                "and confirm the code {}",
                sanitize(&device.user_code)
            ));
        }),
    )?;

    let member = escape_invisible(&format!("{} ({})", login.name, roles(&login)));
    print_line(format!("signed in to {} as {member}", target.addresses))?;
    target.select_namespace(session.namespace_flag())?;
    session.hint(&format!(
        "try: dagmar ls --on {}",
        shell_quote(&target.context)
    ));
    Ok(Exit::Success)
}

/// Lists the roles that the sign-in has granted, such as `viewer, submitter in ml`.
fn roles(login: &v1::LoginSession) -> String {
    let mut roles = Vec::new();
    if !login.cluster_role.is_empty() {
        roles.push(login.cluster_role.clone());
    }
    for grant in &login.namespace_roles {
        roles.push(format!("{} in {}", grant.role, grant.namespace));
    }
    roles.join(", ")
}
