//! Tests every method with every role, and certificates outside their validity period.
#![allow(clippy::unwrap_used)]

use std::fmt::Write as _;

use axum::body::Body as HttpBody;
use dagmar_common::member::{MemberName, Role};
use dagmar_proto::DESCRIPTORS;
use prost::Message;
use prost_types::FileDescriptorSet;
use tower::ServiceExt;

use super::*;
use crate::auth::authority::SigningHighWaterMark;
use crate::grpc::connection_limits::ConnectionLimiter;

const DAY: Span = Span::from_secs(24 * 3_600);

/// The expected permissions: `n` nobody, `v` viewer, `s` submitter, `o` operator, `a` admin, `w`
/// worker, `p` peer.
const EXPECTED_ACCESS: &str = "
/dagmar.v1.AccessService/CreateToken         ....a..
/dagmar.v1.AccessService/Join                nvsoawp
/dagmar.v1.AccessService/RemoveMember        ....a..
/dagmar.v1.AccessService/RenewCertificate    .vsoawp
/dagmar.v1.BlobService/FindMissingBlobs      ..soaw.
/dagmar.v1.BlobService/GetBlobs              .vsoaw.
/dagmar.v1.BlobService/GetCacheEntry         .....w.
/dagmar.v1.BlobService/GetCacheSalt          .....w.
/dagmar.v1.BlobService/GetCheckpoint         .....w.
/dagmar.v1.BlobService/GetStore              ..soaw.
/dagmar.v1.BlobService/GetUploadOffset       ..soa..
/dagmar.v1.BlobService/PutBlobParts          ..soa..
/dagmar.v1.BlobService/PutBlobs              ..soaw.
/dagmar.v1.BlobService/PutCacheEntries       .....w.
/dagmar.v1.BlobService/PutCheckpoint         .....w.
/dagmar.v1.ClusterService/GetBackup          ....a..
/dagmar.v1.ClusterService/GetHealth          .vsoa.p
/dagmar.v1.ClusterService/GetStatus          .vsoa..
/dagmar.v1.ClusterService/ListMembers        .vsoaw.
/dagmar.v1.ClusterService/RemoveCoordinator  ....a..
/dagmar.v1.ClusterService/TransferLeadership ...oa..
/dagmar.v1.DiagramService/GetDiagram         .vsoa..
/dagmar.v1.DiagramService/GetTimeline        .vsoa..
/dagmar.v1.OverviewService/ListAttentionItems .vsoa..
/dagmar.v1.OverviewService/ListPipelineOverviews .vsoa..
/dagmar.v1.PeerService/AddLearner            ......p
/dagmar.v1.PeerService/Handshake             ......p
/dagmar.v1.PeerService/InstallSnapshot       ......p
/dagmar.v1.PeerService/ReportFailure         ......p
/dagmar.v1.PeerService/SendRaftMessages      ......p
/dagmar.v1.PipelineService/CreateBackfill    ..soa..
/dagmar.v1.PipelineService/DeployPipeline    ..soa..
/dagmar.v1.PipelineService/DiffPipelineVersions .vsoa..
/dagmar.v1.PipelineService/GetPipeline       .vsoa..
/dagmar.v1.PipelineService/ListBackfills     .vsoa..
/dagmar.v1.PipelineService/ListPipelines     .vsoa..
/dagmar.v1.PipelineService/PausePipeline     ..soa..
/dagmar.v1.PipelineService/RemovePipeline    ..soa..
/dagmar.v1.PipelineService/RollBackPipeline  ..soa..
/dagmar.v1.PipelineService/StartPipeline     ..soa..
/dagmar.v1.PipelineService/UpdateBackfill    ..soa..
/dagmar.v1.PoolService/ListPools             .vsoa..
/dagmar.v1.PoolService/RemovePool            ...oa..
/dagmar.v1.PoolService/SetPool               ...oa..
/dagmar.v1.RunService/ApproveStep            ..soa..
/dagmar.v1.RunService/CancelRun              ..soa..
/dagmar.v1.RunService/CollectGarbage         ...oa..
/dagmar.v1.RunService/DiffRuns               .vsoa..
/dagmar.v1.RunService/EstimateEndTime        .vsoa..
/dagmar.v1.RunService/ExplainRun             .vsoa..
/dagmar.v1.RunService/GetArtifact            .vsoa..
/dagmar.v1.RunService/GetCaller              .vsoa..
/dagmar.v1.RunService/GetLineage             .vsoa..
/dagmar.v1.RunService/GetMetrics             .vsoa..
/dagmar.v1.RunService/GetProgress            .vsoa..
/dagmar.v1.RunService/GetReproductionReport  .vsoa..
/dagmar.v1.RunService/GetRun                 .vsoa..
/dagmar.v1.RunService/GetRunLog              .vsoa..
/dagmar.v1.RunService/ListArtifacts          .vsoa..
/dagmar.v1.RunService/ListRuns               .vsoa..
/dagmar.v1.RunService/PauseRun               ..soa..
/dagmar.v1.RunService/PlanRun                .vsoa..
/dagmar.v1.RunService/ReadArtifact           .vsoa..
/dagmar.v1.RunService/ReadLogs               .vsoa..
/dagmar.v1.RunService/RemoveRuns             ...oa..
/dagmar.v1.RunService/ReproduceRun           ..soa..
/dagmar.v1.RunService/ResolveRun             .vsoa..
/dagmar.v1.RunService/ResumeRun              ..soa..
/dagmar.v1.RunService/RetryRun               ..soa..
/dagmar.v1.RunService/SubmitRun              ..soa..
/dagmar.v1.RunService/WatchRun               .vsoa..
/dagmar.v1.StepService/GetStep               .vsoa..
/dagmar.v1.StepService/ListFailures          .vsoa..
/dagmar.v1.StepService/ListItems             .vsoa..
/dagmar.v1.WebService/CreateArtifactUrl      .vsoa..
/dagmar.v1.WebService/GetSession             .vsoa..
/dagmar.v1.WorkerAdminService/DrainWorker    ...oa..
/dagmar.v1.WorkerAdminService/GetQueue       .vsoa..
/dagmar.v1.WorkerAdminService/ListWorkers    .vsoa..
/dagmar.v1.WorkerAdminService/RemoveWorker   ...oa..
/dagmar.v1.WorkerService/GetNextRemoval      .....w.
/dagmar.v1.WorkerService/Lease               .....w.
/dagmar.v1.WorkerService/StoreLogs           .....w.
";

