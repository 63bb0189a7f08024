//! Every method, called with every role, in the caller's own namespace and in another one.

use std::fmt::Write as _;
use std::future::poll_fn;
use std::path::PathBuf;

use dagmar_access::auth::authority::CertificateAuthority;
use dagmar_api::client::connection::{
    self, AddressList, Connection, Credentials, JoinToken, MemberCertificate, MemberKey,
};
use dagmar_daemon::clock;
use dagmar_proto::rules::METHODS;
use dagmar_types::member::MemberName;
use dagmar_types::namespace::NAMESPACE_HEADER;
use dagmar_types::role::Role;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::{Code, Status};

use super::members::succeed;
use crate::cluster::stalled_clients::{GrpcClient, with_token};
use crate::support::cluster::{Cluster, IDLE_PIPELINE};

const LEGEND: &str = "\
Who is admitted: n(obody), then v(iewer), s(ubmitter), o(perator), a(dmin) and w(orker) of one
namespace, then the same for the whole cluster in capitals, then P(eer). The workers hold no leases.

own          other        audit
";

/// The services that are not about the contents of one namespace.
const CLUSTER_SERVICES: [&str; 8] = [
    "Access",
    "Audit",
    "Cluster",
    "Namespace",
    "Peer",
    "Login",
    "Worker",
    "WorkerAdmin",
];
/// The methods of the other services that describe only the caller or the cluster.
const CLUSTER_METHODS: [&str; 3] = ["GetCaller", "GetSession", "GetStore"];
/// How the names of methods start that change nothing.
const READING_VERBS: [&str; 11] = [
    "CreateArtifactUrl",
    "Diff",
    "Estimate",
    "Explain",
    "Find",
    "Get",
    "List",
    "Plan",
    "Read",
    "Resolve",
    "Watch",
];

/// One connection for each letter of the legend.
fn connect_callers(cluster: &Cluster, grpc: &GrpcClient) -> Vec<(char, Connection)> {
    let addresses = AddressList::parse(&cluster.address).unwrap();
    let connect = |path: &PathBuf| {
        let credentials = Credentials::Certificate(path.clone());
        grpc.block_on(connection::connect(&addresses, &credentials))
            .unwrap()
    };

    let mut callers = vec![('n', with_token(&grpc.connect(), "forged"))];
    let path = cluster.project.path("caller.pem");
    for (letters, scope) in [("vsoaw", "--namespace own"), ("VSOAW", "--all-namespaces")] {
        for (letter, role) in letters.chars().zip(Role::ALL) {
            let create = format!("token create {role} --name m{} {scope} -q", callers.len());
            let token = JoinToken::parse(&succeed(cluster, &create))
                .unwrap()
                .unwrap();
            let key = MemberKey::generate().unwrap();
            grpc.block_on(connection::join(&addresses, &token, &key, &path))
                .unwrap();
            callers.push((letter, connect(&path)));
        }
    }

    let authority = CertificateAuthority::open(&cluster.project.path("c")).unwrap();
    let last = MemberCertificate::read(&path).unwrap();
    let peer = MemberName {
        role: Role::Peer,
        id: None,
        ..last.claims.member.clone().unwrap()
    };
    let signed = authority
        .sign(&last.signing_request().unwrap(), &peer, clock::wall())
        .unwrap();
    last.replace(&path, &addresses, &(signed + authority.pem()))
        .unwrap();
    callers.push(('P', connect(&path)));
    callers
}

/// The reason for a refusal. The call has no message, so it has no effect if it is admitted.
async fn refusal(mut connection: Connection, path: &str, namespace: &str) -> Option<String> {
    let mut call = async || {
        let request = http::Request::post(path)
            .header("content-type", "application/grpc")
            .header(NAMESPACE_HEADER, namespace)
            .body(Body::empty())
            .unwrap();
        poll_fn(|context| connection.poll_ready(context)).await?;
        connection.call(request).await
    };
    // A connection without credentials is closed after 30 seconds, possibly during a call.
    let response = match call().await {
        Ok(response) => response,
        Err(_) => call().await.unwrap(),
    };
    let status = Status::from_header_map(response.headers())?;
    (status.code() == Code::PermissionDenied).then(|| status.message().replace(namespace, "NAME"))
}

#[test]
fn every_method_admits_exactly_its_callers() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    succeed(&cluster, "namespace create own");
    succeed(&cluster, "namespace create foreign");
    let grpc = GrpcClient::new(&cluster.address);
    let callers = connect_callers(&cluster, &grpc);
    let mut matrix = LEGEND.to_owned();
    for rule in METHODS {
        let name = rule.path.trim_start_matches("/dagmar.v1.");
        let (service, method) = name.split_once("Service/").unwrap();
        let mut own = String::new();
        let mut other = String::new();
        for (letter, connection) in &callers {
            let [in_own, in_other, in_missing] = ["own", "foreign", "missing"]
                .map(|namespace| grpc.block_on(refusal(connection.clone(), rule.path, namespace)));
            if letter.is_lowercase() {
                assert_eq!(
                    in_other, in_missing,
                    "{name} tells {letter} which namespaces exist"
                );
            }
            own.push(in_own.map_or(*letter, |_| '.'));
            other.push(in_other.map_or(*letter, |_| '.'));
        }

        if !CLUSTER_SERVICES.contains(&service) && !CLUSTER_METHODS.contains(&method) {
            assert!(
                !other.contains(char::is_lowercase),
                "{name} crosses namespaces: {other}"
            );
        }

        let is_change = !READING_VERBS.iter().any(|verb| method.starts_with(verb));
        // Uploads and steps of signing in change no state; the snapshot has their rules.
        if is_change && own.contains('A') && !["Blob", "Login"].contains(&service) {
            assert!(rule.audited, "{name} is not audited");
            let is_about_credentials = ["Join", "RenewCertificate"].contains(&method);
            assert!(
                is_about_credentials || !own.contains(['n', 'v', 'V', 'w', 'W']),
                "{name}: {own}"
            );
        }
        let audit = if rule.audited { "yes" } else { "" };
        writeln!(matrix, "{own} {other} {audit:<5} {name}").unwrap();
    }
    insta::assert_snapshot!(matrix);
}
