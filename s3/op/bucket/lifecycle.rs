//! The operations on a bucket's lifecycle rules (AWS, "PutBucketLifecycleConfiguration").

use engine::io::random_u64;
use raft::state::command::Setting;
use raft::state::record::Lifecycle;

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::pipeline::{Exchange, xml_body};
use crate::xml::lifecycle as xml;

/// The header that exempts small objects from transitions. Unlike AWS, Hamster applies no minimum size unless this
/// header asks for one, because moving small objects off the SSDs is the main use of a transition.
const MINIMUM_SIZE: &str = "x-amz-transition-default-minimum-object-size";
const SAME_FOR_ALL_CLASSES: &str = "all_storage_classes_128K";
const VARIES_BY_CLASS: &str = "varies_by_storage_class";

/// Returns the value of [`MINIMUM_SIZE`] in a reply; `None` if objects of any size transition.
fn minimum_size(lifecycle: &Lifecycle) -> Option<&'static str> {
    if lifecycle.has_transitions() && !lifecycle.has_minimum_size {
        None
    } else if lifecycle.minimum_size_varies {
        Some(VARIES_BY_CLASS)
    } else {
        Some(SAME_FOR_ALL_CLASSES)
    }
}

fn with_minimum_size(mut reply: Reply, value: Option<&str>) -> Reply {
    if let Some(value) = value {
        reply.lines().header(MINIMUM_SIZE, value);
    }
    reply
}

/// Handles GetBucketLifecycleConfiguration.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let Some(lifecycle) = &ex.bucket_record().await?.lifecycle else {
        return Err(Code::NoSuchLifecycleConfiguration.into());
    };
    let reply = Reply::xml(|out| xml::write(&lifecycle.rules, out));
    Ok(with_minimum_size(reply, minimum_size(lifecycle)))
}

/// Handles PutBucketLifecycleConfiguration.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let minimum_size_varies = match ex.head.header_str(MINIMUM_SIZE) {
        None | Some(SAME_FOR_ALL_CLASSES) => false,
        Some(VARIES_BY_CLASS) => true,
        Some(other) => {
            return Err(Code::InvalidRequest.with(format!(
                "{MINIMUM_SIZE} must be {SAME_FOR_ALL_CLASSES} or {VARIES_BY_CLASS}, not \
                 \"{other}\"."
            )));
        }
    };

    let mut rules = xml::parse(&xml_body::read(ex).await?).await?;
    for rule in rules.iter_mut().filter(|rule| rule.id.is_empty()) {
        rule.id = format!("{:016x}", random_u64());
    }

    let mut lifecycle = Lifecycle {
        rules,
        revision: random_u64(),
        minimum_size_varies,
        has_minimum_size: false,
    };
    // Set this field only if there are transitions, so that a configuration without transitions stays readable for
    // nodes that predate the field.
    lifecycle.has_minimum_size =
        lifecycle.has_transitions() && ex.head.header(MINIMUM_SIZE).is_some();

    let value = minimum_size(&lifecycle);
    let reply = ex.change_bucket(Setting::Lifecycle(lifecycle), 200).await?;
    Ok(with_minimum_size(reply, value))
}

/// Handles DeleteBucketLifecycle.
pub(crate) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_bucket(Setting::Lifecycle(Lifecycle::default()), 204)
        .await
}
