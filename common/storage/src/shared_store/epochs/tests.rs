//! Takeovers of a store in memory.

use dagmar_types::namespace::Namespace;

use super::*;

fn claim(cluster: u128) -> EpochClaim {
    EpochClaim {
        cluster: ClusterId(cluster),
        host: format!("host-{cluster}"),
        time: WallTime(7),
    }
}

fn lease(store: &SharedStore, cluster: u128) -> Arc<StoreLease> {
    StoreLease::new(store.clone(), move || Some(claim(cluster)))
}

async fn names(store: &SharedStore, directory: &str) -> Vec<String> {
    store.list_after(directory, "").await.unwrap()
}

#[tokio::test]
async fn late_writes_of_older_epochs_stay_invisible_through_later_takeovers() {
    let store = SharedStore::open("memory:").unwrap();
    let team = Namespace::parse("ml").unwrap();
    let owner = |cluster| lease(&store, cluster).store().for_namespace(&team);
    let unfenced = store.for_namespace(&team);
    owner(1).put_bytes("history/a", vec![1]).await.unwrap();

    store.take_over(&claim(2)).await.unwrap();
    owner(2).put_bytes("history/b", vec![2]).await.unwrap();
    unfenced.put_bytes("history/b", vec![1]).await.unwrap();
    unfenced.put_marker("history/late").await.unwrap();

    // The takeover by cluster 3 is interrupted after its claim.
    store.claim_if_absent(2, &claim(3)).await.unwrap();
    store.take_over(&claim(4)).await.unwrap();
    unfenced.put_marker("history/later.e1").await.unwrap();

    let reader = store.read_only().await.unwrap().for_namespace(&team);
    assert_eq!(names(&reader, "history").await, ["a", "b"]);
    assert_eq!(reader.get_bytes("history/b").await.unwrap(), [2]);
    assert!(reader.remove_file("history/b").await.is_err());
    assert!(reader.put_marker("blobs/c").await.is_err());

    owner(4).remove_file("history/b").await.unwrap();
    assert_eq!(names(&owner(4), "history").await, ["a"]);
}

#[tokio::test]
async fn a_superseded_cluster_can_neither_write_nor_delete() {
    let store = SharedStore::open("memory:").unwrap();
    store.put_marker("blobs/a").await.unwrap();
    // The old cluster knows its epoch, but has no fresh lease.
    let old = lease(&store, 1);
    assert_eq!(old.epoch().await, Ok(0));
    store.take_over(&claim(2)).await.unwrap();

    assert!(old.store().remove_file("blobs/a").await.is_err());
    assert!(old.store().put_marker("results/a").await.is_err());
    assert_eq!(names(&store, "blobs").await, ["a"]);
    assert!(old.hold().await.details[0].contains("host-2"));
    assert!(lease(&store, 1).check_for_loss().await.is_some());
}

#[tokio::test]
async fn one_of_two_concurrent_takeovers_wins() {
    let store = SharedStore::open("memory:").unwrap();
    let claims = [claim(1), claim(2)];
    let (first, second) = tokio::join!(store.take_over(&claims[0]), store.take_over(&claims[1]));
    assert_ne!(first.is_ok(), second.is_ok());
}

#[tokio::test]
async fn a_store_with_backups_needs_a_takeover_and_late_backups_can_be_erased() {
    let store = SharedStore::open("memory:").unwrap();
    store.put_marker("backups/old").await.unwrap();
    assert!(lease(&store, 1).check_for_loss().await.is_some());

    store.take_over(&claim(1)).await.unwrap();
    store.put_marker("backups/late").await.unwrap();
    lease(&store, 1).remove_ignored_backups().await.unwrap();
    assert_eq!(names(&store, BACKUPS_DIR).await, ["old"]);
}

#[tokio::test]
async fn a_cluster_stops_if_the_server_lets_its_claim_be_replaced() {
    let store = SharedStore::open("memory:").unwrap();
    let first = lease(&store, 1);
    assert_eq!(first.check_for_loss().await, None);
    let other = encode(EnvelopeKind::EpochClaim, &claim(2));
    store.put_bytes(&claim_name(0), other).await.unwrap();
    assert!(first.check_for_loss().await.is_some());
}

#[tokio::test]
async fn the_records_match_their_golden_files() {
    let store = SharedStore::open("memory:").unwrap();
    let bytes = encode(EnvelopeKind::EpochClaim, &claim(1));
    let golden = dagmar_support::golden::frozen("epoch-claim-v1.bin", &bytes);
    store.put_bytes(&claim_name(1), golden).await.unwrap();
    assert_eq!(store.read_claim(1).await, Ok(claim(1)));

    let inherited = SortedMap::from([("history/a".to_owned(), 0_u64)]);
    let bytes = encode(EnvelopeKind::EpochInheritance, &inherited);
    let golden = dagmar_support::golden::frozen("epoch-inheritance-v1.bin", &bytes);
    store.put_bytes(&inherited_name(1), golden).await.unwrap();
    assert_eq!(store.view_of(1).await.unwrap().inherited, inherited);
}
