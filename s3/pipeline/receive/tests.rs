//! Tests of uploads whose body does not match its declared digest, against an in-process node.

use engine::io::begin_request;

use crate::test_support::{Client, on_a_node};

/// The MD5 of an empty body.
const OTHER_MD5: (&str, &str) = ("content-md5", "1B2M2Y8AsgTpgAmY7PhCfg==");

#[test]
fn a_large_body_that_does_not_match_its_digest_leaves_nothing_behind() {
    on_a_node(async |service, address| {
        let mut client = Client::connect(address).await;
        let body = "x".repeat(500_000);
        let segments = || {
            service
                .shard_store
                .homes()
                .next()
                .unwrap()
                .segments()
                .clone()
        };
        // A lone body is hashed as it arrives; with concurrent requests, its tail is hashed after
        // it is stored.
        for others in [0, 5] {
            let _others: Vec<_> = (0..others).map(|_| begin_request()).collect();
            let (head, refused) = client.request("PUT /bucket/key", &[OTHER_MD5], &body).await;
            assert!(
                head.starts_with("HTTP/1.1 400 ") && refused.contains("<Code>BadDigest</Code>"),
                "{refused}"
            );
            assert_eq!(segments().stats().extent_live_bytes, 0);
            assert_eq!(segments().disk().orphan_events(), 0);
            assert!(
                client
                    .request("GET /bucket/key", &[], "")
                    .await
                    .0
                    .starts_with("HTTP/1.1 404 ")
            );
        }
        assert!(
            client
                .request("PUT /bucket/key", &[], &body)
                .await
                .0
                .starts_with("HTTP/1.1 200 ")
        );
        assert_eq!(client.request("GET /bucket/key", &[], "").await.1, body);
    });
}