/// The paths of all methods, from the protobuf descriptors.
fn methods() -> Vec<String> {
    let files = FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;
    let mut methods = Vec::new();
    for file in &files {
        for service in &file.service {
            let method = |rpc: &str| format!("/{}.{}/{rpc}", file.package(), service.name());
            methods.extend(service.method.iter().map(|rpc| method(rpc.name())));
        }
    }
    methods.sort();
    methods
}

fn claims(role: Role, cluster: &str, from: WallTime) -> CertificateClaims {
    let member = MemberName { cluster: cluster.to_owned(), role, name: "anna".to_owned() };
    CertificateClaims { member: Some(member), not_before: from, not_after: from.plus(DAY) }
}

/// The same certificate for a revoked member.
fn for_revoked_member(mut facts: CertificateClaims) -> CertificateClaims {
    facts.member.as_mut().unwrap().name = "bob".to_owned();
    facts
}

fn tokens() -> Arc<TokenIssuer> {
    let missing_dir = std::path::Path::new("/nowhere");
    Arc::new(TokenIssuer::open(missing_dir, dagmar_common::ids::Digest::of(b"seed")).unwrap())
}

/// Sends a request through the middleware; `None` if it reached the server.
async fn call(
    path: &str,
    certificate: Option<CertificateClaims>,
    token: Option<&str>,
) -> Option<Error> {
    call_on_behalf_of(path, certificate, token, None).await
}

