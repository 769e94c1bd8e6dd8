//! Sends the requests for many addresses over one connection, without waiting for each response.

use futures_util::{Stream, StreamExt, stream};

/// Requests that are under way at a time. A node takes 256 of one connection.
pub(crate) const IN_FLIGHT_MAX: usize = 128;

/// The results of `requests` in their order. A request begins when there is a place for it.
pub(crate) fn pipelined<T>(
    requests: impl IntoIterator<Item: Future<Output = T>>,
) -> impl Stream<Item = T> {
    stream::iter(requests).buffered(IN_FLIGHT_MAX)
}
