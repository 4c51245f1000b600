//! Tests with a folder. Those with a real S3 service are in `tests/tests/durability`.

mod services;

use std::{fs, path::Path};

use domain::{BucketLocation, BucketSettings, ClusterId};
use proptest::prelude::*;

use crate::{BucketError, Credentials, Key, Objects, Secrets, check_location, clusters};

const KEY: &str = "fpstore1-AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8";

fn location(url: &str) -> BucketLocation {
    BucketLocation {
        url: url.to_owned(),
        ..Default::default()
    }
}

fn open(folder: &Path, cluster: u128, owner: u128, key: &str) -> Objects {
    let settings = BucketSettings {
        location: location(folder.to_str().unwrap()),
        owner,
        ..Default::default()
    };
    let secrets = Secrets {
        key: Key::parse(key).unwrap(),
        credentials: Credentials::None,
    };

    Objects::open(ClusterId(cluster), &settings, &secrets).unwrap()
}

#[tokio::test]
async fn a_deletion_takes_broken_writes_and_spares_other_clusters() {
    let folder = tempfile::Builder::new()
        .prefix("a b%20#ü")
        .tempdir()
        .unwrap();
    let ours = open(folder.path(), 1, 1, KEY);
    let theirs = open(folder.path(), 2, 2, KEY);

    theirs.put("files/a/0", b"theirs").await.unwrap();
    ours.put("files/a/0", b"ours").await.unwrap();
    ours.put("files/ab/0", b"kept").await.unwrap();
    fs::write(
        folder.path().join(format!("{}/files/a/1#1", ClusterId(1))),
        "half",
    )
    .unwrap();

    ours.delete_folder("files/a").await.unwrap();
    ours.probe("files/b").await.unwrap();

    assert_eq!(ours.folders("files").await.unwrap(), ["ab"]);
    assert_eq!(ours.list("").await.unwrap()[0].name, "files/ab/0");
    assert_eq!(theirs.get("files/a/0").await.unwrap(), b"theirs");

    let found = clusters(
        &location(folder.path().to_str().unwrap()),
        &Credentials::None,
    )
    .await;
    assert_eq!(found.unwrap(), [ClusterId(1), ClusterId(2)]);
}

#[tokio::test]
async fn a_short_object_is_damaged() {
    let folder = tempfile::tempdir().unwrap();
    let objects = open(folder.path(), 1, 1, KEY);
    objects.put("short", b"").await.unwrap();

    for range in [0..100, 50..100] {
        assert_eq!(
            objects.get_encrypted("short", range).await,
            Err(BucketError::Damaged("short".into()))
        );
    }
    assert_eq!(
        objects.get("none").await,
        Err(BucketError::Missing("none".into()))
    );
}

#[tokio::test]
async fn only_the_last_claim_with_the_right_key_owns_the_objects() {
    let folder = tempfile::tempdir().unwrap();
    let first = open(folder.path(), 1, 1, KEY);
    assert_eq!(first.check_owner().await, Err(BucketError::Unclaimed));

    first.claim().await.unwrap();
    assert_eq!(first.check_owner().await, Ok(()));

    let stranger = open(folder.path(), 1, 1, &Key::generate().unwrap().to_text());
    assert_eq!(stranger.check_owner().await, Err(BucketError::WrongKey));

    open(folder.path(), 1, 2, KEY).claim().await.unwrap();
    assert_eq!(first.check_owner().await, Err(BucketError::TakenOver));
}

#[test]
fn malformed_locations_are_refused() {
    for url in ["s3://b", "s3://my.bucket/a/b/", "/mnt/store"] {
        assert_eq!(check_location(&location(url)), Ok(()), "{url}");
    }
    for url in [
        "",
        "store",
        "gs://b",
        "s3://",
        "s3://ann:secret@b",
        "s3://b/a/../c",
        "/mnt/../etc",
    ] {
        assert_eq!(
            check_location(&location(url)),
            Err(BucketError::BadLocation),
            "{url}"
        );
    }
    for endpoint in [
        "host:9000",
        "http://",
        "http://ann:secret@host",
        "http://host/a b",
    ] {
        let location = BucketLocation {
            endpoint: Some(endpoint.to_owned()),
            ..location("s3://b")
        };
        assert_eq!(
            check_location(&location),
            Err(BucketError::BadEndpoint),
            "{endpoint}"
        );
    }
}

proptest! {
    #[test]
    fn a_piece_opens_only_unchanged_and_in_its_place(content: Vec<u8>, offset: u64, place: prop::sample::Index) {
        let key = Key::parse(KEY).unwrap();
        let mut encrypted = key.encrypt("a", offset, &content).unwrap();

        prop_assert_eq!(key.open("a", offset, &encrypted).unwrap(), content);
        prop_assert!(key.open("b", offset, &encrypted).is_err());
        prop_assert!(key.open("a", offset ^ 1, &encrypted).is_err());
        prop_assert!(key.open("a", offset, &encrypted[..place.index(encrypted.len())]).is_err());

        *place.get_mut(&mut encrypted) ^= 1;
        prop_assert!(key.open("a", offset, &encrypted).is_err());
    }
}
