//! The options of a producer.

use std::time::Duration;

use swarmmq_protocol::{order::Order, policy::Policy};

#[cfg(doc)]
use crate::Producer;
use crate::options::setters;

/// Limits and behaviour of a producer. Each field has a method of the same name that sets it.
///
/// ```
/// use swarmmq_client::{Order, ProducerOptions};
///
/// # swarmmq_testing::doctest(async |client| {
/// let producer = client.producer(ProducerOptions::default().order(Order::Key).in_flight(1024));
/// # Ok(()) });
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProducerOptions {
    /// Largest number of messages without an outcome. At this limit [`Producer::enqueue`] waits. 1
    /// to 1,048,576, default 256. Their encrypted size is limited to 64 MiB; further messages wait
    /// unencrypted in this process.
    pub in_flight: usize,
    /// Time from [`Producer::send`] or [`Producer::enqueue`] to the outcome of a message. Default
    /// 30 s. After it, a message that was never sent has failed; otherwise its outcome is unknown.
    pub deadline: Duration,
    /// Order that addresses must have, or are created with. `None`: accept any order, and create
    /// with `total`.
    pub order: Option<Order>,
    /// How the producer selects shards for messages that any shard can store (order `none`, or
    /// order `key` without a key). `None`: as configured in the cluster. Set it to compare
    /// policies, or to exclude a producer from a comparison.
    pub policy: Option<Policy>,
    /// Compress bodies before encryption where that makes them smaller. Default false.
    ///
    /// Nodes and network observers see lengths, and the compressed length reveals something about
    /// the body. Do not use it for bodies that combine secrets with text that others choose.
    /// Consumers of versions before this option cannot open compressed messages.
    pub compress: bool,
    /// Its messages are copies of stored ones, which are acknowledged afterwards. They may exceed
    /// the quota `stored-bytes` by 16 MiB, so that a full quota can drain. Default false.
    pub forwards: bool,
}

impl Default for ProducerOptions {
    fn default() -> Self {
        Self {
            in_flight: 256,
            deadline: Duration::from_secs(30),
            order: None,
            policy: None,
            compress: false,
            forwards: false,
        }
    }
}

impl ProducerOptions {
    setters! {
        in_flight: usize,
        deadline: Duration,
        order: into Option<Order>,
        policy: into Option<Policy>,
        compress: bool,
        forwards: bool,
    }
}
