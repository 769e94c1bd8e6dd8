//! `recv --peek`: prints stored messages without taking them.

use std::time::Duration;

use swarmmq_client::SwarmMq;
use tokio::time::Instant;

use super::{RecvArgs, Unopened};
use crate::support::{
    addresses::address,
    discover::Target,
    groups::{note_lost_history, note_no_history},
    line::{Format, Line},
    output::{Failure, Outcomes},
    writer::Writer,
};

/// Prints page by page.
///
/// A message that cannot be decrypted is reported on standard error, and the others are still
/// printed. The command then ends with the exit code of that error.
pub(super) async fn run(
    args: &RecvArgs,
    target: &Target,
    (connect_time, until): (Duration, Option<Instant>),
    format: Format,
) -> Outcomes<u8> {
    let client = target.connect(connect_time).await?;
    tokio::select! {
        biased;
        result = print(args, &client, format) => result,
        () = super::sleep_until(until), if args.follow && args.number.is_none() => Ok(0),
        () = super::sleep_until(until) => Err(Failure::new(
            8,
            "timeout",
            "not all messages were printed in time",
            "`swarmmq status` shows what to do; or use a longer --timeout",
        )),
    }
}

async fn print(args: &RecvArgs, client: &SwarmMq, format: Format) -> Outcomes<u8> {
    let number =
        args.number.map_or(usize::MAX, |number| usize::try_from(number).unwrap_or(usize::MAX));
    let name = &args.addresses[0];
    note_lost_history(client, &address(name)?, args.from).await?;
    let mut peeking = if args.delayed {
        client.peek_delayed(name, number).await?
    } else if args.follow {
        note_no_history(client, &address(name)?).await?;
        client.follow(name, args.from).await?
    } else {
        client.peek_pages(name, args.from, number).await?
    };
    let mut output = Writer::for_text()?;
    let mut seen: u64 = 0;
    let mut unopened = Unopened::default();
    while args.left(seen) > 0
        && let Some(page) = peeking.next_page().await?
    {
        let mut lines = Vec::new();
        for message in page.into_iter().take(number - seen as usize) {
            seen += 1;
            match message {
                Ok(message) => format.put(&mut lines, &Line::seen(&message), &message.body),
                Err(error) => unopened.report("skipped", error),
            }
        }
        output.write(lines);
        if super::closed(output.finish().await)? {
            // The reader has closed the output.
            break;
        }
    }
    unopened.into_failure(seen).map_or(Ok(0), Err)
}
