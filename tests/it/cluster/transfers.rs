//! Files that pass through a coordinator. Presigned URLs are tested in `tests/production`.

use std::fs::{self, File};
use std::sync::atomic::{AtomicU64, Ordering};

use dagmar_api::RunService as _;
use dagmar_proto::convert::{blob_chunks, from_status};
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;
use dagmar_storage::transfer::{CHUNK_BYTES, ChunkList, WHOLE_BYTES_MAX};
use dagmar_types::error::Code;
use dagmar_types::ids::Digest;
use tokio_stream::Stream;

use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::TestProject;

const PIPELINE: &str = "steps: {a: {command: yes | head -c 9000000 > big, catalog: {put: [big]}}}";

/// Only the coordinator can use a store in its memory, so every transfer goes through it.
fn streaming_cluster() -> Cluster {
    let settings = ClusterSettings {
        store: Some("memory:".to_owned()),
        ..ClusterSettings::default()
    };
    Cluster::with_settings(TestProject::with(PIPELINE), settings)
}

fn messages(blob: Digest, content: &[u8]) -> impl Stream<Item = v1::BlobChunk> + use<> {
    tokio_stream::iter(Vec::from_iter(
        blob_chunks(blob, content).map_while(Result::ok),
    ))
}

fn download(cluster: &Cluster, blob: Digest) -> Result<Digest, Code> {
    let opened = cluster
        .client()
        .open_blobs(&[blob], &cluster.project.path(""));
    let files = opened.map_err(|error| error.code)?;
    Ok(dagmar_storage::hash(&files[0]).expect("the file is readable"))
}

#[test]
fn an_artifact_passes_a_coordinator_without_touching_its_disk() {
    let cluster = streaming_cluster();
    let expected = "y\n".repeat(4_500_000);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(0));

    assert!(cluster.dagmar(&["catalog", "cat", "r", "big"]).out == expected);
    assert_eq!(
        cluster.dagmar(&["catalog", "get", "r", "--to", "out"]).code,
        Some(0)
    );
    assert!(cluster.project.read("out/big") == expected);

    for cached in fs::read_dir(cluster.project.path("c/blobs")).unwrap() {
        assert!(cached.unwrap().metadata().unwrap().len() < 100_000);
    }
}

#[test]
fn a_plain_client_can_upload_any_size_but_no_wrong_content() {
    let cluster = streaming_cluster();
    let client = cluster.client();
    let runtime = dagmar_api::client::runtime().unwrap();
    let mut service = BlobServiceClient::new(client.connection());
    for size in [1, WHOLE_BYTES_MAX, 3 * CHUNK_BYTES + 1] {
        let content = vec![1; size as usize];
        let blob = Digest::of(&content);
        let forged = service.put_blobs(messages(blob, &vec![2; size as usize]));
        assert_eq!(
            from_status(&runtime.block_on(forged).unwrap_err()).code,
            Code::Damaged
        );
        assert_eq!(download(&cluster, blob), Err(Code::NotFound));

        runtime
            .block_on(service.put_blobs(messages(blob, &content)))
            .unwrap();
        assert_eq!(download(&cluster, blob), Ok(blob));
    }
}

#[test]
fn a_forged_list_of_chunks_neither_fools_a_reader_nor_blocks_the_true_file() {
    let cluster = streaming_cluster();
    let client = cluster.client();
    let runtime = dagmar_api::client::runtime().unwrap();
    let mut service = BlobServiceClient::new(client.connection());
    let size = 3 * CHUNK_BYTES;
    let content = vec![1; size as usize];
    let blob = Digest::of(&content);

    let other = vec![2; CHUNK_BYTES as usize];
    let chunk = Digest::of(&other);
    let list = ChunkList::new(blob, size, vec![chunk; 3]).unwrap();
    runtime
        .block_on(service.put_blobs(messages(chunk, &other)))
        .unwrap();
    runtime
        .block_on(service.put_chunk_list(messages(blob, &list.to_bytes())))
        .unwrap();
    assert_eq!(download(&cluster, blob), Err(Code::Damaged));

    let path = cluster.project.path("large");
    fs::write(&path, content).unwrap();
    let reported = AtomicU64::new(0);
    let on_progress = |bytes| {
        reported.fetch_add(bytes, Ordering::Relaxed);
    };
    let uploaded = client.upload(&on_progress, &mut |sink| {
        assert_eq!(sink.missing(&[blob])?, [blob]);
        sink.put_hashed(blob, size, File::open(&path).unwrap(), &path)
    });
    assert_eq!(uploaded, Ok(()));
    assert_eq!(reported.into_inner(), size);
    assert_eq!(download(&cluster, blob), Ok(blob));
}
