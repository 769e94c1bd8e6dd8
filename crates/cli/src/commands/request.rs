//! `request`: sends a request and prints its reply.

use std::{
    collections::BTreeMap,
    fmt,
    io::{IsTerminal, stdin},
    time::Duration,
};

use clap::Args;
use serde_json::json;
use swarmmq_client::{Code, Error, Message, Reply};
use tokio::time::Instant;

use crate::support::{
    addresses,
    discover::{CONNECT_TIME_MAX, Target},
    input::read_whole,
    output::{Failure, Outcomes, base64, print},
    parse, signals,
    writer::{Ended, Writer},
};

/// Arguments of `request`.
#[derive(Args, Clone)]
pub(crate) struct RequestArgs {
    /// Address to send the request to, e.g. shop.prices
    address: String,
    /// The request; with `-` or a pipe, all of standard input
    body: Option<String>,
    /// Key of the request
    #[arg(long)]
    key: Option<String>,
    /// Header, encrypted together with the request; may be repeated
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse::header)]
    headers: Vec<(String, String)>,
    /// Longest wait for the reply; also the time to live of the request
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = parse::duration)]
    timeout: Duration,
}

impl fmt::Debug for RequestArgs {
    /// Omits body, key and headers, which must not reach logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestArgs").field("address", &self.address).finish_non_exhaustive()
    }
}

/// Runs `request`.
pub(crate) async fn run(args: &RequestArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let address = addresses::sendable(&args.address)?;
    if args.timeout.is_zero() {
        return Err(Failure::usage("no reply can come in no time", "give a longer --timeout"));
    }
    let body = match args.body.as_deref() {
        None if stdin().is_terminal() => Default::default(),
        None | Some("-") => read_whole(&mut stdin().lock())?,
        Some(text) => text.to_owned().into(),
    };
    let mut message = Message::new(address.as_str(), body);
    message.key = args.key.clone().map(Into::into);
    message.headers.extend(args.headers.iter().map(|(name, it)| (name.clone(), it.clone().into())));
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let began = Instant::now();
    let replied = tokio::select! {
        replied = client.request_with(message, args.timeout) => replied.map_err(|it| explain(it, args)),
        _ = signals::wait() => Err(Failure::interrupted(true, "interrupted before the reply")),
    };
    let time = began.elapsed();
    client.close().await;
    show(&replied?, time, as_json).await
}

fn explain(error: Error, RequestArgs { address, .. }: &RequestArgs) -> Failure {
    let hint = match error {
        Error::Failed { code: Code::NoSuchAddress, .. } => {
            format!("start a responder: `swarmmq reply {address} --exec COMMAND`")
        }
        Error::Unknown { code: Code::Deadline, .. } => format!(
            "a responder may have worked on it; `swarmmq group ls {address}` shows whether there is any, and --timeout waits longer"
        ),
        Error::Failed { code: Code::BadDelivery, .. } => {
            format!(
                "give a --timeout above the delay that `swarmmq address info {address}` shows, and of at most a year"
            )
        }
        _ => return error.into(),
    };
    Failure { hint, ..error.into() }
}

async fn show(
    Reply { id, headers, body, .. }: &Reply,
    time: Duration,
    as_json: bool,
) -> Outcomes<u8> {
    if as_json {
        let headers: BTreeMap<_, _> =
            headers.iter().map(|(name, value)| (name, String::from_utf8_lossy(value))).collect();
        let mut line =
            json!({"id": id.to_string(), "headers": headers, "seconds": time.as_secs_f64()});
        match str::from_utf8(body) {
            Ok(text) => line["body"] = text.into(),
            Err(_) => line["body_base64"] = base64(body).into(),
        }
        print(&line);
        return Ok(0);
    }
    let needs_feed = parse::is_text(body) && !body.ends_with(b"\n");
    let mut output = Writer::for_text()?;
    output.write(body.iter().copied().chain(needs_feed.then_some(b'\n')).collect());
    match output.finish().await.ended {
        Some(Ended::Failed(error)) => Err(Failure::output(error, "the reply is lost")),
        _ => Ok(0),
    }
}
