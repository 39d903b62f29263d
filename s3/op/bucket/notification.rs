//! The operations on a bucket's notification rules (AWS, "PutBucketNotificationConfiguration").

use engine::io::random_u64;
use raft::state::command::Setting;
use raft::state::record::Notifications;

use crate::conn::Reply;
use crate::error::S3Result;
use crate::pipeline::{Exchange, targets, xml_body};
use crate::xml::notification as xml;

/// Handles GetBucketNotificationConfiguration.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let bucket = ex.bucket_record().await?;
    Ok(Reply::xml(|out| {
        xml::write(bucket.notification_rules(), out)
    }))
}

/// Handles PutBucketNotificationConfiguration. Unlike AWS, Hamster sends no test message, so that a target receives
/// only real changes.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let mut rules = xml::parse(&xml_body::read(ex).await?).await?;
    for rule in rules.iter_mut().filter(|rule| rule.id.is_empty()) {
        rule.id = format!("{:016x}", random_u64());
    }

    targets::authorise_notifications(ex, &rules).await?;
    ex.change_bucket(Setting::Notifications(Notifications { rules }), 200)
        .await
}
