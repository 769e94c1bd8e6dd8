//! Receives and acknowledges messages of `backlog` as fast as it can: `read_backlog COUNT GROUP`.
//! It fails if their offsets do not rise. The scripts in `bench` use it.

use std::{collections::VecDeque, error::Error};

use swarmmq_client::{SubscribeOptions, SwarmMq};

const USAGE: &str = "usage: read_backlog COUNT GROUP";
const IN_FLIGHT: u32 = 4096;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let argument = |at| std::env::args().nth(at).ok_or(USAGE);
    let (count, group): (usize, _) = (argument(1)?.parse()?, argument(2)?);
    let client = SwarmMq::from_env().await?;
    let options = SubscribeOptions::default().group(group).credit_messages(2 * IN_FLIGHT);
    let mut consumer = client.subscribe("backlog", options.prefetch(2 * IN_FLIGHT)).await?;
    let (mut last, mut pending) = (None, VecDeque::new());
    for number in 0..count {
        let message = consumer.next().await.ok_or("the consumer has ended")??;
        assert!(last.replace(message.offset) < Some(message.offset), "{:?}", message.id);
        pending.push_back(message.ack_later());
        while pending.len() >= (IN_FLIGHT as usize).min(count - number) {
            pending.pop_front().expect("there is one").await?;
        }
    }
    consumer.close().await;
    client.close().await;
    Ok(())
}
