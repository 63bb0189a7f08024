use std::fs;
use std::path::Path;
use std::sync::Arc;

use dagmar_types::data::{BucketObject, FileLocation};
use object_store::memory::InMemory;
use object_store::path::Path as Key;
use object_store::{ObjectStore, ObjectStoreExt};

use super::download::{RANGE_BYTES, Transfer, run_all};
use super::*;
use crate::Download;
use crate::tree::Tree;

fn url(text: &str) -> ObjectUrl {
    ObjectUrl::parse(text).unwrap()
}

fn bucket_with(objects: &[(&str, &str)]) -> InMemory {
    let store = InMemory::new();
    for (key, text) in objects {
        let key = Key::parse(key).unwrap();
        let bytes = text.as_bytes().to_vec();
        runtime()
            .unwrap()
            .block_on(store.put(&key, bytes.into()))
            .unwrap();
    }
    store
}

fn list(store: &InMemory, prefix: &str) -> Result<Tree, Error> {
    runtime().unwrap().block_on(pin::list(store, &url(prefix)))
}

#[test]
fn an_allowed_prefix_covers_whole_segments_of_one_bucket() {
    let allowed = AllowedInputs::Below(vec![url("s3://data/raw/"), url("az://all")]);
    let is_allowed = |text| {
        ObjectUrl::parse(text)
            .and_then(|url| allowed.check(&url))
            .is_ok()
    };

    for text in [
        "s3://data/raw",
        "s3://data/raw/a/b",
        "s3://data/raw/%2e%2e/x",
        "az://all/x",
    ] {
        assert!(is_allowed(text), "{text}");
    }

    for text in [
        "s3://data/raw2/a",
        "s3://data/raw/../secret",
        "s3://data/raw/./a",
        "s3://data/raw?endpoint=http:/evil",
        "s3://data2/raw/a",
        "s3://data@evil/raw/a",
        "gs://data/raw/a",
        "az://all?x/y",
        "az://all.other/y",
        "file:///data/raw/a",
    ] {
        assert!(!is_allowed(text), "{text}");
    }
}

#[test]
fn a_refusal_names_the_flag_and_sends_no_request() {
    let object = BucketObject {
        url: "gs://b/raw/a.csv".into(),
        e_tag: None,
        version: None,
    };
    let download = Download {
        object: Arc::new(object),
        size: 1,
        to: "unused".into(),
    };
    let reader = BucketReader::new(AllowedInputs::Below(Vec::new()));
    let error = reader.download(&[download]).unwrap_err();
    assert_eq!(error.code, Code::Forbidden);
    assert!(
        error.help[0].contains("`--allow-input gs://b/raw`"),
        "{error:?}"
    );
}

#[test]
fn a_listing_keeps_odd_keys_and_empty_files_but_no_markers() {
    let store = bucket_with(&[
        ("raw/_SUCCESS", ""),
        ("raw/day=1", ""),
        ("raw/day=1.txt", "note"),
        ("raw/day=1/50% ü?#*.csv", "1,2"),
        ("raw2/other", "x"),
    ]);
    let tree = list(&store, "s3://b/raw/").unwrap();
    let paths: Vec<&Path> = tree.files().map(|(path, _)| path).collect();
    assert_eq!(
        paths,
        ["_SUCCESS", "day=1/50% ü?#*.csv", "day=1.txt"].map(Path::new)
    );

    let content = tree.resolve_file(paths[1]).unwrap();
    let FileLocation::Bucket(object) = &content.location else {
        panic!("{content:?}")
    };
    assert_eq!(object.url, "s3://b/raw/day=1/50% ü?#*.csv");
    assert_eq!(content.hash, object.identity(3));
}

#[test]
fn a_prefix_that_is_no_directory_is_explained() {
    let store = bucket_with(&[("raw/a", "1"), ("raw/a/b", "2"), ("one", "3")]);
    let detail = |prefix| list(&store, prefix).unwrap_err().details.join("");
    assert_eq!(detail("s3://b/raw"), "`a` is both an object and a prefix");
    assert_eq!(detail("s3://b/one"), "it is a single object");
    assert_eq!(
        list(&store, "s3://b/ra").unwrap_err().message,
        "no objects found below s3://b/ra"
    );

    let file = runtime()
        .unwrap()
        .block_on(pin::look_up(&store, &url("s3://b/raw")));
    assert_eq!(
        file.unwrap_err().details,
        ["it is a prefix of other objects"]
    );
}

#[test]
fn only_the_pinned_version_is_downloaded() {
    let dir = tempfile::tempdir().unwrap();
    let url = url("s3://b/large");
    let store: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    let mut bytes = vec![1; RANGE_BYTES as usize];
    bytes.extend(b"the second range");
    runtime().unwrap().block_on(async {
        store.put(&url.key, bytes.clone().into()).await.unwrap();
        let content = pin::look_up(&*store, &url).await.unwrap();
        let FileLocation::Bucket(object) = content.location else {
            panic!("{content:?}")
        };

        let download = Download {
            object,
            size: content.size,
            to: dir.path().join("file"),
        };
        fs::write(&download.to, "").unwrap();
        let transfers = [Transfer {
            store: store.clone(),
            url: url.clone(),
            download: &download,
        }];
        run_all(&transfers).await.unwrap();
        assert!(fs::read(&download.to).unwrap() == bytes);

        store.put(&url.key, "new".into()).await.unwrap();
        let message = run_all(&transfers).await.unwrap_err().message;
        assert_eq!(
            message,
            "s3://b/large has changed since the run was submitted"
        );

        store.delete(&url.key).await.unwrap();
        let message = run_all(&transfers).await.unwrap_err().message;
        assert_eq!(
            message,
            "s3://b/large was deleted since the run was submitted"
        );
    });
}
