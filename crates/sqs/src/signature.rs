//! Checks AWS Signature Version 4 in the header `Authorization`.
//!
//! Source: AWS Identity and Access Management User Guide, "Create a signed AWS API request".

use base16ct::lower::encode_string as hex;
use hyper::http::request::Parts;
use jiff::{civil::DateTime, tz::Offset};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use ring::hmac;

use crate::{
    error::{self, Result},
    sha256,
};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// Largest difference between the time of a signature and ours.
const SKEW_MAX_MS: u64 = 15 * 60_000;

/// What a request says about its signature.
#[derive(Debug)]
pub(crate) struct Claim<'a> {
    pub(crate) key_id: &'a str,
    pub(crate) region: &'a str,
    /// `DAY/REGION/SERVICE/aws4_request`.
    scope: &'a str,
    signed_headers: &'a str,
    signature: &'a str,
    time: &'a str,
}

impl<'a> Claim<'a> {
    pub(crate) fn read(head: &'a Parts) -> Result<Self> {
        let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
        let Some(authorization) = header("authorization") else {
            return Err(error::UNSIGNED
                .because("The request needs Signature Version 4 in its header Authorization."));
        };
        let read = || {
            let fields = authorization.strip_prefix(ALGORITHM)?.split(',');
            let field = |name| fields.clone().find_map(|it| it.trim().strip_prefix(name));
            let (key_id, scope) = field("Credential=")?.split_once('/')?;
            let (signed_headers, signature) = (field("SignedHeaders=")?, field("Signature=")?);
            let (region, time) = (scope.split('/').nth(1)?, header("x-amz-date")?);
            Some(Self { key_id, region, scope, signed_headers, signature, time })
        };
        read().ok_or_else(|| {
            error::INCOMPLETE_SIGNATURE.because("Authorization or X-Amz-Date is incomplete.")
        })
    }

    /// Checks all that needs no body.
    pub(crate) fn check_head(&self, head: &Parts, now_ms: u64) -> Result<()> {
        let refuse = |why: &str| Err(error::SIGNATURE.because(why));
        let is_signed = |name| self.signed_headers.split(';').any(|signed| signed == name);
        // Otherwise the signature of one action would be valid for another.
        if !is_signed("host")
            || head.headers.contains_key("x-amz-target") && !is_signed("x-amz-target")
        {
            return refuse("The headers Host and X-Amz-Target must be signed.");
        }
        let day = self.time.get(..8).unwrap_or_default();
        let is_for =
            |service| self.scope == format!("{day}/{}/{service}/aws4_request", self.region);
        if !is_for("sqs") && !is_for("sns") {
            return refuse(
                "The credential must be scoped to the day of the request, and to sqs or sns.",
            );
        }
        match time_ms(self.time) {
            Some(time) if time.abs_diff(now_ms) <= SKEW_MAX_MS => Ok(()),
            _ => refuse("Signature expired: its time differs from ours by more than 15 min."),
        }
    }

    pub(crate) fn verify(&self, head: &Parts, body: &[u8], secret: &str) -> Result<()> {
        let request = hex(&sha256(&self.canonical_request(head, body)));
        let text = format!("{ALGORITHM}\n{}\n{}\n{request}", self.time, self.scope);
        let first = zeroize::Zeroizing::new(format!("AWS4{secret}"));
        let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let derive = |from, part: &str| key(hmac::sign(&from, part.as_bytes()).as_ref());
        let key = self.scope.split('/').fold(key(first.as_bytes()), derive);
        let tag = base16ct::mixed::decode_vec(self.signature);
        hmac::verify(&key, text.as_bytes(), &tag.unwrap_or_default()).map_err(|_| {
            error::SIGNATURE.because("The signature does not match: check the secret access key, and that no proxy changes the header Host.")
        })
    }

    fn canonical_request(&self, head: &Parts, body: &[u8]) -> Vec<u8> {
        let path: Vec<_> = head.uri.path().split('/').map(|it| encoded(it.as_bytes())).collect();
        let field = |field: &str| {
            let (name, value) = field.split_once('=').unwrap_or((field, ""));
            [name, value]
                .map(|part| encoded(&Vec::from_iter(percent_decode_str(&part.replace('+', " ")))))
        };
        let fields = head.uri.query().unwrap_or_default().split('&').filter(|it| !it.is_empty());
        let mut fields: Vec<[String; 2]> = fields.map(field).collect();
        fields.sort();
        let query: Vec<String> = fields.iter().map(|field| field.join("=")).collect();
        let mut out = format!("{}\n{}\n{}\n", head.method, path.join("/"), query.join("&"));
        for name in self.signed_headers.split(';') {
            let value = |it: &hyper::header::HeaderValue| {
                String::from_utf8_lossy(it.as_bytes())
                    .split_whitespace()
                    .collect::<Vec<_>>()
                    .join(" ")
            };
            let values: Vec<String> = head.headers.get_all(name).iter().map(value).collect();
            out.extend([name, ":", &values.join(","), "\n"]);
        }
        out.extend(["\n", self.signed_headers, "\n", &hex(&sha256(body))]);
        out.into_bytes()
    }
}

fn encoded(bytes: &[u8]) -> String {
    const RESERVED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    percent_encode(bytes, RESERVED).to_string()
}

/// Reads `20260131T120000Z`.
fn time_ms(time: &str) -> Option<u64> {
    let civil = DateTime::strptime("%Y%m%dT%H%M%SZ", time).ok().filter(|_| time.len() == 16)?;
    Offset::UTC.to_timestamp(civil).ok()?.as_millisecond().try_into().ok()
}
