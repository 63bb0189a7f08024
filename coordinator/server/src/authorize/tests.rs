//! Tests of the middleware. `tests/it/security/access_matrix.rs` tests the rule of every method.
#![allow(clippy::unwrap_used)]

use std::sync::Mutex;

use axum::body::Body as HttpBody;
use axum::http::Extensions;
use axum::http::request::Builder;
use dagmar_access::auth::authority::CertificateAuthority;
use dagmar_access::auth::members::new_token;
use dagmar_access::auth::signed_url::ArtifactGrant;
use dagmar_api::client::connection::CertificateClaims;
use dagmar_daemon::budgets::connection_limits::ConnectionLimiter;
use dagmar_raft_io::handle::{DriverHandle, DriverInput};
use dagmar_state_machine::members::{Invitation, MemberChange, MemberTable};
use dagmar_types::member::{MemberId, MemberName};
use dagmar_types::namespace::NamespaceSet;
use dagmar_types::time::{LogTime, WallTime};
use tempfile::TempDir;

use super::*;
use crate::grpc::forward::describe_origin;

const DAY: Span = Span::from_secs(24 * 3_600);
const LIST: &str = "/dagmar.v1.RunService/ListRuns";
const SUBMIT: &str = "/dagmar.v1.RunService/SubmitRun";

/// A follower that applies the leader's changes only when it must.
struct Follower {
    authorizer: Authorizer,
    committed: Arc<Mutex<MemberTable>>,
    driver: DriverHandle,
}

fn ml() -> Namespace {
    "ml".parse().unwrap()
}

fn view_of(table: &Mutex<MemberTable>) -> AccessView {
    let members = Arc::new(table.lock().unwrap().clone());
    AccessView {
        name_changes: 0,
        members,
        namespaces: [Namespace::DEFAULT, ml()].into(),
    }
}

impl Follower {
    fn new(has_leader: bool) -> Follower {
        let (driver, inputs) = DriverHandle::new();
        let committed = Arc::<Mutex<MemberTable>>::default();
        let access = driver.access().clone();
        let table = committed.clone();
        if has_leader {
            std::thread::spawn(move || {
                while let Ok(DriverInput::Read(read, _)) = inputs.recv() {
                    access.set(view_of(&table));
                    read(&Default::default(), Default::default());
                }
            });
        }

        let authority = CertificateAuthority::open(TempDir::new().unwrap().path()).unwrap();
        let runtime = tokio::runtime::Handle::current();
        let members = Members::start(
            authority.into(),
            driver.clone(),
            Box::new(|| false),
            &runtime,
        );
        let authorizer = Authorizer::new(
            members,
            LocalToken::new("secret").unwrap(),
            DAY,
            crate::grpc::memory::REQUEST_MEMORY_DEFAULT,
        );
        Follower {
            authorizer,
            committed,
            driver,
        }
    }

    fn commit(&self, change: MemberChange) {
        self.committed
            .lock()
            .unwrap()
            .apply(change, LogTime(0), clock::wall())
            .unwrap();
    }

    /// Returns the API token of a new viewer.
    fn invite(&self, name: &str, scope: NamespaceSet) -> String {
        let role = Role::Viewer;
        let token = new_token(DAY).unwrap();
        let by = Caller::Local.administrator();
        let new_id = MemberId(token.id.0);
        self.commit(MemberChange::Invite(Invitation {
            by,
            new_id,
            name: name.into(),
            role,
            scope,
            labels: None,
            reuse: false,
            token,
            max_uses: None,
        }));
        self.authorizer
            .members
            .authority
            .tokens
            .issue_api_token(role, token)
    }

    fn revoke(&self, name: &str) {
        self.commit(MemberChange::Revoke {
            by: Caller::Local.administrator(),
            target: name.into(),
        });
        self.driver.access().set(view_of(&self.committed));
    }

    /// A certificate as an external CA would sign it.
    fn certificate(&self, role: Role, name: &str) -> CertificateClaims {
        let cluster = self.authorizer.members.authority.cluster().to_owned();
        let member = MemberName {
            cluster,
            role,
            name: name.into(),
            id: None,
        };
        let now = clock::wall();
        CertificateClaims {
            member: Some(member),
            not_before: now,
            not_after: now.plus(DAY),
        }
    }

