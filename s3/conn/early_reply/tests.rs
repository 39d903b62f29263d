//! Tests of early replies to queued copies, against an in-process node. In unit tests
//! [`DEFERRED_AFTER`] is zero.

use std::rc::Rc;

use engine::io::Permit;
use engine::limits::{COPY_CONCURRENCY, SMALL_BLOB_BYTES, SMALL_COPY_CONCURRENCY};

use super::*;
use crate::test_support::{Client, on_a_node};

const DECLARED: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";
const FROM_SOURCE: &[(&str, &str)] = &[("x-amz-copy-source", "/bucket/src")];

/// Acquires all permits for small copies, so that the next small copy waits.
async fn take_permits(service: &Rc<Service>) -> Vec<Permit> {
    let mut permits = Vec::new();
    for _ in 0..SMALL_COPY_CONCURRENCY {
        permits.push(service.shard_store.copy_permit(1).await);
    }
    permits
}

/// Receives the head, the XML declaration and three keepalives of an early reply.
async fn expect_keepalives(client: &mut Client) {
    let head = client.head().await;
    assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
    assert!(
        head.contains("Transfer-Encoding: chunked\r\n") && !head.contains("Content-Length"),
        "{head}"
    );
    assert_eq!(client.chunk().await, DECLARED);
    for _ in 0..3 {
        assert_eq!(client.chunk().await, " ");
    }
}

#[test]
fn a_long_copy_sends_white_space_and_then_its_document() {
    on_a_node(async |service, address| {
        let mut client = Client::connect(address).await;
        client.request("PUT /bucket/src", &[], "source").await;
        let permits = take_permits(&service).await;
        client.send("PUT /bucket/dst", FROM_SOURCE, "").await;
        expect_keepalives(&mut client).await;
        drop(permits);
        let document = client.chunks().await;
        assert!(
            document.trim_start().starts_with("<CopyObjectResult"),
            "{document}"
        );
        assert_eq!(
            client.request("GET /bucket/dst", &[], "").await.1,
            "source",
            "the connection is reusable"
        );
    });
}

#[test]
fn a_long_copy_reports_its_error_in_the_body() {
    on_a_node(async |service, address| {
        let mut client = Client::connect(address).await;
        let mut other = Client::connect(address).await;
        client.request("PUT /bucket/src", &[], "source").await;
        let permits = take_permits(&service).await;
        client.send("PUT /bucket/dst", FROM_SOURCE, "").await;
        expect_keepalives(&mut client).await;
        other.request("DELETE /bucket/src", &[], "").await;
        drop(permits);
        let document = client.chunks().await;
        assert!(
            document
                .trim_start()
                .starts_with("<Error><Code>NoSuchKey</Code>"),
            "{document}"
        );
        let (head, _) = client.request("GET /bucket/dst", &[], "").await;
        assert!(head.starts_with("HTTP/1.1 404 "), "{head}");
    });
}

#[test]
fn an_http_1_0_client_gets_white_space_without_chunks_and_the_end_of_the_connection() {
    on_a_node(async |service, address| {
        let mut client = Client::connect(address).await;
        client.request("PUT /bucket/src", &[], "source").await;
        let permits = take_permits(&service).await;
        let mut old = Client::connect(address).await.with_http_1_0();
        old.send("PUT /bucket/dst", FROM_SOURCE, "").await;
        let head = old.head().await;
        assert!(
            head.contains("Connection: close\r\n") && !head.contains("Transfer-Encoding"),
            "{head}"
        );
        drop(permits);
        let body = old.read_to_end().await;
        let document = body.strip_prefix(DECLARED).unwrap().trim_start();
        assert!(document.starts_with("<CopyObjectResult"), "{body}");
    });
}

