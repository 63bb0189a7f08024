//! Single sign-on against a real provider, with the configuration of the documentation.

use std::process::Command;

use crate::support::cluster::{Cluster, cluster_with_config};
use crate::support::docs::{Terminal, assert_output_matches, block, exchanges};
use crate::support::project::{TestProject, wait_until};
use crate::support::repository;
use crate::tools::servers::Server;
use crate::tools::{require, require_program};

const CLUSTER_URL: &str = "https://dagmar.example.com";
const ISSUERS: [&str; 2] = [
    "https://login.example.com",
    "https://token.actions.githubusercontent.com",
];

/// A cluster with the namespace `ml`, and the shell of somebody who has only its `authority.pem`.
struct SsoCluster {
    cluster: Cluster,
    provider: Option<Server>,
    issuer: String,
    terminal: Terminal,
}

impl SsoCluster {
    fn start() -> SsoCluster {
        let is_installed = repository::path("web/node_modules/oidc-provider").exists();
        require(is_installed, "the npm package oidc-provider");
        let provider = Server::start(|port| {
            let mut command = Command::new("node");
            command
                .arg(repository::path("web/tests/support/identity-provider.js"))
                .arg(port);
            command
        });

        // The audience is the cluster's address, which is known only after the first start.
        let cluster = cluster_with_config(TestProject::new(), "", &[]);
        let issuer = format!("http://{}", provider.address);
        let terminal = Terminal::new();
        terminal.save("authority.pem", &cluster.project.read("c/authority.pem"));
        terminal.save("pipeline.yaml", "steps: {ask: {type: approval}}");
        let mut sso = SsoCluster {
            cluster,
            provider: Some(provider),
            issuer,
            terminal,
        };
        sso.restart(&(block("sso-users") + &block("sso-jobs")));
        sso.as_admin(&["namespace", "create", "ml"]);
        sso.run(&format!(
            "export address={} issuer={} no_proxy=127.0.0.1 XDG_CONFIG_HOME=$HOME GITHUB_ACTIONS=",
            sso.cluster.address, sso.issuer
        ));
        sso
    }

    fn restart(&mut self, providers: &str) {
        self.cluster
            .project
            .write("sso.toml", &self.localize(providers));
        self.cluster
            .project
            .write("coordinator.toml", "sso = 'sso.toml'");
        Cluster::kill(&mut self.cluster.coordinator);
        self.cluster.start_coordinator();
        self.as_admin(&["ls"]);
    }

    fn localize(&self, documented: &str) -> String {
        let text = documented.replace(CLUSTER_URL, &self.cluster.address);
        ISSUERS
            .iter()
            .fold(text, |text, issuer| text.replace(issuer, &self.issuer))
    }

    #[track_caller]
    fn as_admin(&self, arguments: &[&str]) -> String {
        let output = self.cluster.dagmar(arguments);
        assert_eq!(output.code, Some(0), "{output:?}");
        output.out
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        let output = self.terminal.run(script);
        assert_eq!(output.code, Some(0), "{script}\n{}", output.out);
        output.out
    }

    #[track_caller]
    fn assert_fails(&self, script: &str, message: &str) {
        let output = self.terminal.run(script);
        assert!(
            output.code != Some(0) && output.out.contains(message),
            "{script}\n{output:?}"
        );
    }

    /// Runs `dagmar login`, confirms its code as `user`, and returns its output.
    fn login(&self, user: &str, arguments: &str) -> String {
        let browser = repository::path("tests/system/sso/browser.py");
        self.run(&format!(
            "dagmar login {arguments} 2>&1 | python3 {} {user}",
            browser.display()
        ))
    }
}

#[track_caller]
fn assert_contains(output: &str, expected: &str) {
    assert!(output.contains(expected), "expected {expected}:\n{output}");
}

