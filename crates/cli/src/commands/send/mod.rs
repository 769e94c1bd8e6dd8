//! `send`: publishes one message, one message several times, files, or each line of standard input.

mod batch;
pub(crate) mod bodies;
mod job_options;

use std::{collections::VecDeque, fmt, path::PathBuf, time::Duration};

use bytes::Bytes;
use clap::Args;
use serde::Serialize;
use swarmmq_client::{Error, Message, Pending, Producer, ProducerOptions, Receipt, SwarmMq};
use swarmmq_protocol::{
    delivery::{DeliveryOptions, Due, Priority},
    error::Code,
    order::Order,
    time::WallTime,
};
use tokio::time::Instant;

use self::{
    batch::BatchArgs,
    bodies::{Bodies, Place, Places},
    job_options::JobArgs,
};
use crate::support::{
    addresses, cluster_status,
    discover::{CLOSE_TIME_MAX, CONNECT_TIME_MAX, Target},
    output::{Failure, Outcomes, note, print_line},
    parse, signals,
    writer::{Ended, Writer},
};

/// Time without an acknowledgement after which the command asks the cluster for the reason.
const PATIENCE: Duration = Duration::from_secs(3);
/// Longest wait for pending acknowledgements after an interruption.
const INTERRUPTED_TIME_MAX: Duration = Duration::from_secs(1);
/// Bytes of receipts that may wait for the reader of standard output. Above it, sending pauses.
const RECEIPT_BYTES_MAX: u64 = 1 << 20;
/// Failed messages that are reported one by one. Further ones are only counted.
const FAILED_PRINTED_MAX: u64 = 10;

/// Arguments of `send`.
#[derive(Args, Clone)]
pub(crate) struct SendArgs {
    /// Address to send to, e.g. shop.orders
    address: String,
    /// The message; with `-` or a pipe, each line of standard input is a message. For binary
    /// input, such as an archive or an image, use `--file -`
    body: Option<String>,
    /// Send the whole file as one message; may be repeated, `-` is standard input
    #[arg(long = "file", value_name = "FILE", conflicts_with_all = ["body", "count"])]
    files: Vec<PathBuf>,
    /// Key of the message, e.g. a customer number; the orders `total` and `key` keep the order
    /// of each key
    #[arg(long)]
    key: Option<String>,
    /// Header, encrypted together with the message; may be repeated
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse::header)]
    headers: Vec<(String, String)>,
    /// Name of the message in its address. While one with this name is stored, and then for the
    /// --dedup-window, nothing is sent, and the id of that one is printed
    #[arg(long, value_name = "NAME")]
    dedup_key: Option<String>,
    /// Take the place of the message with this --dedup-key. Fails if a group has had that, unless
    /// this one is --unique or the address has --dedup-window 0
    #[arg(long, requires = "dedup_key", conflicts_with = "count")]
    replace: bool,
    /// Keep the name taken for exactly this time, whatever becomes of the message; at most 30d
    #[arg(long, value_name = "DURATION", requires = "dedup_key", value_parser = parse::retention)]
    dedup_for: Option<Duration>,
    /// Deliver the message no earlier than this long after it is stored, e.g. 5m; at most 366d
    #[arg(long, value_name = "DURATION", value_parser = parse::retention)]
    delay: Option<Duration>,
    /// Deliver the message no earlier than this time, e.g. 2027-01-31T12:00:00Z; a past one: at
    /// once
    #[arg(long, value_name = "TIME", value_parser = parse::date, conflicts_with = "delay")]
    at: Option<WallTime>,
    /// Let the message expire this long after it is stored, unless a consumer has it by then
    #[arg(long, value_name = "DURATION", value_parser = parse::retention)]
    ttl: Option<Duration>,
    /// high, normal or low; for addresses with order `key` or `none`
    #[arg(long, default_value = "normal", value_parser = parse::priority)]
    priority: Priority,
    /// Let the nodes record each step of the message, for `swarmmq trace`
    #[arg(long)]
    trace: bool,
    /// Let the nodes read the header `traceparent`, so that their spans link to it
    #[arg(long)]
    reveal_trace_context: bool,
    /// Number of times to send the message
    #[arg(long, default_value_t = 1)]
    count: u64,
    /// Order that the address must have, or is created with: total, key or none
    #[arg(long, value_parser = parse::order)]
    order: Option<Order>,
    /// Compress messages before encrypting them; not where a secret stands next to text that others
    /// choose, because the length could reveal it
    #[arg(long)]
    compress: bool,
    /// Time for each message to be stored; after it, the outcome of the message is unknown
    #[arg(long, value_name = "S", default_value = "30", value_parser = parse::duration)]
    deadline: Duration,
    #[command(flatten)]
    job: JobArgs,
    #[command(flatten)]
    batch: BatchArgs,
}