#[test]
fn parts_are_deferred_like_copies_and_completions_keep_their_status() {
    on_a_node(async |service, address| {
        let mut client = Client::connect(address).await;
        client.request("PUT /bucket/src", &[], "source").await;
        let (_, created) = client.request("POST /bucket/whole?uploads=", &[], "").await;
        let upload = created
            .split_once("<UploadId>")
            .unwrap()
            .1
            .split_once('<')
            .unwrap()
            .0;
        let permits = take_permits(&service).await;
        client
            .send(
                &format!("PUT /bucket/whole?partNumber=1&uploadId={upload}"),
                FROM_SOURCE,
                "",
            )
            .await;
        expect_keepalives(&mut client).await;
        drop(permits);
        let copied = client.chunks().await;
        assert!(
            copied.trim_start().starts_with("<CopyPartResult"),
            "{copied}"
        );
        // An ETag that no part has, then the MD5 of "source".
        for (etag, status, expected) in [
            (
                "00000000000000000000000000000000",
                400,
                "<Error><Code>InvalidPart</Code>",
            ),
            (
                "36cd38f49b9afa08222c0dc9ebfe35eb",
                200,
                "<CompleteMultipartUploadResult",
            ),
        ] {
            let part = format!("<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>");
            let list = format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>");
            let (head, document) = client
                .request(&format!("POST /bucket/whole?uploadId={upload}"), &[], &list)
                .await;
            assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{head}");
            let document = document.strip_prefix(DECLARED).unwrap().trim_start();
            assert!(document.starts_with(expected), "{document}");
        }
        assert_eq!(
            client.request("GET /bucket/whole", &[], "").await.1,
            "source"
        );
    });
}

/// Regression: a copy queued behind all large copies before it resolved its source, so its error
/// came late and as 200.
#[test]
fn a_missing_source_fails_immediately_and_a_small_copy_does_not_wait_for_large_copies() {
    on_a_node(async |service, address| {
        let mut client = Client::connect(address).await;
        client.request("PUT /bucket/src", &[], "source").await;
        let mut long = Vec::new();
        for _ in 0..COPY_CONCURRENCY {
            long.push(
                service
                    .shard_store
                    .copy_permit(SMALL_BLOB_BYTES as u64 + 1)
                    .await,
            );
        }
        client.send("PUT /bucket/dst", FROM_SOURCE, "").await;
        let head = client.head().await;
        assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
        assert!(client.chunks().await.contains("<CopyObjectResult"));
        let _short = take_permits(&service).await;
        let (head, document) = client
            .request(
                "PUT /bucket/dst",
                &[("x-amz-copy-source", "/bucket/none")],
                "",
            )
            .await;
        assert!(head.starts_with("HTTP/1.1 404 "), "{head}");
        assert!(document.contains("<Code>NoSuchKey</Code>"), "{document}");
    });
}

/// A reply that began early used to have none of the operation's headers.
#[test]
fn a_long_copy_names_its_versions_although_both_keys_are_written_meanwhile() {
    fn header<'a>(head: &'a str, name: &str) -> &'a str {
        head.lines()
            .find_map(|line| line.strip_prefix(name))
            .expect(head)
    }
    on_a_node(async |service, address| {
        let mut client = Client::connect(address).await;
        let mut other = Client::connect(address).await;
        let setting = Some(raft::state::command::Setting::Versioning(
            raft::state::record::Versioning::Enabled.into(),
        ));
        let enable = raft::state::command::ChangeBucket {
            name: "bucket".into(),
            setting,
        };
        service
            .metadata
            .commit(raft::state::command::CommandKind::ChangeBucket(enable))
            .await
            .unwrap();
        for body in ["first", "second"] {
            let (source, _) = client.request("PUT /bucket/src", &[], body).await;
            let permits = take_permits(&service).await;
            client.send("PUT /bucket/dst", FROM_SOURCE, "").await;
            let early = client.head().await;
            other.request("PUT /bucket/src", &[], "later").await;
            other.request("PUT /bucket/dst", &[], "other").await;
            drop(permits);
            assert!(client.chunks().await.contains("<CopyObjectResult"));
            let (stored, copied) = client.request("GET /bucket/dst", &[], "").await;
            assert_eq!(copied, body);
            assert_eq!(
                header(&early, "x-amz-version-id"),
                header(&stored, "x-amz-version-id")
            );
            assert_eq!(
                header(&early, "x-amz-copy-source-version-id"),
                header(&source, "x-amz-version-id")
            );
        }
    });
}