    async fn admit(&self, request: Builder) -> Result<Extensions, Error> {
        let mut request = request.body(HttpBody::empty()).unwrap();
        self.authorizer
            .admit(&mut request)
            .await
            .map(|_| request.extensions().clone())
    }

    async fn assert_refuses(&self, request: Builder, reason: &str) {
        let report = self.admit(request).await.expect_err(reason).report();
        assert!(report.contains(reason), "{report}");
    }
}

fn request(path: &str, from: &str, certificate: Option<CertificateClaims>) -> Builder {
    let address: std::net::SocketAddr = from.parse().unwrap();
    let (socket, _) = std::os::unix::net::UnixStream::pair().unwrap();
    Builder::new().uri(path).extension(Some(ConnectionInfo {
        address,
        local_address: "127.0.0.1:7420".parse().unwrap(),
        is_local: address.ip().is_loopback(),
        certificate: certificate.map(Arc::new),
        reservation: Arc::new(
            ConnectionLimiter::for_this_process()
                .acquire(address.ip(), socket.into())
                .unwrap(),
        ),
        permit: <_>::default(),
        calls: <_>::default(),
    }))
}

fn with_token(path: &str, token: &str) -> Builder {
    request(path, "10.0.0.9:1", None).header(header::AUTHORIZATION, format!("Bearer {token}"))
}

fn with_certificate(path: &str, certificate: CertificateClaims) -> Builder {
    request(path, "10.0.0.2:1", Some(certificate))
}

#[tokio::test]
async fn anonymous_callers_cannot_exhaust_memory() {
    let read = async |bytes: usize| {
        let request = limit_body(Request::new(HttpBody::from(vec![b' '; bytes])));
        axum::body::to_bytes(request.into_body(), usize::MAX)
            .await
            .map(|read| read.len())
    };
    assert_eq!(read(10_000).await.unwrap(), 10_000);
    assert!(read(1 << 20).await.is_err());
}

#[tokio::test]
async fn a_new_token_works_before_the_follower_has_applied_it() {
    let follower = Follower::new(true);
    follower.authorizer.members.catch_up().await.unwrap();
    let token = follower.invite("grafana", Role::Viewer.default_scope());
    follower.admit(with_token(LIST, &token)).await.unwrap();
    follower
        .assert_refuses(
            with_token(SUBMIT, &token),
            "grafana needs the role submitter",
        )
        .await;
    follower
        .assert_refuses(
            with_token("/metrics", &token),
            "viewer in the whole cluster",
        )
        .await;
    let malformed = with_token(LIST, &token).header(NAMESPACE_HEADER, "..");
    let mut malformed = malformed.body(HttpBody::empty()).unwrap();
    assert!(follower.authorizer.admit(&mut malformed).await.is_err());
    assert_eq!(
        Caller::of(malformed.extensions()).submitter().name,
        "grafana"
    );

    let forged = token.replace("viewer", "admin");
    follower
        .assert_refuses(with_token("/metrics", &forged), "not a valid API token")
        .await;
}

#[tokio::test]
async fn without_a_leader_only_metrics_are_served_and_not_to_the_revoked() {
    let follower = Follower::new(false);
    let [anna, bob] = ["anna", "bob"].map(|name| follower.invite(name, NamespaceSet::All));
    follower.revoke("bob");
    follower.admit(with_token("/metrics", &anna)).await.unwrap();
    tokio::join!(
        follower.assert_refuses(with_token("/metrics", &bob), "you were removed"),
        follower.assert_refuses(with_token(LIST, &anna), "no leader"),
    );
}

#[tokio::test]
async fn a_signed_url_needs_no_credentials_but_ends_with_its_creator() {
    let follower = Follower::new(true);
    let token = follower.invite("anna", NamespaceSet::single(ml()));
    follower
        .assert_refuses(
            with_token("/artifacts/r/a.png", &token),
            "you have no role in it",
        )
        .await;
    let download = follower
        .admit(with_token("/artifacts/r/a.png?namespace=ml", &token))
        .await
        .unwrap();
    let url = |WallTime(created_at)| {
        let creator = Caller::of(&download).credential().to_string();
        let namespace = "ml".into();
        let grant = ArtifactGrant {
            creator,
            created_at,
            namespace,
            ..Default::default()
        };
        let url = follower
            .authorizer
            .members
            .authority
            .tokens
            .url_signer
            .sign(&grant, "a.png".as_ref());
        with_token(&format!("/{url}"), "").header(NAMESPACE_HEADER, "default")
    };

    assert_eq!(
        follower.admit(url(clock::wall())).await.unwrap().get(),
        Some(&ml())
    );

    follower
        .assert_refuses(url(WallTime(0)), "the URL expired")
        .await;
    follower.revoke("anna");
    follower
        .assert_refuses(url(clock::wall()), "you were removed")
        .await;
}