#[test]
fn people_get_the_roles_of_their_groups() {
    let mut sso = SsoCluster::start();
    let transcript = sso.localize(&block("sso-login"));
    let (command, expected) = exchanges(&transcript).next().expect("one command");
    assert_output_matches(
        command,
        &sso.login("anna", "$address --ca-file authority.pem"),
        expected,
    );

    sso.run("dagmar run --run-id hers --detach --on cluster");
    let run = sso.as_admin(&["show", "hers", "--namespace", "ml", "-o", "json"]);
    assert_contains(&run, "anna@example.com");
    assert_contains(&sso.as_admin(&["member", "ls"]), "anna@example.com");

    sso.assert_fails("dagmar ls --on cluster --namespace default", "default");
    sso.assert_fails("dagmar namespace create etl --on cluster", "admin");

    assert_contains(&sso.login("eve", ""), "eve@example.com has no role");
    assert_contains(&sso.login("olga", "cluster --context admin"), "(admin)");
    sso.run("dagmar namespace create etl --on admin");

    // Only signing in needs the provider.
    sso.provider = None;
    sso.restart(&block("sso-users"));
    assert_contains(&sso.run("dagmar ls --on cluster"), "hers");
    sso.assert_fails("dagmar login", "is unavailable");

    sso.run("dagmar token revoke anna@example.com --on admin");
    sso.assert_fails("dagmar ls --on cluster", "you were removed");
}

#[test]
fn a_login_with_fewer_groups_demotes_older_sessions() {
    require_program("curl", "curl");
    let sso = SsoCluster::start();
    let login_with_group = |group: &str, context: &str| {
        sso.run(&format!(
            "curl --silent \"$issuer/set-group?user=olga&group={group}\""
        ));
        sso.login(
            "olga",
            &format!("$address --ca-file authority.pem --context {context}"),
        )
    };

    login_with_group("platform", "old");
    sso.run("dagmar namespace create etl --on old");

    login_with_group("ml-team", "new");
    sso.assert_fails("dagmar namespace create web --on old", "admin");
    sso.run("dagmar ls --namespace ml --on old");

    assert_contains(&login_with_group("sales", "newest"), "has no role");
    sso.assert_fails("dagmar ls --namespace ml --on old", "revoked");
}

#[test]
fn jobs_present_their_own_tokens() {
    require_program("curl", "curl");
    let mut sso = SsoCluster::start();
    let url = |repository: &str, branch: &str| {
        format!("$issuer/job-token?repository={repository}&ref=refs/heads/{branch}")
    };
    let on_github = |url: &str| {
        format!(
            "GITHUB_ACTIONS=true ACTIONS_ID_TOKEN_REQUEST_TOKEN=runner \
             ACTIONS_ID_TOKEN_REQUEST_URL=\"{url}\" dagmar login $address --ca-file authority.pem"
        )
    };

    let main = url("acme/models", "main");
    sso.assert_fails(&on_github(&url("acme/models", "topic")), "has no role");
    sso.assert_fails(&on_github(&url("evil/models", "main")), "has no role");
    assert_contains(
        &sso.run(&on_github(&main)),
        "acme-models@github (submitter in ml)",
    );
    sso.run("dagmar deploy pipeline.yaml --on cluster");

    let token = |audience: &str| {
        let curl = "curl --silent -H 'authorization: Bearer runner'";
        format!("{curl} \"{main}&audience={audience}\" | cut -d '\"' -f 4")
    };
    sso.assert_fails(
        &format!("{} | dagmar login --id-token-file -", token("vault")),
        "audience",
    );

    sso.restart(&block("sso-jobs").replace("name_claim", "session_lifetime = '1s'\nname_claim"));
    sso.run(&format!(
        "DAGMAR_ID_TOKEN=$({}) dagmar login",
        token("$address")
    ));
    let expired = wait_until("the session expires", || {
        Some(sso.terminal.run("dagmar ls --on cluster")).filter(|output| output.code != Some(0))
    });
    assert_contains(&expired.out, "dagmar login");
    sso.assert_fails("dagmar login https://other.example.com", "--context NAME");
}

#[test]
fn an_unknown_certificate_authority_is_not_trusted() {
    let sso = SsoCluster::start();
    sso.assert_fails("dagmar login $address", "--ca-file");
    sso.run("dagmar coordinator init --data other");
    sso.assert_fails(
        "dagmar login $address --ca-file other/authority.pem",
        "another cluster",
    );
}