/// Like `call`, on behalf of a forwarded caller.
async fn call_on_behalf_of(
    path: &str,
    certificate: Option<CertificateClaims>,
    token: Option<&str>,
    caller: Option<&str>,
) -> Option<Error> {
    let high_water_mark =
        Arc::new(SigningHighWaterMark::open(std::path::Path::new("/nowhere")).unwrap());
    let revocations =
        Arc::new(Revocations::with_member("bob", WallTime(i64::MAX), high_water_mark));
    let (local_token, cluster) = (LocalToken::new("secret").unwrap(), "c".to_owned());
    let (quotas, stall_timeout) = (Quotas::default(), DAY);
    let authorizer = Authorizer {
        token: local_token,
        cluster,
        tokens: tokens(),
        revocations,
        quotas,
        stall_timeout,
    };
    let server = Router::new().fallback(async || "reached");
    let server = authorizer.wrap(server).into_axum_router();
    let address = "10.0.0.9:1".parse().unwrap();
    let is_local = token.is_some_and(|token| !token.contains('.'));
    let (socket, _) = std::os::unix::net::UnixStream::pair().unwrap();
    let slot = Arc::new(ConnectionLimiter::default().acquire([10, 0, 0, 9].into(), socket.into()));
    let local_address = "127.0.0.1:7420".parse().unwrap();
    let certificate = certificate.map(Arc::new);
    let connection = ConnectionInfo {
        address,
        local_address,
        is_local,
        certificate,
        slot,
        calls: <_>::default(),
    };
    let request = axum::http::Request::builder().uri(path).extension(connection);
    let request = request.header(header::CONTENT_TYPE, "application/grpc");
    let bearer = token.map_or_else(String::new, |token| format!("Bearer {token}"));
    let request = request.header(header::AUTHORIZATION, bearer).body(HttpBody::empty());
    let mut request = request.unwrap();
    if let Some(caller) = caller {
        request.headers_mut().insert("dagmar-caller", caller.parse().unwrap());
    }
    let response = server.oneshot(request).await.unwrap();
    let status = tonic::Status::from_header_map(response.headers());
    status.map(|status| dagmar_proto::convert::from_status(&status))
}

#[tokio::test]
async fn anonymous_callers_cannot_exhaust_memory() {
    let read = async |bytes: usize| {
        let request = limit_body(Request::new(HttpBody::from(vec![b' '; bytes])));
        axum::body::to_bytes(request.into_body(), usize::MAX).await.map(|read| read.len())
    };
    assert_eq!(read(10_000).await.unwrap(), 10_000);
    assert!(read(1 << 20).await.is_err());
}

#[test]
fn every_streaming_method_counts_as_a_stream() {
    for file in FileDescriptorSet::decode(DESCRIPTORS).unwrap().file {
        for service in file.service.iter().filter(|candidate| candidate.name() != "PeerService") {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                let is_stream = method.client_streaming() || method.server_streaming();
                assert_eq!(roles::is_stream(&path), is_stream, "{path}");
            }
        }
    }
}

#[test]
fn downloads_are_authorized_like_logs() {
    let (download, logs) = ("/artifacts/r/out/a.csv", "/dagmar.v1.RunService/ReadLogs");
    assert_eq!(roles::required_access(download), roles::required_access(logs));
    assert!(roles::is_stream(download));
}

