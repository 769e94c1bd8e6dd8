//! Calls Amazon SQS, or a stand-in, with the variables and the credentials file of AWS tools.
//!
//! It asks no metadata service, and connects only to the endpoint.

use std::{env, error::Error, io::ErrorKind, iter::successors, path::PathBuf};

use object_store::{
    ClientOptions,
    aws::{AwsAuthorizer, AwsCredential},
    client::{HttpClient, HttpConnector, HttpError, ReqwestConnector},
};
use serde_json::Value;
use swarmmq_operate::failure::{Failure, Outcomes};

/// A connection to the service.
pub(crate) struct Service {
    http: HttpClient,
    endpoint: String,
    region: String,
    credential: AwsCredential,
}

impl Service {
    /// Reads the environment. Connects to nothing yet.
    pub(crate) fn from_env() -> Outcomes<Self> {
        let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        let is_name =
            |name: &String| name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-');
        let region = region.filter(is_name).ok_or_else(|| {
            Failure::usage(
                "the region of the queue is unknown",
                "set AWS_REGION, e.g. to eu-west-1",
            )
        })?;
        let endpoint = variable("AWS_ENDPOINT_URL_SQS").or_else(|| variable("AWS_ENDPOINT_URL"));
        let endpoint = endpoint.unwrap_or_else(|| format!("https://sqs.{region}.amazonaws.com"));
        let credential = credential()?;
        swarmmq_tls::install_default_provider_with_tls12();
        let options = ClientOptions::new().with_allow_http(endpoint.starts_with("http://"));
        let http = ReqwestConnector::default().connect(&options).map_err(|error| {
            Failure::local(
                format!("cannot set up HTTP: {error}"),
                "check the system's certificates",
            )
        })?;
        Ok(Self { http, endpoint, region, credential })
    }

    /// Calls `action` in the JSON protocol.
    pub(crate) async fn call(&self, action: &str, parameters: Value) -> Outcomes<Value> {
        let endpoint = &self.endpoint;
        let invalid = |error: &dyn std::fmt::Display| {
            let hint = "check AWS_ENDPOINT_URL_SQS and the credentials";
            Failure::usage(format!("cannot make a request for {endpoint}: {error}"), hint)
        };
        let mut request = hyper::Request::post(endpoint)
            .header("content-type", "application/x-amz-json-1.0")
            .header("x-amz-target", format!("AmazonSQS.{action}"))
            .body(parameters.to_string().into())
            .map_err(|error| invalid(&error))?;
        let authorizer = AwsAuthorizer::new(&self.credential, "sqs", &self.region);
        authorizer.try_authorize(&mut request, None).map_err(|error| invalid(&error))?;
        let unreachable = |error: HttpError| {
            let chain = successors(Some(&error as &dyn Error), |it| Error::source(*it));
            let cause = chain.last().expect("it begins with the error");
            let message = format!("{action} has no response from {endpoint}: {cause}");
            Failure::new(3, "unreachable", message, "check the network and the endpoint")
        };
        let (head, body) = self.http.execute(request).await.map_err(unreachable)?.into_parts();
        let body = body.bytes().await.map_err(unreachable)?;
        let why = match serde_json::from_slice::<Value>(&body) {
            Ok(response) if head.status.is_success() => return Ok(response),
            Ok(response) => {
                let text = |name: &str| response[name].as_str().unwrap_or_default();
                format!("{} {}{}", text("__type"), text("message"), text("Message"))
            }
            Err(_) if head.status.is_success() && body.is_empty() => return Ok(Value::Null),
            Err(_) => "its response is no JSON".to_owned(),
        };
        let message = format!("{action} has failed at {endpoint} ({}): {why}", head.status);
        Err(Failure::new(
            4,
            "source_failed",
            message,
            "check the queue, the region and the credentials",
        ))
    }
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn credential() -> Outcomes<AwsCredential> {
    if let Some((key_id, secret_key)) =
        variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY"))
    {
        return Ok(AwsCredential { key_id, secret_key, token: variable("AWS_SESSION_TOKEN") });
    }
    let profile = variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
    let missing = || {
        let hint = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; `aws configure export-credentials --format env` prints them";
        Failure::usage(
            format!("there are no credentials for AWS, in variables or in profile {profile}"),
            hint,
        )
    };
    let default_path = || Some(PathBuf::from(variable("HOME")?).join(".aws/credentials"));
    let path = variable("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from).or_else(default_path);
    let path = path.ok_or_else(missing)?;
    match swarmmq_text::read_file(&path, swarmmq_text::CONFIGURATION_BYTES_MAX) {
        Ok(text) => credential_in(&text, &profile).ok_or_else(missing),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(missing()),
        Err(error) => Err(Failure::local(
            format!("cannot read {}: {error}", path.display()),
            "check the file",
        )),
    }
}

/// The keys in the section `profile` of a credentials file.
fn credential_in(text: &str, profile: &str) -> Option<AwsCredential> {
    let title = format!("[{profile}]");
    let after_title = text.lines().map(str::trim).skip_while(|line| *line != title).skip(1);
    let section = after_title.take_while(|line| !line.starts_with('['));
    let value = |name: &str| {
        let mut entries = section.clone().filter_map(|line| line.split_once('='));
        entries.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim().to_owned())
    };
    Some(AwsCredential {
        key_id: value("aws_access_key_id")?,
        secret_key: value("aws_secret_access_key")?,
        token: value("aws_session_token"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_has_only_the_keys_of_its_section() {
        let text = "[default]\r\naws_access_key_id = a\r\n\r\n[old]\r\n# aws_access_key_id = x\r\n\
                    aws_access_key_id=b\r\naws_secret_access_key = c==\r\n";
        assert!(credential_in(text, "default").is_none());
        let old = credential_in(text, "old").unwrap();
        assert_eq!((&*old.key_id, &*old.secret_key, old.token.as_deref()), ("b", "c==", None));
    }
}
