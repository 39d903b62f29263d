//! Writes the body of an error response.

use super::write::Xml;
use crate::error::S3Error;

/// Appends the body. `resource` is the requested path, `request_id` the value of
/// `x-amz-request-id`.
pub fn write(error: &S3Error, resource: &str, request_id: &str, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.open("Error");
    xml.text("Code", error.code().name());
    xml.text("Message", error.message());
    for (name, value) in error.fields() {
        xml.text(name, value);
    }
    xml.text("Resource", resource);
    xml.text("RequestId", request_id);
    xml.text("HostId", "hamster");
    xml.close("Error");
}

/// Appends the body in the form of the security token service, which the IAM API uses too.
pub fn write_sts(error: &S3Error, request_id: &str, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.open("ErrorResponse xmlns=\"https://sts.amazonaws.com/doc/2011-06-15/\"");
    xml.open("Error");
    let at_fault = if error.status() < 500 {
        "Sender"
    } else {
        "Receiver"
    };
    xml.text("Type", at_fault);
    xml.text("Code", error.code().name());
    xml.text("Message", error.message());
    xml.close("Error");
    xml.text("RequestId", request_id);
    xml.close("ErrorResponse");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Code;

    #[test]
    fn the_body_has_awss_shape_and_is_escaped() {
        let mut out = Vec::new();
        let error = Code::NoSuchKey.with("no <key>").field("Key", "a&b");
        write(&error, "/b/a&b", "7", &mut out);
        let want = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>NoSuchKey</Code>\
            <Message>no &lt;key&gt;</Message><Key>a&amp;b</Key><Resource>/b/a&amp;b</Resource>\
            <RequestId>7</RequestId><HostId>hamster</HostId></Error>";
        assert_eq!(String::from_utf8(out).unwrap(), want);
        assert_eq!(error.field_value("Key"), Some("a&b"));
    }
}