impl SendArgs {
    fn delivery(&self) -> DeliveryOptions {
        let due = self.delay.map(Due::After).or(self.at.map(Due::At));
        let Self { ttl, priority, replace: replaces, dedup_for, .. } = *self;
        DeliveryOptions { due, ttl, priority, replaces, dedup_for, job: self.job.options() }
    }

    fn message(&self, body: Bytes) -> Message {
        let mut message = Message::new(&self.address, body);
        message.key = self.key.clone().map(Bytes::from);
        message.is_traced = self.trace;
        message.delivery = self.delivery();
        message.dedup_key = self.dedup_key.clone().map(Bytes::from);
        self.headers
            .iter()
            .fold(message, |message, (name, value)| message.header(name, value.clone()))
    }

    /// Checks the options, and begins to read the messages.
    fn bodies(&self, is_batch: bool) -> Outcomes<Bodies> {
        addresses::sendable(&self.address)?;
        self.job.check()?;
        let hint = "correct --delay, --at, --ttl, --priority, --dedup-for, --attempts or --backoff";
        let checked = self.delivery().check(self.order.unwrap_or(Order::None));
        checked.map_err(|error| Failure::usage(error.to_string(), hint))?;
        let bodies = Bodies::of(self.body.as_deref(), self.count, &self.files)?;
        let is_one = bodies.are_given() && self.files.len() <= 1;
        if self.dedup_key.is_some() && !is_one {
            return Err(Failure::usage(
                "--dedup-key can only be used with a single message",
                "run `swarmmq send` once for each message, with its own ID",
            ));
        }
        if self.job.wait && !is_one && !is_batch {
            return Err(Failure::usage(
                "--wait is for a single message, or for a batch",
                "to wait for all of them, add --batch; `--file -` sends all input as one message",
            ));
        }
        Ok(bodies)
    }
}

impl fmt::Debug for SendArgs {
    /// Omits body, key and headers, which must not reach logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendArgs").field("address", &self.address).finish_non_exhaustive()
    }
}

#[derive(Serialize)]
struct Sent<'a> {
    id: String,
    address: &'a str,
    shard: u32,
    offset: Option<u64>,
    duplicate: bool,
}

impl<'a> Sent<'a> {
    fn new(address: &'a str, receipt: &Receipt) -> Self {
        Self {
            id: receipt.id.to_string(),
            address,
            shard: receipt.shard.0,
            offset: receipt.offset.map(|offset| offset.0),
            duplicate: receipt.duplicate,
        }
    }
}

/// Runs `send`.
pub(crate) async fn run(args: &SendArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let callbacks = args.batch.callbacks()?;
    let (mut args, bodies) = (args.clone(), args.bodies(callbacks.is_some())?);
    // An address with the default order could never take this message.
    let creates = args.order.is_some() || args.delivery().check(Order::Total).is_ok();
    let client =
        target.connect_with(target.options(CONNECT_TIME_MAX)?.sends_create(creates)).await?;
    let options = ProducerOptions::default()
        .order(args.order)
        .deadline(args.deadline)
        .compress(args.compress);
    let in_flight_max = options.in_flight;
    let producer = client.producer(options);
    let producer = if args.reveal_trace_context {
        producer.reveal_trace_context(&args.address)
    } else {
        producer
    };
    if let Some(callbacks) = callbacks {
        batch::run(&args, (&client, &producer), (bodies, callbacks), as_json).await?;
    } else {
        if args.job.wait {
            args.job.require_record(&client, &args.address).await?;
        }
        let sent = send_each(&args, (&client, &producer), (bodies, in_flight_max), as_json).await;
        let receipt = sent.map_err(|mut failure| {
            if !creates && failure.code == Code::NoSuchAddress.text() {
                failure.hint =
                    "for a priority, create it with `--order key` or `--order none`".into();
            }
            failure
        })?;
        if let Some(receipt) = receipt.filter(|_| args.job.wait) {
            args.job.print_result(&client, (&args.address, &receipt), as_json).await?;
        }
    }
    // All outcomes are known. Closing the session is optional.
    let _in_time = tokio::time::timeout(CLOSE_TIME_MAX, producer.close()).await.is_ok();
    client.close().await;
    Ok(0)
}

