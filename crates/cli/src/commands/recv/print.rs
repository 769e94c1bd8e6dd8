//! Prints messages to standard output and acknowledges each when its reader has taken it.
//!
//! The next message is handed over when the reader has taken the previous one. All others stay in
//! the group.

use std::collections::VecDeque;

use swarmmq_client::{Consumer, Error, Received};
use tokio::time::Instant;

use super::{End, Ends, RecvArgs, Tally, closed, connected, sleep_until};
use crate::support::{
    line::{Format, Line},
    output::{Failure, Outcomes},
    writer::{Progress, Writer},
};

/// Prints messages until there is a reason to end.
pub(super) async fn run(
    args: &RecvArgs,
    consumer: &mut Consumer,
    Ends { until, stops, connection }: &mut Ends,
    format: Format,
    tally: &mut Tally,
) -> Outcomes<End> {
    let output = Writer::for_messages()?;
    let mut printing = Printing { output, handed: VecDeque::new(), format, tally, failure: None };
    let mut quiet_since = Instant::now();
    while args.left(printing.tally.done) > 0 {
        if printing.handed.is_empty()
            && let Some(failure) = printing.failure.take()
        {
            return Err(failure);
        }
        tokio::select! {
            biased;
            () = stops.next() => {
                printing.stop().await;
                return Ok(End::Signal);
            }
            () = sleep_until(*until) => {
                printing.stop().await;
                return Ok(End::TimeOut);
            }
            () = connected(connection) => quiet_since = Instant::now(),
            () = sleep_until(args.idle_timeout.map(|idle| quiet_since + idle)), if printing.handed.is_empty() => {
                printing.stop().await;
                return Ok(End::Idle);
            }
            progress = printing.output.changed() => {
                printing.acknowledge(progress);
                quiet_since = Instant::now();
                if closed(progress)? {
                    return Ok(End::ReaderLeft);
                }
            }
            next = consumer.next(), if printing.handed.is_empty() && printing.failure.is_none() => {
                // A consumer ends without an error only if the client is closed.
                let first = next.unwrap_or(Err(Error::Closed));
                printing.hand_over(first, consumer, args.left(printing.tally.done));
            }
        }
    }
    Ok(End::Enough)
}

struct Printing<'a> {
    output: Writer,
    /// Messages that the reader has not taken yet, each with the output position of its end.
    handed: VecDeque<(u64, Received)>,
    format: Format,
    tally: &'a mut Tally,
    /// Error that ended the consumer. It is reported after the reader has taken all earlier
    /// messages.
    failure: Option<Failure>,
}

impl Printing<'_> {
    /// Prints a message. If no process reads the output, also prints further messages that have
    /// arrived.
    fn hand_over(&mut self, first: Result<Received, Error>, consumer: &mut Consumer, left: u64) {
        let messages_max = left.min(self.output.messages_at_once() as u64) as usize;
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        let mut next = Some(first);
        while let Some(item) = next {
            match item {
                Ok(message) => {
                    self.format.put(&mut bytes, &Line::received(&message), &message.body);
                    ends.push((bytes.len(), message));
                }
                Err(error) => self.failure = self.tally.unopened.take(error).err(),
            }
            if self.failure.is_some() || ends.len() >= messages_max {
                break;
            }
            next = consumer.try_next();
        }
        let before = self.output.handed();
        self.output.write(bytes);
        self.handed.extend(ends.into_iter().map(|(end, message)| (before + end as u64, message)));
        // With `--raw`, an empty message has no bytes to wait for.
        self.acknowledge(self.output.progress());
    }

    /// Acknowledges the messages that the reader has taken.
    fn acknowledge(&mut self, progress: Progress) {
        while let Some((end, _)) = self.handed.front()
            && *end <= progress.taken
            && let Some((_, message)) = self.handed.pop_front()
        {
            self.tally.acks.push(message.ack_later());
            self.tally.done += 1;
        }
        self.tally.acks.reap();
    }

    async fn stop(&mut self) {
        let progress = self.output.stop().await;
        self.acknowledge(progress);
    }
}
