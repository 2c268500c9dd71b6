//! S3's server-side encryption. `object_store` reads its settings from the environment, and sends most of its headers.
//! This module checks those settings, supplies the missing headers, and explains the store's refusals.
//!
//! With SSE-C, all files of an archive must have the same key, and new buckets on AWS block it until their settings
//! allow it. With SSE-KMS, a new key applies only to new files, and without a bucket key each read and write is also a
//! paid request to KMS.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use md5::{Digest as _, Md5};
use object_store::{Error, HeaderMap, HeaderValue, Result};
use std::sync::Once;
use tracing::warn;

const KIND: &str = "AWS_SERVER_SIDE_ENCRYPTION";
const CUSTOMER_KEY: &str = "AWS_SSE_CUSTOMER_KEY_BASE64";
const KMS_KEY: &str = "AWS_SSE_KMS_KEY_ID";
const SSE_C: &str = "sse-c";
const KEY_BYTES: usize = 32;

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Checks the settings, and returns the headers of SSE-C, if that is chosen.
pub(crate) fn customer_key_headers() -> Result<Option<HeaderMap>> {
    let invalid = |why: String| Error::Generic { store: "S3", source: why.into() };
    let kind = variable(KIND);
    let (is_customer, is_kms) = match kind.as_deref() {
        None | Some("AES256") => (false, false),
        Some("aws:kms" | "aws:kms:dsse") => (false, true),
        Some(SSE_C) => (true, false),
        Some(other) => {
            return Err(invalid(format!(
                "{KIND} is {other:?}; use aws:kms, aws:kms:dsse, {SSE_C} or AES256"
            )));
        }
    };
    let keys = [(CUSTOMER_KEY, is_customer, SSE_C), (KMS_KEY, is_kms, "aws:kms")];
    if let Some((key, _, kind)) = keys.iter().find(|(key, is_used, _)| !is_used && variable(key).is_some()) {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| warn!("the archive is not encrypted with {key}, as {KIND} isn't {kind}"));
    }
    if !is_customer {
        return Ok(None);
    }
    let key = variable(CUSTOMER_KEY).and_then(|key| BASE64_STANDARD.decode(key).ok());
    let key = key.filter(|key| key.len() == KEY_BYTES).ok_or_else(|| {
        invalid(format!(
            "{KIND}={SSE_C} needs {KEY_BYTES} bytes in {CUSTOMER_KEY}, as from `openssl rand -base64 {KEY_BYTES}`"
        ))
    })?;
    let mut headers = HeaderMap::new();
    for (name, value) in [
        ("x-amz-server-side-encryption-customer-algorithm", "AES256".to_owned()),
        ("x-amz-server-side-encryption-customer-key", BASE64_STANDARD.encode(&key)),
        ("x-amz-server-side-encryption-customer-key-md5", BASE64_STANDARD.encode(Md5::digest(&key))),
    ] {
        let mut value = HeaderValue::try_from(value).map_err(|error| invalid(error.to_string()))?;
        value.set_sensitive(true);
        headers.insert(name, value);
    }
    Ok(Some(headers))
}

/// The remedy for a store's refusal, if encryption may be its cause. S3 has no error codes of their own for these.
pub(crate) fn advice(error: &str) -> Option<String> {
    Some(if error.contains("stored using a form of Server Side Encryption") {
        format!("the archive is encrypted: set {KIND}={SSE_C}, and its key in {CUSTOMER_KEY}")
    } else if error.contains("encryption parameters are not applicable") {
        format!("this file was written without a customer's key: unset {KIND}, or use a new archive")
    } else if error.contains("<Code>KMS.") || error.contains("perform: kms:") {
        format!(
            "check {KMS_KEY}, and that this machine has kms:GenerateDataKey and kms:Decrypt for the archive's key"
        )
    } else if error.contains("<Code>AccessDenied") && variable(KIND).as_deref() == Some(SSE_C) {
        format!("check that {CUSTOMER_KEY} is the key that the archive was written with")
    } else {
        return None;
    })
}
