//! What `swarmmq bench`, `cargo x` and the comparison with other brokers share: sets of message
//! numbers, and charts.

mod bitmap;
pub mod chart;

pub use bitmap::Bitmap;