/// Sends messages that are no batch, and returns the last receipt.
async fn send_each(
    args: &SendArgs,
    (client, producer): (&SwarmMq, &Producer),
    (mut bodies, in_flight_max): (Bodies, usize),
    as_json: bool,
) -> Outcomes<Option<Receipt>> {
    let mut sending = Sending {
        args,
        as_json,
        prints_each: bodies.are_given(),
        output: Writer::for_text()?,
        pending: VecDeque::new(),
        sent: 0,
        receipt: None,
        failed: Places::default(),
        unknown: Places::default(),
        failure: None,
        last: None,
        is_stopped: false,
        has_queried: false,
    };
    tokio::select! {
        biased;
        signal = signals::wait() => {
            signal?;
            return Err(sending.interrupted().await);
        }
        () = sending.all(client, producer, &mut bodies, in_flight_max) => {}
    }
    if !as_json && !sending.prints_each && (sending.sent > 0 || sending.failure.is_none()) {
        let plural = if sending.sent == 1 { "" } else { "s" };
        print_line(format!("sent {} message{plural} to {}", sending.sent, args.address));
    }
    let receipt = sending.receipt;
    if let Some(failure) = sending.into_failure() {
        // The problem may be over by now, so only an unknown outcome is explained.
        let is_refused = failure.code == Code::NotAllowed.text();
        let problem = if failure.unknown && !is_refused {
            Some(cluster_status::problem(client).await)
        } else {
            None
        };
        return Err(failure.because(problem.as_deref()));
    }
    Ok(receipt)
}

struct Sending<'a> {
    args: &'a SendArgs,
    as_json: bool,
    /// Whether each message gets its own line of output.
    prints_each: bool,
    output: Writer,
    pending: VecDeque<(Place, Pending)>,
    sent: u64,
    /// That of the latest message that is stored.
    receipt: Option<Receipt>,
    /// Messages that are certainly not stored.
    failed: Places,
    /// Messages that may be stored.
    unknown: Places,
    failure: Option<(Place, Failure)>,
    /// The last message that was sent or has failed. Many are in flight at a time, so later ones
    /// than a refused one may be stored.
    last: Option<Place>,
    /// An error would also affect later messages, so no more are read.
    is_stopped: bool,
    /// Whether the cluster was asked why no acknowledgements arrive.
    has_queried: bool,
}

