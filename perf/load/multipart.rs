//! A multipart upload whose parts follow each other on one connection.

use std::io::{Error, Result};

use crate::client::{Client, Response};
use crate::sign::{Body, Signer};

#[derive(serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Initiated {
    upload_id: String,
}

/// Uploads `part_count` copies of `part` to `path`. Returns the first response that is not a success, or else the last.
pub async fn upload(
    client: &mut Client,
    signer: &mut Signer,
    path: &str,
    part: &Body,
    part_count: u64,
) -> Result<Response> {
    let empty = Body::of_text(String::new());
    let head = signer.head("POST", path, "uploads=", &empty);
    client.send(&head, signer, &empty).await?;
    let (response, document) = client.receive_document().await?;
    if !response.is_success() {
        return Ok(response);
    }
    let Initiated { upload_id } = quick_xml::de::from_str(&document).map_err(Error::other)?;

    let mut parts = String::new();
    for number in 1..=part_count {
        let query = format!("partNumber={number}&uploadId={upload_id}");
        let head = signer.head("PUT", path, &query, part);
        client.send(&head, signer, part).await?;
        let response = client.receive().await?;
        if !response.is_success() {
            return Ok(response);
        }
        let etag = response.etag;
        parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
    }

    let list = Body::of_text(format!(
        "<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"
    ));
    let head = signer.head("POST", path, &format!("uploadId={upload_id}"), &list);
    client.send(&head, signer, &list).await?;
    let (response, _) = client.receive_document().await?;
    Ok(response)
}
