//! The operations for features that Hamster does not support. They respond as AWS does when the
//! feature is off: with an empty document or a specific error. Many clients query these before they
//! do anything else.
//!
//! A request to turn such a feature off is accepted, because the feature is already off. A request to turn it on is
//! rejected.
//!
//! Source: AWS, "Amazon S3 API Reference", the pages of the operations, and "List of Error Codes".

use raft::state::record::PlainSetting;

use crate::conn::Reply;
use crate::error::{Code, S3Error, S3Result};
use crate::limits::SETTING_XML_BYTES_MAX;
use crate::op::acl::unchanged;
use crate::pipeline::{Exchange, xml_body};
use crate::xml::parse::malformed;
use crate::xml::tree::Element;
use crate::xml::write::Xml;

/// A feature whose document has one element with one of two values.
struct Switch {
    root: &'static str,
    element: &'static str,
    off: &'static str,
    on: &'static str,
}

const ABAC: Switch = Switch {
    root: "AbacStatus",
    element: "Status",
    off: "Disabled",
    on: "Enabled",
};
const ACCELERATION: Switch = Switch {
    root: "AccelerateConfiguration",
    element: "Status",
    off: "Suspended",
    on: "Enabled",
};
const REQUESTER_PAYS: Switch = Switch {
    root: "RequestPaymentConfiguration",
    element: "Payer",
    off: "BucketOwner",
    on: "Requester",
};
const LOGGING_ROOT: &str = "BucketLoggingStatus";

impl Switch {
    /// Returns the reply which says that the feature is off.
    fn reply(&self) -> Reply {
        Reply::xml(|out| {
            let mut xml = Xml::document(out);
            xml.root(self.root);
            xml.text(self.element, self.off);
            xml.close(self.root);
        })
    }

    /// Reads the request's document, and fails unless it turns the feature off.
    async fn require_off(&self, ex: &mut Exchange<'_, '_>) -> S3Result<()> {
        let document = xml_body::read(ex).await?;
        let root = Element::parse(&document, self.root, SETTING_XML_BYTES_MAX).await?;
        let text = root
            .allow_only(&[self.element])?
            .required(self.element)?
            .text()?;

        match text.trim() {
            value if value == self.off => Ok(()),
            value if value == self.on => Err(not_implemented_with(
                ex,
                &format!("the {} {value}", self.element),
            )),
            _ => Err(malformed()),
        }
    }
}

/// Handles GetBucketAbac.
pub(crate) async fn abac(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.existing_bucket().await?;
    Ok(ABAC.reply())
}

/// Handles PutBucketAbac.
pub(crate) async fn put_abac(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ABAC.require_off(ex).await?;
    already_off(ex).await
}

/// Handles GetBucketAccelerateConfiguration. As at AWS, the reply has no status until a client has
/// set one.
pub(crate) async fn accelerate(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    if ex.bucket_record().await?.is_acceleration_suspended() {
        return Ok(ACCELERATION.reply());
    }
    Ok(empty(ACCELERATION.root))
}

/// Handles PutBucketAccelerateConfiguration.
pub(crate) async fn put_accelerate(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ACCELERATION.require_off(ex).await?;
    ex.change_plain_setting(PlainSetting::AccelerationSuspended(true), 200)
        .await
}

/// Handles GetBucketLogging.
pub(crate) async fn logging(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.existing_bucket().await?;
    Ok(empty(LOGGING_ROOT))
}

/// Handles PutBucketLogging.
pub(crate) async fn put_logging(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let root = Element::parse(&document, LOGGING_ROOT, SETTING_XML_BYTES_MAX).await?;
    if root.allow_only(&["LoggingEnabled"])?.len() > 0 {
        return Err(not_implemented_with(ex, "LoggingEnabled"));
    }

    already_off(ex).await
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

/// Handles the operations that read or delete one analytics, tiering, inventory or metrics
/// configuration by its id.
pub(crate) async fn by_id(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    not_found(ex, Code::NoSuchConfiguration).await
}

/// Handles GetBucketRequestPayment.
pub(crate) async fn request_payment(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.existing_bucket().await?;
    Ok(REQUESTER_PAYS.reply())
}

/// Handles PutBucketRequestPayment.
pub(crate) async fn put_request_payment(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    REQUESTER_PAYS.require_off(ex).await?;
    already_off(ex).await
}

/// Replies to a request that turns off a feature which is never on.
async fn already_off(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.existing_bucket().await?;
    unchanged(ex).await
}

/// Returns the error for a request that turns on a feature. `what` is the part of the request's document that turns it
/// on.
fn not_implemented_with(ex: &Exchange<'_, '_>, what: &str) -> S3Error {
    let operation = ex.route.operation.name();
    Code::NotImplemented.with(format!(
        "Hamster does not implement {operation} with {what}."
    ))
}

fn empty(root: &str) -> Reply {
    Reply::xml(|out| {
        let mut xml = Xml::document(out);
        xml.root(root);
        xml.close(root);
    })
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
