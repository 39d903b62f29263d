use super::*;
use crate::test_support::head;

/// 32 bytes in base64, and the base64 of their MD5.
const KEY: &str = "pO3upElrwuEXSoFwCfnZPdSsmt/xWeFa0N9KgDijwVs=";
const KEY_MD5: &str = "DWygnHRtgiJ77HCm+1rvHw==";

fn key_headers(algorithm: &str, key: &str, md5: &str) -> String {
    [
        (OBJECT_KEY_HEADERS.algorithm, algorithm),
        (OBJECT_KEY_HEADERS.key, key),
        (OBJECT_KEY_HEADERS.md5, md5),
    ]
    .into_iter()
    .filter(|(_, value)| !value.is_empty())
    .map(|(name, value)| format!("{name}: {value}\r\n"))
    .collect()
}

fn sent(headers: &str, key_allowed: bool) -> Result<Option<CustomerKey>, Code> {
    CustomerKey::from_head(&head(headers), &OBJECT_KEY_HEADERS, key_allowed)
        .map_err(|error| error.code())
}

#[test]
fn a_client_key_must_be_complete_valid_and_sent_securely() {
    let good = key_headers("AES256", KEY, KEY_MD5);
    assert_eq!(sent(&good, true).unwrap().unwrap().md5, KEY_MD5);
    assert!(sent("", false).unwrap().is_none());
    assert_eq!(sent(&good, false).err(), Some(Code::InvalidRequest));
    let short = "c2hvcnQ=";
    for (algorithm, key, md5, code) in [
        ("", KEY, KEY_MD5, Code::InvalidArgument),
        ("AES256", "", KEY_MD5, Code::InvalidArgument),
        ("AES256", KEY, "", Code::InvalidArgument),
        (
            "AES128",
            KEY,
            KEY_MD5,
            Code::InvalidEncryptionAlgorithmError,
        ),
        ("AES256", short, KEY_MD5, Code::InvalidArgument),
        ("AES256", "no base64", KEY_MD5, Code::InvalidArgument),
        (
            "AES256",
            KEY,
            "AAAAAAAAAAAAAAAAAAAAAA==",
            Code::InvalidArgument,
        ),
        ("AES256", KEY, "x", Code::InvalidArgument),
    ] {
        assert_eq!(
            sent(&key_headers(algorithm, key, md5), true).err(),
            Some(code),
            "{algorithm} {key} {md5}"
        );
    }
}

#[test]
fn only_supported_encryption_methods_are_accepted() {
    let wanted = |headers: &str, has_customer_key, encrypts| {
        check_requested(&head(headers), has_customer_key, encrypts).map_err(|error| error.code())
    };
    let method = |name: &str| format!("{METHOD}: {name}\r\n");
    assert_eq!(wanted("", false, false), Ok(()));
    assert_eq!(wanted("", true, false), Ok(()));
    assert_eq!(wanted(&method("AES256"), false, true), Ok(()));
    assert_eq!(
        wanted(&method("AES256"), false, false),
        Err(Code::NotImplemented)
    );
    assert_eq!(
        wanted(&method("AES256"), true, true),
        Err(Code::InvalidArgument)
    );
    assert_eq!(
        wanted(&method("aws:kms"), true, true),
        Err(Code::InvalidArgument)
    );
    assert_eq!(
        wanted(&method("aws:kms"), false, true),
        Err(Code::NotImplemented)
    );
    assert_eq!(
        wanted(&method("aes:kms"), false, true),
        Err(Code::InvalidArgument)
    );
    let id = "x-amz-server-side-encryption-aws-kms-key-id: 1\r\n";
    assert_eq!(wanted(id, false, true), Err(Code::InvalidArgument));
    assert_eq!(
        wanted(&(method("AES256") + id), false, true),
        Err(Code::InvalidArgument)
    );
}

#[test]
fn an_object_is_read_with_its_own_key_only() {
    let key = sent(&key_headers("AES256", KEY, KEY_MD5), true)
        .unwrap()
        .unwrap();
    let other = CustomerKey {
        key: Box::new(WrappingKey::new(&[1; KEY_BYTES])),
        md5: String::new(),
    };
    let object = |key: Option<WrappedKey>| {
        let blob = BlobRecord {
            key: key.map(Box::new),
            ..BlobRecord::default()
        };
        VersionRecord {
            blobs: vec![blob],
            ..VersionRecord::default()
        }
    };
    let check = |version: &VersionRecord, sent: Option<&CustomerKey>| {
        check_customer_key(version, sent).map_err(|error| error.code())
    };
    let plain = object(None);
    let by_master = object(Some(WrappedKey {
        by: 7,
        ..WrappedKey::default()
    }));
    for version in [&plain, &by_master, &VersionRecord::default()] {
        assert_eq!(check(version, None), Ok(()));
        assert_eq!(check(version, Some(&key)), Err(Code::InvalidRequest));
    }
    let by_client = object(Some(WrappedKey {
        by: key.fingerprint(),
        by_client: true,
        ..WrappedKey::default()
    }));
    assert_eq!(check(&by_client, Some(&key)), Ok(()));
    assert_eq!(check(&by_client, Some(&other)), Err(Code::AccessDenied));
    assert_eq!(check(&by_client, None), Err(Code::InvalidRequest));
    let upload = |needed: Option<u64>, sent: Option<&CustomerKey>| {
        check_upload_key(needed, sent).map_err(|error| error.code())
    };
    assert_eq!(upload(Some(key.fingerprint()), Some(&key)), Ok(()));
    assert_eq!(upload(None, None), Ok(()));
    for (needed, sent) in [(Some(1), Some(&key)), (Some(1), None), (None, Some(&key))] {
        assert_eq!(upload(needed, sent), Err(Code::InvalidRequest));
    }
}

#[test]
fn a_data_key_is_rewrapped_with_the_new_master_key() {
    let ring = Arc::new(KeyRing::new(
        [1, 2]
            .map(|byte| WrappingKey::new(&[byte; KEY_BYTES]))
            .to_vec(),
    ));
    let [old, new]: [u64; 2] = ring.fingerprints().collect::<Vec<_>>().try_into().unwrap();
    let id = DataId([7; 16]);
    let (_, key) = new_data_key(&ring, Some(old), None, id).unwrap().unwrap();
    let mut blob = BlobRecord {
        data_id: id.0.into(),
        key: Some(key),
        ..BlobRecord::default()
    };
    let unwraps = |blob: &BlobRecord, ring: &Arc<KeyRing>| {
        KeyResolver::new(ring, None).data_key(blob).is_ok()
    };
    assert!(unwraps(&blob, &ring));
    rewrap(&ring, new, &mut blob);
    assert_eq!(blob.key.as_ref().and_then(|key| key.master()), Some(new));
    let [only_old, only_new] =
        [1, 2].map(|byte| Arc::new(KeyRing::new(vec![WrappingKey::new(&[byte; KEY_BYTES])])));
    assert!(unwraps(&blob, &only_new) && !unwraps(&blob, &only_old));
    assert_eq!(
        new_data_key(&only_old, Some(new), None, id)
            .err()
            .unwrap()
            .code(),
        Code::ServiceUnavailable
    );
    // Rewrapping needs both master keys; otherwise the record is unchanged.
    let before = blob.clone();
    rewrap(&only_new, old, &mut blob);
    assert!(blob == before);
}
