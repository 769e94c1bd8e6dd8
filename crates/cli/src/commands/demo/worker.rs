//! Producer and consumer processes of the demo. They report each event to the checker, one JSON
//! line each.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use serde::{Deserialize, Serialize};
use swarmmq_client::{Error, Message, Pending, ProducerOptions, Receipt, SubscribeOptions};
use swarmmq_protocol::error::Outcome;

use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    output::{Failure, Outcomes, print},
};

/// Deadline of each message. Far below the time limit of the demo.
pub(super) const DEADLINE: Duration = Duration::from_secs(10);
/// Most pending acknowledgements of a consumer.
const ACKS_MAX: usize = 256;

/// A line from a worker to the checker. Times are nanoseconds of the machine's monotonic clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum WorkerEvent {
    Acknowledged {
        producer: u16,
        sequence: u32,
        handed_ns: u64,
        now_ns: u64,
    },
    Unknown {
        producer: u16,
        sequence: u32,
        handed_ns: u64,
        now_ns: u64,
    },
    /// `late`: a first delivery that arrived after a later message of the same producer.
    Delivered {
        producer: u16,
        sequence: u32,
        handed_ns: u64,
        now_ns: u64,
        late: bool,
        /// Marked as a redelivery.
        again: bool,
    },
    /// A consumer has subscribed.
    Subscribed,
    Done,
    Failed {
        message: String,
    },
}

/// Arguments of the producer process.
#[derive(Args, Clone, Debug)]
pub(crate) struct ProducerArgs {
    #[arg(long)]
    address: String,
    #[arg(long)]
    number: u16,
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    #[arg(long)]
    seconds: u32,
    /// It continues after that time, second by second, while this file exists.
    #[arg(long)]
    hold: std::path::PathBuf,
}

/// Arguments of the consumer process.
#[derive(Args, Clone, Debug)]
pub(crate) struct ConsumerArgs {
    #[arg(long)]
    address: String,
}

pub(super) fn now_ns() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    time.tv_sec.unsigned_abs() * 1_000_000_000 + time.tv_nsec.unsigned_abs()
}

fn end_with_parent() -> Outcomes<()> {
    crate::support::system::end_with_parent().map_err(|error| {
        Failure::local(
            format!("cannot bind this process to the lifetime of its parent: {error}"),
            "run `swarmmq demo` again",
        )
    })
}

fn report_failure<T>(result: Outcomes<T>) -> Outcomes<T> {
    result.inspect_err(|failure| print(&WorkerEvent::Failed { message: failure.message.clone() }))
}

struct InFlight {
    sequence: u32,
    handed_ns: u64,
    pending: Pending,
}

/// `demo-producer`.
pub(crate) async fn produce(args: &ProducerArgs, target: &Target) -> Outcomes<u8> {
    end_with_parent()?;
    report_failure(publish(args, target).await)?;
    print(&WorkerEvent::Done);
    Ok(0)
}

async fn publish(args: &ProducerArgs, target: &Target) -> Outcomes<()> {
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let producer = client.producer(ProducerOptions::default().deadline(DEADLINE));
    let window = ProducerOptions::default().in_flight;
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / args.rate);
    let mut in_flight: VecDeque<InFlight> = VecDeque::new();
    let mut next = 0;
    let mut last = args.rate * args.seconds;
    while next < last || !in_flight.is_empty() {
        tokio::select! {
            biased;
            result = next_outcome(&mut in_flight) => {
                let (sent, result) = result;
                let (producer, sequence) = (args.number, sent.sequence);
                let (handed_ns, now_ns) = (sent.handed_ns, now_ns());
                match result {
                    Ok(_) => print(&WorkerEvent::Acknowledged { producer, sequence, handed_ns, now_ns }),
                    Err(error) if error.outcome() == Outcome::Unknown => {
                        print(&WorkerEvent::Unknown { producer, sequence, handed_ns, now_ns });
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            _ = ticks.tick(), if next < last && in_flight.len() < window => {
                let handed_ns = now_ns();
                let body = format!("{} {next} {handed_ns}", args.number);
                let pending = producer.enqueue(Message::new(&args.address, body)).await?;
                in_flight.push_back(InFlight { sequence: next, handed_ns, pending });
                next += 1;
                if next == last && args.hold.exists() {
                    last += args.rate;
                }
            }
        }
    }
    producer.close().await;
    client.close().await;
    Ok(())
}

/// Waits for the outcome of the oldest message, forever if there is none. Cancel safe.
async fn next_outcome(in_flight: &mut VecDeque<InFlight>) -> (InFlight, Result<Receipt, Error>) {
    match in_flight.front_mut() {
        None => std::future::pending().await,
        Some(oldest) => {
            let result = (&mut oldest.pending).await;
            (in_flight.pop_front().expect("looked at above"), result)
        }
    }
}

/// `demo-consumer`: runs until it is killed.
pub(crate) async fn consume(args: &ConsumerArgs, target: &Target) -> Outcomes<u8> {
    end_with_parent()?;
    report_failure(receive(args, target).await)?;
    Ok(0)
}

async fn receive(args: &ConsumerArgs, target: &Target) -> Outcomes<()> {
    let client = target.connect(CONNECT_TIME_MAX).await?;
    let mut consumer = client.subscribe(&args.address, SubscribeOptions::default()).await?;
    print(&WorkerEvent::Subscribed);
    let mut acks = VecDeque::new();
    let mut latest: BTreeMap<u16, u32> = BTreeMap::new();
    while let Some(received) = consumer.next().await {
        let received = received?;
        let (producer, sequence, handed_ns) = parts(&received.body).ok_or_else(|| {
            Failure::new(
                1,
                "demo",
                "a received message differs from what was sent",
                "please report this bug",
            )
        })?;
        let latest = latest.entry(producer).or_default();
        let late = !received.redelivered && sequence < *latest;
        *latest = sequence.max(*latest);
        // Reported before the acknowledgement, so that every acknowledged message was seen.
        print(&WorkerEvent::Delivered {
            producer,
            sequence,
            handed_ns,
            now_ns: now_ns(),
            late,
            again: received.redelivered,
        });
        acks.push_back(received.ack_later());
        if acks.len() > ACKS_MAX
            && let Some(ack) = acks.pop_front()
        {
            // A lost lease leads to a duplicate, which the checker counts.
            let _lost = ack.await.is_err();
        }
    }
    Err(Error::Closed.into())
}

fn parts(body: &Bytes) -> Option<(u16, u32, u64)> {
    let text = std::str::from_utf8(body).ok()?;
    let mut parts = text.split(' ');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_parsed_as_they_were_written() {
        for event in [
            WorkerEvent::Acknowledged { producer: 1, sequence: 2, handed_ns: 3, now_ns: 4 },
            WorkerEvent::Unknown { producer: 1, sequence: 2, handed_ns: 3, now_ns: 4 },
            WorkerEvent::Delivered {
                producer: 1,
                sequence: 2,
                handed_ns: 3,
                now_ns: 4,
                late: true,
                again: false,
            },
            WorkerEvent::Subscribed,
            WorkerEvent::Done,
            WorkerEvent::Failed { message: "x".into() },
        ] {
            let line = serde_json::to_string(&event).unwrap();
            assert_eq!(serde_json::from_str::<WorkerEvent>(&line).unwrap(), event);
        }
        assert_eq!(parts(&Bytes::from("1 2 3")), Some((1, 2, 3)));
        assert_eq!(parts(&Bytes::from("1 2")), None);
    }
}
