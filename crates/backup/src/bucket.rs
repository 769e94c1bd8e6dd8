//! Opens a prefix in a bucket of Amazon S3, or of a service with the same interface.

use std::time::Duration;

use object_store::{
    ClientConfigKey, ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum},
    prefix::PrefixStore,
};

use crate::timeouts::SlowLinkConnector;

/// How Amazon's own tools are told to send no checksums, for services that refuse them.
const CHECKSUMS: &str = "AWS_REQUEST_CHECKSUM_CALCULATION";

/// * `path`: `BUCKET/PREFIX`. All else comes from the `AWS_*` variables.
pub(crate) fn open(path: &str) -> Result<Box<dyn ObjectStore>, String> {
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    if !is_name(bucket) {
        return Err(format!("{bucket:?} is no name of a bucket"));
    }
    swarmmq_tls::install_default_provider_with_tls12();
    // The library would not repeat a request that breaks after three minutes.
    let retries = RetryConfig { retry_timeout: Duration::from_hours(24), ..RetryConfig::default() };
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_retry(retries)
        .with_http_connector(SlowLinkConnector);
    // A bucket with Object Lock refuses writes without a checksum.
    if !std::env::var(CHECKSUMS).is_ok_and(|value| value.eq_ignore_ascii_case("when_required")) {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    check_environment(&builder)?;
    let store = builder.build();
    Ok(Box::new(PrefixStore::new(store.map_err(|error| error.to_string())?, prefix)))
}

/// Refuses values with which the library would panic or name no reason. Never shows a secret.
fn check_environment(builder: &AmazonS3Builder) -> Result<(), String> {
    let allows_http = builder.get_config_value(&Key::Client(ClientConfigKey::AllowHttp));
    let allows_http = allows_http.is_some_and(|value| value != "false");
    for key in [
        Key::AccessKeyId,
        Key::SecretAccessKey,
        Key::Token,
        Key::Region,
        Key::Endpoint,
        Key::S3Endpoint,
    ] {
        let Some(value) = builder.get_config_value(&key) else { continue };
        let url = reqwest::Url::parse(&value).ok().filter(|_| value.contains("://"));
        let mistake = match (key, url.as_ref().map(reqwest::Url::scheme)) {
            _ if !value.bytes().all(|byte| byte.is_ascii_graphic()) => {
                "has a space, line break or special character"
            }
            (Key::Region, _) if !is_name(&value) => "is no region",
            (Key::Endpoint | Key::S3Endpoint, Some("http")) if !allows_http => {
                "with http:// needs AWS_ALLOW_HTTP=true"
            }
            (_, Some("http" | "https")) => continue,
            (Key::Endpoint | Key::S3Endpoint, _) => "is not of the form https://HOST:PORT",
            _ => continue,
        };
        return Err(format!("{} {mistake}", key.as_ref().to_uppercase()));
    }
    Ok(())
}

fn is_name(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}
