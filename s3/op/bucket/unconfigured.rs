//! The Get and List operations for settings that Hamster does not support. They respond as AWS does
//! when the setting is absent: with an empty document or a specific error. Many clients query these
//! before they do anything else.
//!
//! Source: AWS, "Amazon S3 API Reference", the pages of the operations, and "List of Error Codes".

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::pipeline::Exchange;
use crate::xml::write::Xml;

/// Handles GetBucketAccelerateConfiguration.
pub(crate) async fn accelerate(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    empty(ex, "AccelerateConfiguration").await
}

/// Handles GetBucketLogging.
pub(crate) async fn logging(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    empty(ex, "BucketLoggingStatus").await
}

/// Handles ListBucketAnalyticsConfigurations.
pub(crate) async fn list_analytics(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    empty_list(ex, "ListBucketAnalyticsConfigurationResult").await
}

/// Handles ListBucketIntelligentTieringConfigurations.
pub(crate) async fn list_tiering(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    empty_list(ex, "ListBucketIntelligentTieringConfigurationsOutput").await
}

/// Handles ListBucketInventoryConfigurations.
pub(crate) async fn list_inventory(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    empty_list(ex, "ListInventoryConfigurationsResult").await
}

/// Handles ListBucketMetricsConfigurations.
pub(crate) async fn list_metrics(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    empty_list(ex, "ListMetricsConfigurationsResult").await
}

/// Handles the operations that read one analytics, tiering, inventory or metrics configuration by
/// its id.
pub(crate) async fn by_id(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    not_found(ex, Code::NoSuchConfiguration).await
}

/// Handles GetBucketRequestPayment.
pub(crate) async fn request_payment(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.existing_bucket().await?;
    Ok(Reply::xml(|out| {
        let mut xml = Xml::document(out);
        xml.root("RequestPaymentConfiguration");
        xml.text("Payer", "BucketOwner");
        xml.close("RequestPaymentConfiguration");
    }))
}

async fn empty(ex: &Exchange<'_, '_>, root: &str) -> S3Result<Reply> {
    ex.existing_bucket().await?;
    Ok(Reply::xml(|out| {
        let mut xml = Xml::document(out);
        xml.root(root);
        xml.close(root);
    }))
}

async fn empty_list(ex: &Exchange<'_, '_>, root: &str) -> S3Result<Reply> {
    ex.existing_bucket().await?;
    Ok(Reply::xml(|out| {
        let mut xml = Xml::document(out);
        xml.root(root);
        xml.text("IsTruncated", "false");
        xml.close(root);
    }))
}

async fn not_found(ex: &Exchange<'_, '_>, code: Code) -> S3Result<Reply> {
    let bucket = ex.existing_bucket().await?;
    Err(code.field("BucketName", bucket))
}