#[tokio::test]
async fn a_signed_url_needs_no_credentials_but_ends_with_its_creator() {
    let url = |creator: &str, created_at: WallTime| {
        let (creator, created_at) = (creator.to_owned(), created_at.0);
        let grant = web::ArtifactGrant { creator, created_at, ..Default::default() };
        format!("/{}", tokens().url_signer.sign(&grant, "a.png".as_ref()))
    };
    let now = clock::wall();
    assert_eq!(call(&url("anna", now), None, None).await, None);
    for (url, expected) in [
        (url("bob", now), "you were removed"),
        (url("anna", WallTime(0)), "the URL expired"),
        (url("anna", now) + "x", "not valid"),
    ] {
        let error = call(&url, Some(claims(Role::Admin, "c", now)), None).await.unwrap();
        assert!(error.message.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn revocation_never_applies_to_peers() {
    let peer = for_revoked_member(claims(Role::Peer, "c", clock::wall()));
    assert_eq!(call("/dagmar.v1.PeerService/SendRaftMessages", Some(peer), None).await, None);
}

#[tokio::test]
async fn a_client_with_a_reserved_name_is_refused() {
    let mut viewer = claims(Role::Viewer, "c", clock::wall());
    viewer.member.as_mut().unwrap().name = "coordinator".to_owned();
    let refused = call("/dagmar.v1.RunService/ListRuns", Some(viewer), None).await;
    assert_eq!(refused.unwrap().code, Code::Forbidden);
}

#[tokio::test]
async fn only_coordinators_call_on_behalf_of_others() {
    let (submit, get_run) = ("/dagmar.v1.RunService/SubmitRun", "/dagmar.v1.RunService/GetRun");
    let is_refused = async |role, path, caller: &str| {
        let certificate = Some(claims(role, "c", clock::wall()));
        call_on_behalf_of(path, certificate, None, Some(caller)).await.is_some()
    };
    assert!(!is_refused(Role::Peer, submit, "local").await);
    assert!(is_refused(Role::Viewer, submit, "local").await);
    assert!(is_refused(Role::Peer, get_run, "nobody").await);
    let caller_header = |role, name| {
        let now = clock::wall();
        format!("{} {} dagmar://c/{role}/{name}", now.0, now.plus(DAY).0)
    };
    assert!(!is_refused(Role::Peer, get_run, &caller_header(Role::Viewer, "anna")).await);
    assert!(is_refused(Role::Peer, submit, &caller_header(Role::Viewer, "anna")).await);
    assert!(
        is_refused(Role::Peer, get_run, &caller_header(Role::Viewer, "bob")).await,
        "bob was removed"
    );
}

#[tokio::test]
async fn each_role_may_call_exactly_its_listed_methods() {
    let now = clock::wall();
    let mut actual = String::from("\n");
    for method in methods() {
        let mut letters = String::new();
        for role in [None].into_iter().chain(Role::ALL.map(Some)) {
            let certificate = role.map(|role| claims(role, "c", now));
            let letter = role.map_or('n', |role| char::from(role.as_str().as_bytes()[0]));
            let refused = call(&method, certificate, None).await;
            if let Some(error) = &refused {
                assert_eq!(error.code, Code::Forbidden, "{method}: {error}");
                assert!(!error.help.is_empty(), "{error:?}");
            }
            letters.push(if refused.is_none() { letter } else { '.' });
        }
        writeln!(actual, "{method:<44} {letters}").unwrap();
    }
    assert_eq!(actual, EXPECTED_ACCESS, "a new method needs a row here and in roles.rs:{actual}");
}

#[tokio::test]
async fn the_local_token_is_valid_only_on_this_machine() {
    let list = "/dagmar.v1.RunService/ListRuns";
    assert_eq!(call(list, None, Some("secret")).await, None);
    let error = call(list, None, Some("secreT")).await.unwrap();
    assert!(error.message.contains("no valid token"), "{error}");
    let unknown = call("/dagmar.v1.RunService/Drop", None, Some("secret")).await.unwrap();
    assert_eq!(unknown.code, Code::Newer);
}

#[tokio::test]
async fn an_api_token_works_from_other_machines() {
    let now = clock::wall();
    let token = |role, name: &str, until| {
        let client = MemberName { cluster: "c".to_owned(), role, name: name.to_owned() };
        tokens().issue_api_token(&client, now, until)
    };
    let (list, submit) = ("/dagmar.v1.RunService/ListRuns", "/dagmar.v1.RunService/SubmitRun");
    let tomorrow = now.plus(DAY);
    let viewer = token(Role::Viewer, "my.grafana", tomorrow);
    assert_eq!(call(list, None, Some(&viewer)).await, None);
    let escalated = viewer.replace("viewer", "admin");
    for (path, token, expected) in [
        (submit, &viewer, "my.grafana has the role viewer"),
        (list, &escalated, "not a valid API token"),
        (list, &token(Role::Viewer, "bob", tomorrow), "you were removed"),
        (list, &token(Role::Viewer, "anna", WallTime(now.0 - 1)), "your credentials expired at"),
        (roles::RENEW, &viewer, "not a valid API token"),
    ] {
        let error = call(path, None, Some(token)).await.unwrap();
        assert!(error.message.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn a_certificate_is_valid_only_until_expiry_and_in_its_cluster() {
    let list = "/dagmar.v1.RunService/ListRuns";
    let now = clock::wall();
    let yesterday = WallTime(now.0 - 2 * DAY.0 as i64);
    for (certificate, expected) in [
        (claims(Role::Admin, "c", yesterday), "your credentials expired at"),
        (claims(Role::Admin, "d", now), "does not identify a member of this cluster"),
        (for_revoked_member(claims(Role::Admin, "c", now)), "you were removed from this cluster"),
    ] {
        let error = call(list, Some(certificate), None).await.unwrap();
        assert!(error.message.contains(expected), "{error}");
    }
    // The clock of the coordinator went back since the certificate was signed.
    let not_yet_valid = claims(Role::Admin, "c", now.plus(DAY));
    assert_eq!(call(list, Some(not_yet_valid), None).await, None);
}
