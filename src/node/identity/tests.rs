//! Tests of identities and tokens, with a case for each row of the recovery table in `mod.rs`.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::time::Duration;

use prost::Message;

use super::*;
use crate::data_dir::record;
use crate::recovery::phase::init;

const FILES: [&str; 5] = [CA_CERTIFICATE, CA_KEY, NODE_CERTIFICATE, NODE_KEY, NODE];

fn new_node() -> NodeRecord {
    NodeRecord {
        cluster_name: "c".into(),
        node_name: "n".into(),
        listen: "127.0.0.1:7946".into(),
        host: "h".into(),
        zone: "z".into(),
        capacity_bytes: 5,
        ..NodeRecord::default()
    }
}

fn init_in(path: &Path) -> Result<NodeRecord> {
    init(&DataDir::lock(path)?, &new_node())
}

#[test]
fn init_writes_an_identity_that_loads_and_that_only_its_owner_reads() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let made = init_in(&data).unwrap();
    let loaded = load(&data).unwrap();
    assert_eq!(loaded.record, made);
    assert_ne!(made.cluster, made.node);
    assert_eq!(
        fs::metadata(identity_dir(&data)).unwrap().mode() & 0o777,
        0o700
    );
    for name in FILES {
        assert_eq!(
            fs::metadata(identity_dir(&data).join(name)).unwrap().mode() & 0o777,
            0o600,
            "{name}"
        );
    }
    let shown = format!("{loaded:?}");
    assert!(!shown.contains("PRIVATE KEY"), "{shown}");
}

/// Creates a data directory with an identity, then applies `change` to the identity directory.
fn changed(change: impl FnOnce(&Path)) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    init_in(dir.path()).unwrap();
    change(&identity_dir(dir.path()));
    dir
}

#[track_caller]
fn refused<T>(row: &str, result: Result<T>, words: &[&str]) {
    let line = result
        .err()
        .unwrap_or_else(|| panic!("{row}: not refused"))
        .to_string();
    assert!(
        words.iter().all(|word| line.contains(word)) && !line.contains('\n'),
        "{row}: {line}"
    );
}

#[test]
fn a_crash_of_init_leaves_no_node_and_init_can_be_repeated() {
    for files in 0..=FILES.len() {
        let row = if files == 0 {
            "I1: nothing".to_owned()
        } else {
            format!("I2: {files} files of `identity.new`")
        };
        let dir = tempfile::tempdir().unwrap();
        let temp = dir.path().join("identity.new");
        if files > 0 {
            fs::create_dir(&temp).unwrap();
        }
        for name in &FILES[..files] {
            fs::write(temp.join(name), "half").unwrap();
        }
        assert!(!exists(dir.path()), "{row}");
        refused(&row, load(dir.path()), &["hamster init"]);
        let made = init_in(dir.path()).unwrap();
        assert_eq!(load(dir.path()).unwrap().record, made, "{row}");
        assert!(!temp.exists(), "{row}");
    }
}

#[test]
fn a_complete_identity_is_loaded_despite_leftover_files() {
    for row in ["I3: whole", "I4: with an `identity.new`"] {
        let dir = changed(|directory| {
            if row.starts_with("I4") {
                fs::create_dir(directory.with_extension("new")).unwrap();
            }
        });
        let record = load(dir.path()).unwrap().record;
        refused(
            row,
            init_in(dir.path()),
            &["already holds a node", "hamster serve"],
        );
        assert_eq!(load(dir.path()).unwrap().record, record, "{row}");
    }
}

/// Regression test: `init` and `quickstart` created a new node over the data of a node whose identity was lost.
#[test]
fn a_lost_identity_is_not_replaced_over_its_data() {
    for name in ["cores", "raft", "meta", "core-00"] {
        let row = format!(
            "{}identity lost beside {name}",
            if name == "cores" { "I5: " } else { "" }
        );
        let dir = changed(|directory| fs::remove_dir_all(directory).unwrap());
        fs::create_dir(dir.path().join(name)).unwrap();
        refused(
            &row,
            load(dir.path()),
            &["identity directory is missing", "hamster recover"],
        );
        refused(
            &row,
            init_in(dir.path()),
            &["identity directory is missing", "another --data-dir"],
        );
        assert!(!exists(dir.path()), "{row}");
    }
}

