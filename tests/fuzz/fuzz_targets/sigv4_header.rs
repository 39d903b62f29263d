//! Fuzzes Signature Version 4 in the Authorization header. Requests from the reference signer are accepted, and every
//! accepted request has the reference signature.
#![no_main]

use hamster_fuzz::Source;
use hamster_fuzz::checked::{header_is_valid, parse, verify};
use hamster_fuzz::signing::{ACCESS_KEY, GeneratedRequest, TIMESTAMP, scope, sha256};
use libfuzzer_sys::fuzz_target;

fn validate(bytes: &[u8]) -> Option<bool> {
    let head = parse(bytes)?;
    let accepted = verify(&head, None).is_some();
    let by_query = ["X-Amz-Algorithm", "X-Amz-Signature", "AWSAccessKeyId"]
        .iter()
        .any(|n| head.query().has(n));
    if by_query {
        return None;
    }
    assert!(
        !accepted || header_is_valid(&head),
        "a wrong signature was accepted: {}",
        bytes.escape_ascii()
    );
    Some(accepted)
}

fn made(plan: &mut Source<'_>) -> Vec<u8> {
    let mut made = GeneratedRequest::from_plan(plan);
    let payload = match plan.byte() % 4 {
        0 => "UNSIGNED-PAYLOAD".to_owned(),
        1 => "STREAMING-AWS4-HMAC-SHA256-PAYLOAD".to_owned(),
        2 => "STREAMING-UNSIGNED-PAYLOAD-TRAILER".to_owned(),
        _ => sha256(b"body"),
    };
    made.headers
        .push(("x-amz-content-sha256".into(), payload.clone()));
    made.headers.push(("X-Amz-Date".into(), TIMESTAMP.into()));
    made.choose_signed(plan.byte());
    let signature = made.signature(&payload);
    let space = if plan.flag() { " " } else { "" };
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={ACCESS_KEY}/{},{space}SignedHeaders={},{space}Signature={signature}",
        scope(),
        made.signed.join(";")
    );
    made.headers.push(("Authorization".into(), authorization));
    made.head()
}

fuzz_target!(|data: &[u8]| {
    let mut plan = Source(data);
    if plan.flag() {
        validate(plan.rest());
        return;
    }
    let mut head = made(&mut plan);
    let right = validate(&head);
    assert_ne!(right, Some(false), "a correct signature was refused");
    let more = [&head[..head.len() - 2], b"X-Amz-Not-Signed: 1\r\n\r\n"].concat();
    assert_eq!(
        validate(&more),
        right.map(|_| false),
        "an unsigned x-amz header was accepted"
    );
    while !plan.is_empty() {
        let at = usize::from(plan.u16()) % head.len();
        let flip = plan.byte();
        head[at] ^= flip;
        validate(&head);
        head[at] ^= flip;
    }
});