impl Sending<'_> {
    async fn all(
        &mut self,
        client: &SwarmMq,
        producer: &Producer,
        bodies: &mut Bodies,
        in_flight_max: usize,
    ) {
        let mut more = true;
        let mut patience = std::pin::pin!(tokio::time::sleep(PATIENCE));
        loop {
            more &= !self.is_stopped;
            if !more && self.pending.is_empty() {
                self.output.finish().await;
                return;
            }
            let is_read = self.output.waiting() < RECEIPT_BYTES_MAX;
            let body = tokio::select! {
                biased;
                (place, result) = first(&mut self.pending) => {
                    self.settle(place, result);
                    patience.as_mut().reset(Instant::now() + PATIENCE);
                    continue;
                }
                _ = self.output.changed(), if !is_read => continue,
                body = bodies.next(), if more && is_read && self.pending.len() < in_flight_max => body,
                () = &mut patience, if !self.pending.is_empty() && !self.has_queried => {
                    self.explain_delay(client).await;
                    patience.as_mut().reset(Instant::now() + PATIENCE);
                    continue;
                }
            };
            if self.pending.is_empty() {
                patience.as_mut().reset(Instant::now() + PATIENCE);
            }
            let Some((place, body)) = body else {
                more = false;
                continue;
            };
            match body {
                Err(failure) => {
                    // No line is read after one that cannot be read.
                    self.is_stopped |= matches!(place, Place::Line(_));
                    self.failed(place.clone(), failure);
                }
                Ok(body) => match producer.enqueue(self.args.message(body)).await {
                    Ok(pending) => self.pending.push_back((place.clone(), pending)),
                    Err(error) => self.refused(place.clone(), error),
                },
            }
            self.last = Some(place);
        }
    }

    /// Asks the cluster why nothing is acknowledged, and prints the reason once.
    async fn explain_delay(&mut self, client: &SwarmMq) {
        let problem = cluster_status::problem(client).await;
        note(format!("waiting: no acknowledgement for {} s; {problem}", PATIENCE.as_secs()));
        self.has_queried = true;
    }

    /// Collects the outcomes that arrive within [`INTERRUPTED_TIME_MAX`].
    async fn interrupted(&mut self) -> Failure {
        let rest = async {
            while !self.pending.is_empty() {
                let (place, result) = first(&mut self.pending).await;
                self.settle(place, result);
            }
            self.output.finish().await;
        };
        let _in_time = tokio::time::timeout(INTERRUPTED_TIME_MAX, rest).await.is_ok();
        self.pending.drain(..).for_each(|(place, _)| self.unknown.push(place));
        self.is_stopped = true;
        let message = format!("interrupted: {}", self.account());
        Failure { hint: self.resume(), ..Failure::interrupted(self.unknown.count > 0, message) }
    }

    /// Says which messages are stored. All statements hold for every message of the input.
    fn account(&self) -> String {
        let mut parts = vec![format!("{} stored", addresses::messages(self.sent))];
        if self.failed.count > 0 {
            parts.push(format!("not stored: {}", self.failed));
        }
        if self.unknown.count > 0 {
            parts.push(format!("perhaps stored: {}", self.unknown));
        }
        match &self.last {
            Some(last) if self.is_stopped => parts.push(format!("nothing after {last} was sent")),
            _ => {}
        }
        parts.join("; ")
    }

    /// Says how to continue without losing or repeating a message.
    fn resume(&self) -> String {
        let mut hint = "send only what is not stored or was not sent".to_owned();
        if self.unknown.count > 0 {
            hint += &format!(
                ", and what is perhaps stored if a repetition does no harm (`swarmmq recv {} --peek` shows unread messages)",
                self.args.address
            );
        }
        hint
    }

    fn settle(&mut self, place: Place, result: Result<Receipt, Error>) {
        match result {
            Ok(receipt) => {
                self.sent += 1;
                self.receipt = Some(receipt);
                let address = &self.args.address;
                let line = if self.as_json {
                    serde_json::to_string(&Sent::new(address, &receipt))
                        .expect("plain fields can be written")
                } else if self.prints_each && receipt.deduplicated {
                    format!("not stored again: {} has this --dedup-key in {address}", receipt.id)
                } else if self.prints_each {
                    let offset =
                        receipt.offset.map_or("unknown".to_owned(), |offset| offset.0.to_string());
                    format!(
                        "sent {} to {address}, shard {}, offset {offset}",
                        receipt.id, receipt.shard.0
                    )
                } else {
                    return;
                };
                if self.args.job.wait && !self.as_json {
                    // Standard output is for the result.
                    return note(line);
                }
                self.output.write((line + "\n").into_bytes());
            }
            Err(error) => self.refused(place, error),
        }
    }

    fn refused(&mut self, place: Place, error: Error) {
        self.is_stopped |= !is_about_message(&error);
        self.failed(place, Failure::from(error));
    }

    /// Records a failure. The command ends with the first one, but an unknown outcome takes
    /// precedence over a definite failure.
    fn failed(&mut self, place: Place, failure: Failure) {
        let places = if failure.unknown { &mut self.unknown } else { &mut self.failed };
        places.push(place.clone());
        if !self.is_single() && self.failed.count + self.unknown.count <= FAILED_PRINTED_MAX {
            note(format!("{place}: {}", failure.message));
        }
        if self.failure.as_ref().is_none_or(|(_, known)| failure.unknown && !known.unknown) {
            self.failure = Some((place, failure));
        }
    }

    fn is_single(&self) -> bool {
        self.args.count == 1 && self.args.body.as_deref().is_some_and(|body| body != "-")
    }

    /// The failure that the command reports at the end.
    fn into_failure(self) -> Option<Failure> {
        let Some((place, mut failure)) = self.failure.clone() else {
            let Some(Ended::Failed(error)) = self.output.progress().ended else { return None };
            return Some(Failure::output(error, "all messages are stored; do not send them again"));
        };
        if !self.is_single() {
            failure.message = format!("{}; {place}: {}", self.account(), failure.message);
            // The advice of an error may be to run the command again, which repeats messages.
            let is_repeatable = self.sent + self.unknown.count == 0;
            if failure.unknown || failure.exit == 3 && !is_repeatable {
                failure.hint = format!("see `swarmmq status`; then {}", self.resume());
            } else if !is_repeatable {
                failure.hint = format!("{}; then {}", failure.hint, self.resume());
            }
        }
        Some(failure)
    }
}

/// Whether an error concerns only this message. Any other error would also affect later messages.
fn is_about_message(error: &Error) -> bool {
    matches!(error, Error::Seal(_) | Error::Failed { code: Code::TooLarge, .. })
}

/// Waits for the outcome of the oldest message, forever if there is none. Cancel safe.
async fn first(pending: &mut VecDeque<(Place, Pending)>) -> (Place, Result<Receipt, Error>) {
    let Some((_, oldest)) = pending.front_mut() else { return std::future::pending().await };
    let result = oldest.await;
    let (place, _) = pending.pop_front().expect("it was waited for");
    (place, result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipt_json_has_the_documented_fields() {
        let sent =
            Sent { id: "i".into(), address: "a.b", shard: 3, offset: Some(7), duplicate: false };
        assert_eq!(
            serde_json::to_string(&sent).unwrap(),
            r#"{"id":"i","address":"a.b","shard":3,"offset":7,"duplicate":false}"#
        );
    }
}