#[tokio::test]
async fn only_coordinators_call_on_behalf_of_others() {
    let follower = Follower::new(true);
    let origin = |extensions: &Extensions| {
        (
            Caller::of(extensions),
            extensions.get::<Namespace>().cloned(),
            extensions.get::<ClientAddress>().copied(),
        )
    };

    let forward = |extensions: &Extensions, role| {
        let mut request = with_certificate(LIST, follower.certificate(role, "other"));
        describe_origin(extensions, request.headers_mut().unwrap());
        request
    };

    let token = follower.invite("anna", NamespaceSet::single(ml()));
    let first = follower
        .admit(with_token(LIST, &token).header(NAMESPACE_HEADER, "ml"))
        .await
        .unwrap();
    let second = follower.admit(forward(&first, Role::Peer)).await.unwrap();
    assert_eq!(origin(&second), origin(&first));

    let (impostor, _, address) =
        origin(&follower.admit(forward(&first, Role::Admin)).await.unwrap());
    assert_eq!(impostor.submitter().name, "other");
    assert_ne!(address, origin(&first).2);

    follower
        .assert_refuses(
            forward(&Extensions::new(), Role::Peer),
            "no certificate or token",
        )
        .await;
    follower.revoke("anna");
    let mut revoked = forward(&second, Role::Peer)
        .body(HttpBody::empty())
        .unwrap();
    assert!(follower.authorizer.admit(&mut revoked).await.is_err());
    assert_eq!(
        Caller::of(revoked.extensions()).submitter().name,
        "anna",
        "for the audit log"
    );
}

#[tokio::test]
async fn the_local_token_is_valid_only_on_this_machine() {
    let follower = Follower::new(false);
    let local =
        |path, token| request(path, "127.0.0.1:1", None).header(header::AUTHORIZATION, token);
    follower.admit(local(LIST, "Bearer secret")).await.unwrap();
    follower
        .assert_refuses(local(LIST, "Bearer secreT"), "no valid token")
        .await;
    follower
        .assert_refuses(
            local("/dagmar.v1.RunService/Drop", "Bearer secret"),
            "unknown method",
        )
        .await;
    follower
        .assert_refuses(with_token(LIST, "secret"), "not a valid API token")
        .await;
}

#[tokio::test]
async fn a_certificate_is_valid_only_until_expiry_and_in_its_cluster() {
    let follower = Follower::new(true);
    let admin = |name| follower.certificate(Role::Admin, name);
    follower.invite("grafana", NamespaceSet::All);
    follower.commit(MemberChange::RegisterExternal {
        new_id: MemberId(1),
        name: "bob".into(),
        role: Role::Viewer,
    });
    follower.revoke("bob");
    let mut foreign = admin("anna");
    foreign.member.as_mut().unwrap().cluster = "d".into();
    for (certificate, reason) in [
        (
            CertificateClaims {
                not_after: WallTime(0),
                ..admin("anna")
            },
            "credentials expired at",
        ),
        (foreign, "does not identify a member of this cluster"),
        (admin("bob"), "you were removed from this cluster"),
        (admin("grafana"), "belongs to another member"),
        (admin("coordinator"), "reserved"),
    ] {
        follower
            .assert_refuses(with_certificate(LIST, certificate), reason)
            .await;
    }

    // The clock of the coordinator went back since the certificate was signed.
    let early = CertificateClaims {
        not_before: WallTime(i64::MAX),
        ..admin("anna")
    };
    follower.admit(with_certificate(LIST, early)).await.unwrap();
    let peer = follower.certificate(Role::Peer, "bob");
    follower
        .admit(with_certificate("/dagmar.v1.PeerService/Handshake", peer))
        .await
        .unwrap();
}