#[test]
fn a_damaged_identity_is_loaded_or_can_be_salvaged() {
    type Change = fn(&Path);
    let changes: [(&str, Change); 6] = [
        ("I8: of another node", |path| {
            let other = changed(|_| {});
            let name = path.file_name().unwrap();
            fs::copy(identity_dir(other.path()).join(name), path).unwrap();
        }),
        ("unreadable", |path| {
            fs::remove_file(path).unwrap();
            // Reading the first page of this file fails with EIO.
            std::os::unix::fs::symlink("/proc/self/mem", path).unwrap();
        }),
        ("I6: missing", |path| fs::remove_file(path).unwrap()),
        ("I7: empty", |path| fs::write(path, "").unwrap()),
        ("cut", |path| {
            let bytes = fs::read(path).unwrap();
            fs::write(path, &bytes[..bytes.len() / 2]).unwrap();
        }),
        ("changed", |path| {
            let mut bytes = fs::read(path).unwrap();
            // Change one letter in the body of the PEM text or record, and keep the line structure.
            let at = bytes.len() / 2;
            bytes[at] = if bytes[at] == b'A' { b'B' } else { b'A' };
            fs::write(path, bytes).unwrap();
        }),
    ];
    for name in FILES {
        for (row, change) in changes {
            let row = format!("{row}: {name}");
            let dir = changed(|_| {});
            let record = load(dir.path()).unwrap().record;
            change(&identity_dir(dir.path()).join(name));
            refused(&row, init_in(dir.path()), &["already holds a node"]);
            if ![CA_KEY, NODE].contains(&name) {
                refused(
                    &row,
                    load(dir.path()),
                    &["identity/", "run `hamster recover --force`"],
                );
                let salvaged = salvage(dir.path()).unwrap().unwrap();
                save(dir.path(), &salvaged).unwrap();
            }
            let loaded = load(dir.path()).unwrap();
            assert_eq!(loaded.record, record, "{row}");
            assert_eq!(loaded.ca.is_none(), name == CA_KEY, "{row}");
        }
    }
}

/// I16: each of the two files mends the other.
#[test]
fn the_node_record_is_lost_only_together_with_its_copy() {
    let dir = changed(|_| {});
    let data = DataDir::lock(dir.path()).unwrap();
    let record = load(dir.path()).unwrap().record;
    let damage = |name| fs::write(identity_dir(dir.path()).join(name), "").unwrap();
    for name in [NODE, NODE_COPY, NODE] {
        damage(name);
        assert_eq!(load_and_repair(&data).unwrap().record, record);
    }
    damage(NODE);
    damage(NODE_COPY);
    refused("both", load(dir.path()), &[raft::RESTORE_ADVICE]);
    assert!(salvage(dir.path()).unwrap().is_none());
    create(&data, record.clone()).unwrap();
    assert_eq!(load(dir.path()).unwrap().record, record);
}

/// I17: the update had not been reported as complete.
#[test]
fn a_damaged_update_is_ignored() {
    let dir = changed(|directory| files::create_secret(&directory.join("update"), b"x").unwrap());
    load(dir.path()).unwrap();
}

#[test]
fn an_identity_readable_by_others_or_not_a_directory_is_refused() {
    for name in [CA_KEY, NODE_KEY, NODE] {
        let row = format!("{}{name}", if name == NODE { "I9: " } else { "" });
        let dir = changed(|directory| {
            fs::set_permissions(directory.join(name), fs::Permissions::from_mode(0o640)).unwrap()
        });
        refused(&row, load(dir.path()), &[name, "chmod 600"]);
    }
    let dir = changed(|directory| {
        fs::remove_dir_all(directory).unwrap();
        fs::write(directory, "").unwrap();
    });
    refused(
        "I10: not a directory",
        load(dir.path()),
        &["is not a directory", "move it away"],
    );
}

