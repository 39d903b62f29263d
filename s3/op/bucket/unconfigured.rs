//! The Get and List operations for settings that Hamster does not support. They respond as AWS does when the setting is
//! absent: with an empty document or a specific error. Many clients query these before they do anything else.
//!
//! Source: AWS, "Amazon S3 API Reference", the pages of the operations, and "List of Error Codes".

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::operation::Operation;
use crate::pipeline::Exchange;
use crate::pipeline::lookup::existing_object;
use crate::xml::unconfigured as xml;

/// Handles an operation that reads a setting. The bucket or object to which the setting belongs must exist.
pub(crate) async fn response(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    if ex.route.key.is_some() {
        existing_object(ex).await?;
    } else {
        ex.existing_bucket().await?;
    }
    let missing = match ex.route.operation {
        Operation::GetBucketAccelerateConfiguration => return Ok(empty("AccelerateConfiguration")),
        Operation::GetBucketLogging => return Ok(empty("BucketLoggingStatus")),
        Operation::GetBucketNotificationConfiguration => {
            return Ok(empty("NotificationConfiguration"));
        }
        Operation::GetBucketRequestPayment => return Ok(Reply::xml(xml::bucket_owner_pays)),
        Operation::ListBucketAnalyticsConfigurations => {
            return Ok(no_configurations("ListBucketAnalyticsConfigurationResult"));
        }
        Operation::ListBucketIntelligentTieringConfigurations => {
            return Ok(no_configurations(
                "ListBucketIntelligentTieringConfigurationsOutput",
            ));
        }
        Operation::ListBucketInventoryConfigurations => {
            return Ok(no_configurations("ListInventoryConfigurationsResult"));
        }
        Operation::ListBucketMetricsConfigurations => {
            return Ok(no_configurations("ListMetricsConfigurationsResult"));
        }
        Operation::GetBucketReplication => Code::ReplicationConfigurationNotFoundError,
        Operation::GetBucketWebsite => Code::NoSuchWebsiteConfiguration,
        _ => Code::NoSuchConfiguration,
    };
    Err(missing.field("BucketName", ex.bucket()?))
}

fn empty(root: &str) -> Reply {
    Reply::xml(|out| xml::empty(root, out))
}

fn no_configurations(root: &str) -> Reply {
    Reply::xml(|out| xml::no_configurations(root, out))
}
