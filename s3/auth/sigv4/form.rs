//! Verifies the signature of an upload form, which covers its policy (AWS, "Authenticating
//! Requests: Browser-Based Uploads Using POST"). Versions 4 and 2 are accepted.

use super::{
    ALGORITHM, AuthType, PayloadMode, Signature, Verified, Verifier, Version, hex32, keys, scope,
};
use crate::auth::sigv2;
use crate::error::{Code, S3Result};
use crate::http::form::{Fields, required};
use crate::http::time::parse_amz_date;
use crate::iam::principal::Principal;

impl Verifier {
    /// Verifies a form. A form without credentials is anonymous.
    pub fn verify_form(&mut self, fields: &Fields, now_s: u64) -> S3Result<Verified> {
        if has_any(
            fields,
            &["x-amz-algorithm", "x-amz-credential", "x-amz-signature"],
        ) {
            self.verify_form_v4(fields, now_s)
        } else if has_any(fields, &["awsaccesskeyid", "signature"]) {
            self.verify_form_v2(fields, now_s)
        } else {
            Ok(Verified::anonymous(PayloadMode::Unsigned))
        }
    }

    fn verify_form_v4(&mut self, fields: &Fields, now_s: u64) -> S3Result<Verified> {
        if required(fields, "X-Amz-Algorithm")? != ALGORITHM {
            return Err(Code::InvalidArgument
                .with(format!("X-Amz-Algorithm only supports \"{ALGORITHM}\"")));
        }

        let policy = required(fields, "policy")?;
        let signature = required(fields, "X-Amz-Signature")?;
        let credential = required(fields, "X-Amz-Credential")?;
        // AWS's SDK for .NET appends a slash to the credential.
        let credential = credential.strip_suffix('/').unwrap_or(credential);
        let scope = scope(credential, Code::InvalidArgument)?;

        let date = required(fields, "X-Amz-Date")?.as_bytes();
        let signed_s = parse_amz_date(date)
            .ok_or_else(|| Code::InvalidArgument.with("X-Amz-Date is not valid."))?;
        self.check_scope(&scope, date, "s3", Code::InvalidArgument)?;

        let signer = self
            .identities
            .find(scope.access_key, session_token(fields), now_s)?;
        let mut mac = keys::SigningKey::derive(&signer.secret, scope.day, scope.region).mac();
        keys::update(&mut mac, &[policy.as_bytes()]);
        let is_valid =
            hex32(signature.as_bytes()).is_some_and(|signature| keys::matches(mac, &signature));
        if !is_valid {
            return Err(Code::SignatureDoesNotMatch.field("AWSAccessKeyId", scope.access_key));
        }

        Ok(signed_form(signer.principal, Version::V4, Some(signed_s)))
    }

    fn verify_form_v2(&mut self, fields: &Fields, now_s: u64) -> S3Result<Verified> {
        let policy = required(fields, "policy")?;
        let signature = required(fields, "Signature")?;
        let access_key = required(fields, "AWSAccessKeyId")?;

        let signer = self
            .identities
            .find(access_key, session_token(fields), now_s)?;
        if !sigv2::matches(&signer.secret, policy.as_bytes(), signature) {
            return Err(Code::SignatureDoesNotMatch.field("AWSAccessKeyId", access_key));
        }
        Ok(signed_form(signer.principal, Version::V2, None))
    }
}

fn has_any(fields: &Fields, names: &[&str]) -> bool {
    names.iter().any(|name| fields.contains_key(*name))
}

fn session_token(fields: &Fields) -> Option<&[u8]> {
    fields.get("x-amz-security-token").map(String::as_bytes)
}

/// The result for a form with a valid signature, which does not cover the file.
fn signed_form(principal: Principal, version: Version, signed_s: Option<u64>) -> Verified {
    Verified {
        principal,
        payload: PayloadMode::Unsigned,
        signature: Some(Signature {
            auth_type: AuthType::Form,
            version,
            signed_s,
        }),
    }
}
