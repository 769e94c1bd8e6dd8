//! Takes messages out of a cluster and into one, as JSON Lines or from a queue of Amazon SQS.
//!
//! `record` is the format of a line, and `copy` the message that is published for it. Both are
//! pure. [`dump`] writes lines, `input` reads and checks them, and [`load`] stores them. [`sqs`]
//! moves a backlog. Absent here: arguments, and results on standard output.

mod aws;
mod copy;
pub mod dump;
pub mod input;
pub mod load;
pub mod record;
pub mod sqs;
