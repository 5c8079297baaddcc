//! Tests that the commands and nodes of other releases handle today's backup files safely.

use std::sync::Arc;

use bytes::Bytes;
use gogate_cluster::{
    Backup, PortableBackup,
    state::{RecordWrite, SealedBackup, Table, Version},
    storage::codec,
};
use gogate_consumers::{Catalog, ConsumerChange, ConsumerState, ConsumerUpdate, Key};

use crate::harness::{TIMEOUT, node_fixtures};

fn backup_with_records(versions: u64) -> Backup {
    let version = |version| {
        Arc::new(Version {
            version,
            content: "{}".into(),
            sha256: "ab".into(),
            by: "a test".into(),
            at_ms: 7,
        })
    };
    Backup {
        cluster: "demo".into(),
        cluster_uuid: "5eed".into(),
        node: "n1".into(),
        made_at_ms: 1,
        index: 9,
        instances: Vec::new(),
        versions: (1..=versions).map(version).collect(),
        sealed: Some(SealedBackup { key: 7, wraps: Vec::new(), values: vec![("a".into(), "b".into())] }),
        checks: Vec::new(),
        consul: Vec::new(),
        records: vec![RecordWrite::put(Table::Sites, "shop", "{}")],
        consumers: Catalog::default(),
    }
}

fn portable_file(backup: &Backup, attachment: &[u8]) -> Vec<u8> {
    let chunks = attachment.chunks(100_000).map(|chunk| Ok(Bytes::copy_from_slice(chunk)));
    let file = PortableBackup::new(backup, chunks, attachment.len() as u64).ok().unwrap();
    let announced = file.file_bytes();
    let bytes = file.map(Result::unwrap).collect::<Vec<_>>().concat();
    assert_eq!(bytes.len() as u64, announced);
    bytes
}

/// Frames `body` as every release does.
fn file_with_version(version: u8, body: &[u8]) -> Vec<u8> {
    let mut file = [&b"gogatebk"[..], &[version], &(body.len() as u64).to_le_bytes(), body].concat();
    file.extend(crc32c::crc32c(&file).to_le_bytes());
    file
}

fn body_of(file: &[u8]) -> &[u8] {
    &file[17..file.len() - 4]
}

/// Applies the rule of releases 0.1.0 and 0.2.0, which is the strictest.
fn decode_as_first_release(file: &[u8]) -> Backup {
    assert!(file == file_with_version(1, body_of(file)) && body_of(file)[0] == 2);
    codec::decode("a backup", body_of(file)).unwrap()
}

#[test]
fn a_portable_file_is_complete_and_valid_for_the_first_release() {
    for (versions, attachment_bytes) in [(0, 0), (1, 1), (2, 2), (1, 3), (1, 500_000)] {
        let backup = backup_with_records(versions);
        let attachment: Vec<u8> = (0..attachment_bytes).map(|number| (number % 251) as u8).collect();
        let file = portable_file(&backup, &attachment);
        assert_eq!(decode_as_first_release(&file).versions.last().unwrap().version, versions);
        let (decoded, chunks) = Backup::decode_with_attachment(&file).unwrap();
        assert_eq!(decoded, backup);
        assert!(chunks.into_iter().flatten().map(Result::unwrap).collect::<Vec<_>>().concat() == attachment);
    }
    let plain = Backup { sealed: None, records: Vec::new(), ..backup_with_records(1) };
    assert_eq!(portable_file(&plain, &[]), plain.encode());
    assert!(PortableBackup::new(&plain, std::iter::empty(), 192 << 20).is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_sees_only_a_part_of_a_portable_file_refuses_it() {
    let fixtures = node_fixtures(1);
    let node = fixtures[0].start(&fixtures).await.unwrap();
    for versions in 0..3 {
        let part = decode_as_first_release(&portable_file(&backup_with_records(versions), &[]));
        let refusal = node.restore(part, true, TIMEOUT).await.unwrap_err().to_string();
        assert!(refusal.contains("start again"), "{refusal}");
    }
    node.shutdown().await;
}

#[test]
fn a_file_of_a_later_release_can_be_verified_but_not_restored() {
    // A later release appends to the newest layout, which this release writes only for state such as tagged addresses.
    let mut details = gogate_cluster::state::ConsulDetails::default();
    details.tagged_addresses.service.insert("wan".into(), ("192.0.2.1".into(), 80));
    let backup = Backup { consul: vec![("a".into(), details.into())], ..backup_with_records(1) };
    let file = file_with_version(200, &[body_of(&backup.encode()), b"new state"].concat());
    assert_eq!(Backup::decode_known_state(&file), Ok(backup));
    assert!(Backup::decode(&file).unwrap_err().contains("its version is 200"));
}

#[test]
fn a_backup_contains_revocations_even_without_consumers() {
    let keys = vec![Key { id: 1, sha256: [1; 32], created_s: 0, expires_ms: u64::MAX }];
    let updates = vec![ConsumerUpdate { name: "ann".into(), keys, ..ConsumerUpdate::default() }];
    let mut state = ConsumerState::default();
    for change in [
        ConsumerChange::Put { updates, document_version: 0 },
        ConsumerChange::RevokeKey("ann".into(), 1),
        ConsumerChange::Delete("ann".into()),
    ] {
        state.apply(change, Some(0)).unwrap();
    }
    let backup = Backup { records: Vec::new(), consumers: state.catalog().clone(), ..backup_with_records(1) };
    assert_eq!(Backup::decode(&backup.encode()), Ok(backup));
}
