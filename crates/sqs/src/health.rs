//! Answers to probes: our own, and those that people have set up for ElasticMQ and LocalStack.

use hyper::{Method, Response, http::request::Parts};

const NOT_READY: &str =
    "no node serves this front end; after a restore of the cluster, restart it\n";
// Scripts search these with grep, so they have the spaces of LocalStack.
const SERVICES: &str = r#"{"services": {"sns": "running", "sqs": "running"}}"#;
const STAGE: &str = r#"{"completed": true, "scripts": []}"#;
const STAGES: &str = r#"{"completed": {"BOOT": true, "START": true, "READY": true, "SHUTDOWN": false}, "scripts": []}"#;

/// The path of a request that can be a probe. With a query, `/health` is the URL of a queue.
pub(crate) fn probed_path(head: &Parts) -> Option<&str> {
    let path = head.uri.path();
    let is_read = [Method::GET, Method::HEAD].contains(&head.method);
    let is_action = head.uri.query().is_some() && !path.starts_with("/_localstack/");
    (is_read && !is_action).then_some(path)
}

/// `None`: no probe has this path.
pub(crate) fn respond(path: &str, is_ready: impl FnOnce() -> bool) -> Option<Response<String>> {
    let ready = match path {
        "/livez" => return Some(plain(200, "alive\n".into())),
        "/readyz" => plain(200, "ready\n".into()),
        "/health" => plain(200, "OK".into()),
        "/_localstack/health" => json(SERVICES),
        "/_localstack/init" => json(STAGES),
        "/_localstack/init/ready" => json(STAGE),
        _ => return None,
    };
    Some(if is_ready() { ready } else { plain(503, NOT_READY.into()) })
}

pub(crate) fn plain(status: u16, text: String) -> Response<String> {
    let response = Response::builder().status(status).header("content-type", "text/plain");
    response.body(text).expect("status and header are valid")
}

fn json(text: &str) -> Response<String> {
    let response = Response::builder().header("content-type", "application/json");
    response.body(text.to_owned()).expect("the header is valid")
}