#[test]
fn the_node_record_format_is_stable() {
    let record = NodeRecord {
        cluster: vec![1; 16],
        node: vec![2; 16],
        cluster_name: "c".into(),
        node_name: "n".into(),
        listen: "127.0.0.1:7946".into(),
        host: "h".into(),
        zone: "z".into(),
        capacity_bytes: 300,
        created_unix_ms: 1,
        number: 0,
        advertise: String::new(),
        members: BTreeMap::new(),
        timeline: 0,
    };
    let golden = concat!(
        "484d53526e6f64650100000045000000",
        "CRCCRCCR",
        "0a1001010101010101010101010101010101",
        "121002020202020202020202020202020202",
        "1a0163",
        "22016e",
        "2a0e3132372e302e302e313a37393436",
        "320168",
        "3a017a",
        "40ac02",
        "4801"
    );
    let bytes = record::encode(NODE_RECORD, &record);
    let crc = hex::encode(&bytes[16..20]);
    assert_eq!(hex::encode(&bytes), golden.replace("CRCCRCCR", &crc));
    assert_eq!(
        record::decode::<NodeRecord>(NODE_RECORD, &bytes, Path::new("node")).unwrap(),
        record
    );
    assert_eq!(
        record.number(),
        1,
        "old records of a cluster's first node have no number"
    );

    let later = NodeRecord {
        number: 3,
        advertise: "a".into(),
        members: [(1, MemberRecord::default())].into(),
        ..NodeRecord::default()
    };
    assert_eq!(hex::encode(later.encode_to_vec()), "50035a01616a020801");
}

/// Returns a node that is joining the cluster of `member`, and the certificate issued to it.
fn admitted<'a>(data: &'a DataDir, member: &Identity) -> (Applicant<'a>, String) {
    let record = NodeRecord {
        cluster: member.record.cluster.clone(),
        ..new_node()
    };
    let mut applicant = Applicant::new(data, &record).unwrap();
    let key = requested_key(&applicant.signing_request().unwrap()).unwrap();
    applicant.record.number = 2;
    let certificate = member
        .ca
        .as_ref()
        .unwrap()
        .certify(applicant.record.node_id(), &key)
        .unwrap();
    (applicant, certificate)
}

#[test]
fn a_joining_node_keeps_its_id_and_key_across_crashes() {
    let cluster = changed(|_| {});
    let member = load(cluster.path()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::lock(dir.path()).unwrap();
    let (applicant, certificate) = admitted(&data, &member);
    let first = applicant.record;
    // Simulate a crash while the response is stored: after each file, and while writing the next.
    let joining = joining_dir(dir.path());
    for (name, bytes) in [
        (CA_CERTIFICATE, member.ca_certificate.as_bytes()),
        (NODE_CERTIFICATE, certificate.as_bytes()),
        (NODE, &record::encode(NODE_RECORD, &first)),
    ] {
        fs::write(joining.join(format!("{name}.new")), "half").unwrap();
        refused(
            "I11: join requested, and maybe admitted",
            load(dir.path()),
            &["no node in"],
        );
        let (again, same) = admitted(&data, &member);
        assert_eq!(
            (&again.record.node, &same),
            (&first.node, &certificate),
            "{name}"
        );
        files::replace_atomically(&joining.join(name), bytes).unwrap();
    }
    let (applicant, certificate) = admitted(&data, &member);
    applicant
        .finish(
            certificate,
            member.ca_certificate,
            &member.ca.unwrap().key(),
        )
        .unwrap();
    let joined = load(dir.path()).unwrap();
    assert_eq!(
        (joined.record.node_id(), joined.record.number()),
        (first.node_id(), 2)
    );
    assert!(joined.ca.is_some());
    fs::remove_file(identity_dir(dir.path()).join(CA_KEY)).unwrap();
    assert!(load(dir.path()).unwrap().ca.is_none(), "I13: no `ca.key`");
    assert!(!joining.exists());
    refused(
        "joined",
        Applicant::new(&data, &first).map(drop),
        &["already holds a node"],
    );
}

#[test]
fn an_unfinished_join_is_discarded_if_damaged_or_for_another_cluster() {
    let clusters = [changed(|_| {}), changed(|_| {})].map(|dir| load(dir.path()).unwrap());
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::lock(dir.path()).unwrap();
    let node = |cluster| admitted(&data, cluster).0.record.node;
    let first = node(&clusters[0]);
    let second = node(&clusters[1]);
    assert_ne!(first, second, "I12: another cluster");
    fs::write(joining_dir(dir.path()).join(NODE_KEY), "rubbish").unwrap();
    assert_ne!(second, node(&clusters[1]), "damaged");
    init(&data, &new_node()).unwrap();
    assert!(!joining_dir(dir.path()).exists());
}

#[test]
fn an_invalid_join_response_is_not_stored() {
    let clusters = [changed(|_| {}), changed(|_| {})].map(|dir| load(dir.path()).unwrap());
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::lock(dir.path()).unwrap();
    let (applicant, certificate) = admitted(&data, &clusters[0]);
    let key = |cluster: usize| clusters[cluster].ca.as_ref().unwrap().key();
    refused(
        "another CA",
        applicant.finish(certificate, clusters[1].ca_certificate.clone(), &key(1)),
        &["invalid"],
    );
    let (applicant, _) = admitted(&data, &clusters[0]);
    let certificate = clusters[0].node_certificate.clone();
    let ca = clusters[0].ca_certificate.clone();
    refused(
        "another node's certificate",
        applicant.finish(certificate, ca, &key(0)),
        &["invalid"],
    );
    assert!(!exists(dir.path()));
}

#[test]
fn a_new_advertised_address_is_stored() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::lock(dir.path()).unwrap();
    let mut record = init(&data, &new_node()).unwrap();
    fs::write(identity_dir(dir.path()).join("node.new"), "I14: half").unwrap();
    assert_eq!(load(dir.path()).unwrap().record, record);
    let listen = record.listen_address();
    let address = "node.example:1";
    assert_eq!(record.advertised(listen), listen.to_string());
    record.advertise = address.to_owned();
    save(
        dir.path(),
        &Identity {
            record,
            ..load(dir.path()).unwrap()
        },
    )
    .unwrap();
    assert_eq!(load(dir.path()).unwrap().record.advertised(listen), address);
}

