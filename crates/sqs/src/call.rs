//! One request, as its operation sees it.

use std::sync::Arc;

use serde_json::{Value, json};
use tokio::sync::watch;

use crate::{Callers, error::Result, tenant::Tenant, wire::Parameters};

/// One authenticated request.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) tenant: &'a Arc<Tenant>,
    pub(crate) parameters: Parameters<'a>,
    /// The path of the request, which can name the queue.
    pub(crate) path: &'a str,
    /// What URLs of queues begin with, without a slash at the end.
    pub(crate) endpoint: &'a str,
    pub(crate) account: &'a str,
    pub(crate) region: &'a str,
    /// The header `X-Amzn-Trace-Id`.
    pub(crate) trace: Option<&'a str>,
    /// See [`Config::is_sandbox`](crate::Config::is_sandbox).
    pub(crate) is_sandbox: bool,
    /// All who may call this front end. `None`: the request comes from a file.
    pub(crate) callers: Option<&'a watch::Receiver<Arc<Callers>>>,
    /// Becomes true when the front end stops.
    pub(crate) stopping: &'a watch::Receiver<bool>,
}

impl Call<'_> {
    /// The name of the queue that the request is for.
    pub(crate) fn name(&self) -> Result<&str> {
        let url = self.parameters.text("QueueUrl")?.unwrap_or(self.path);
        Some(crate::names::name_in_url(url))
            .filter(|name| !name.is_empty())
            .ok_or_else(|| crate::error::missing("QueueUrl"))
    }

    pub(crate) fn url(&self, name: &str) -> String {
        format!("{}/{}/{name}", self.endpoint, self.account)
    }

    pub(crate) fn arn(&self, name: &str) -> String {
        format!("arn:aws:sqs:{}:{}:{name}", self.region, self.account)
    }

    pub(crate) fn topic_arn(&self, name: &str) -> String {
        format!("arn:aws:sns:{}:{}:{name}", self.region, self.account)
    }
}

/// The statement of a policy that allows `actions` of `service` on `arn` to `accounts`.
pub(crate) fn statement(
    (label, arn): (&str, &str),
    accounts: &[&str],
    (service, actions): (&str, &[&str]),
) -> Value {
    let one_or_all = |all: Vec<String>| if let [one] = &all[..] { json!(one) } else { json!(all) };
    let accounts = accounts.iter().map(|id| format!("arn:aws:iam::{id}:root")).collect();
    json!({
        "Sid": label,
        "Effect": "Allow",
        "Principal": {"AWS": one_or_all(accounts)},
        "Action": one_or_all(actions.iter().map(|it| format!("{service}:{it}")).collect()),
        "Resource": arn,
    })
}
