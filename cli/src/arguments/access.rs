//! Arguments of the commands about membership: tokens, and the clusters that a user has joined.

use clap::{Args, Subcommand};
use dagmar_common::member::Role;

#[derive(Clone, Debug, Args)]
pub struct TokenArguments {
    #[command(subcommand)]
    pub action: TokenAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum TokenAction {
    /// Print the line with which one worker or one person joins the cluster, or a program's token
    Create {
        /// worker, viewer, submitter, operator or admin
        #[arg(value_parser = role)]
        role: Role,
        /// Make a token for this program, which shows it with each call as `authorization: Bearer`
        #[arg(long = "for", value_name = "PROGRAM")]
        program: Option<String>,
        /// How long a program can use its token
        #[arg(long, requires = "program", default_value_t = 90)]
        #[arg(value_parser = clap::value_parser!(u64).range(1..=366))]
        days: u64,
        /// How long the token can be used to join
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=720))]
        #[arg(conflicts_with = "program")]
        hours: u64,
        /// How many can join with it
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        #[arg(conflicts_with = "program")]
        uses: u32,
        /// Print the token and nothing else
        #[arg(short, long)]
        quiet: bool,
    },
    /// Remove a member or a program: its certificates and tokens are void, its streams closed
    Revoke {
        /// The name in its certificate or its token, such as anna@laptop
        name: String,
        /// NAME is the name or the id of a worker
        #[arg(long, conflicts_with = "client")]
        worker: bool,
        /// NAME is a person or a program, although a worker has the same name
        #[arg(long)]
        client: bool,
    },
}

#[derive(Clone, Debug, Args)]
pub struct ContextArguments {
    #[command(subcommand)]
    pub action: ContextAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ContextAction {
    /// Join a cluster with the token in --token-file, and give it a name for `--on`
    Add {
        name: String,
        /// A coordinator: HOST or HOST:PORT; several with commas between them
        address: String,
        /// Your name in the cluster; by default user and host
        #[arg(long = "as", value_name = "NAME")]
        member: Option<String>,
    },
    /// List the clusters that you have joined
    #[command(visible_alias = "list")]
    Ls,
    /// Forget a cluster, and delete its certificate
    #[command(visible_alias = "remove")]
    Rm { name: String },
}

fn role(text: &str) -> Result<Role, String> {
    let role = Role::from_word(text).filter(|role| *role != Role::Peer);
    role.ok_or_else(|| "one of worker, viewer, submitter, operator, admin".to_owned())
}