#[test]
fn a_truncated_altered_or_foreign_token_is_refused() {
    let cluster = changed(|_| {});
    let member = load(cluster.path()).unwrap();
    let ca = member.ca.as_ref().unwrap();
    let issue =
        |address: &str| Token::issue(&member, address.to_owned(), Duration::from_secs(60)).unwrap();
    let text = issue("host:1");
    assert_eq!(Token::verify(&text, ca).unwrap().address, "host:1");
    assert_eq!(
        Token::parse(&format!(" {text}\n")).unwrap().ca_fingerprint,
        ca.fingerprint
    );
    assert_ne!(
        Token::parse(&text).unwrap().id,
        Token::parse(&issue("host:1")).unwrap().id
    );
    for end in 0..text.len() {
        refused("cut", Token::parse(&text[..end]), &["whole line"]);
    }
    for at in 0..text.len() {
        let mut changed = text.clone().into_bytes();
        changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
        refused(
            "changed",
            Token::parse(std::str::from_utf8(&changed).unwrap()),
            &["whole line"],
        );
    }
    let other = changed(|_| {});
    let other = load(other.path()).unwrap().ca.unwrap();
    refused(
        "another cluster's",
        Token::verify(&text, &other),
        &["another cluster"],
    );
}

/// I15: a crash after any of the files of an update was replaced.
#[test]
fn an_interrupted_update_loads_as_the_new_identity() {
    use raft::state::record::CaPhase;
    let dir = tempfile::tempdir().unwrap();
    init(&DataDir::lock(dir.path()).unwrap(), &new_node()).unwrap();
    let old = load(dir.path()).unwrap();
    let directory = identity_dir(dir.path());
    let ca = Ca::generate(old.record.cluster_id()).unwrap();
    let new = old
        .after(CaPhase::Trust, &ca)
        .and_then(|trusting| trusting.after(CaPhase::Reissue, &ca))
        .unwrap();
    for name in [CA_CERTIFICATE, CA_KEY, NODE_CERTIFICATE] {
        save(dir.path(), &old).unwrap();
        let obstacle = directory.join(format!("{name}.new"));
        fs::create_dir(&obstacle).unwrap();
        assert!(save(dir.path(), &new).is_err());
        let loaded = load(dir.path()).unwrap();
        assert_eq!(
            (loaded.ca_certificate, loaded.node_certificate),
            (new.ca_certificate.clone(), new.node_certificate.clone())
        );
        fs::remove_dir(&obstacle).unwrap();
    }
    assert_eq!(
        new.trusted().collect::<Vec<_>>(),
        [&ca.certificate, &old.ca_certificate]
    );
    assert_eq!(
        new.after(CaPhase::Drop, &ca).unwrap().ca_certificate,
        ca.certificate
    );
    assert_eq!(new.public_key(), old.public_key());
}
