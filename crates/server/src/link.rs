//! One client connection: bytes to frames, frames to bytes. Idle connections hold no buffers.

use std::{
    collections::VecDeque,
    io::{self, IoSlice, Read, Write},
};

use bytes::{Buf, Bytes, BytesMut};
use swarmmq_protocol::{
    frame::{FrameError, FrameHeader, FrameReader},
    limits::UNAUTHENTICATED_BYTES_MAX,
};

use swarmmq_tls::Stream;

use crate::{buffers::UNIT_BYTES, framer::Pieces};

/// Largest number of bytes read from one connection per iteration.
pub(crate) const READ_BUDGET_BYTES: usize = 1 << 20;
/// The same for an unauthenticated client. One byte above its allowance shows that it sends too
/// much.
pub(crate) const UNAUTHENTICATED_BUDGET_BYTES: usize = UNAUTHENTICATED_BYTES_MAX + 1;
const SLICES_MAX: usize = 32;
/// Places for parts that an empty outbox keeps.
const PARTS_KEPT: usize = 4;

/// Result of a read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReadState {
    /// The socket is empty for now.
    Drained,
    /// The budget is used up; there may be more data.
    More,
    /// The peer closed the connection, or it broke.
    Closed,
}

/// How to read.
#[derive(Clone, Copy)]
pub(crate) struct Reading {
    /// Most bytes.
    pub(crate) budget: usize,
    /// The peer sends no more. Then only the end of the stream shows that everything was read.
    pub(crate) ended: bool,
}

/// What carries the bytes of a link. It never waits for the peer.
pub(crate) trait Transport {
    /// Appends what has arrived to `pieces`. Returns the number of bytes.
    fn fill(&mut self, pieces: &mut Pieces, reading: Reading) -> (ReadState, usize);
    /// Takes bytes from the front of `out`. Returns how many.
    fn send(&mut self, out: &mut Outbox) -> io::Result<usize>;
    /// Passes on what it has taken. `WouldBlock`: call again when the socket is writable.
    fn send_held(&mut self) -> io::Result<()>;
    /// Bytes that have gone to the socket since the last call, in which time it has `taken` these.
    fn take_sent(&mut self, taken: usize) -> usize {
        taken
    }
    /// Bytes in buffers of its own.
    fn held_bytes(&self) -> usize {
        0
    }
}

/// Fake sockets, each read of which is a piece.
#[cfg(test)]
impl<S: Read + Write> Transport for S {
    fn fill(&mut self, pieces: &mut Pieces, reading: Reading) -> (ReadState, usize) {
        fill(&mut Stream::plain(self), reading, |piece| pieces.push(piece.into()))
    }

    fn send(&mut self, out: &mut Outbox) -> io::Result<usize> {
        out.write(self)
    }

    fn send_held(&mut self) -> io::Result<()> {
        self.flush()
    }
}

/// Bytes waiting for a socket. Holds none of their buffers while empty.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    parts: VecDeque<Bytes>,
    bytes: usize,
}

impl Outbox {
    /// Number of waiting bytes.
    pub(crate) fn len(&self) -> usize {
        self.bytes
    }

    /// Whether no bytes are waiting.
    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Appends bytes.
    pub(crate) fn push(&mut self, bytes: Bytes) {
        self.bytes += bytes.len();
        if !bytes.is_empty() {
            self.parts.push_back(bytes);
        }
    }

    /// Moves at most `bytes_max` from its front to the end of `other`. Returns how many.
    pub(crate) fn move_to(&mut self, other: &mut Self, bytes_max: usize) -> usize {
        let count = self.bytes.min(bytes_max);
        let end = other.bytes + count;
        while other.bytes < end {
            let front = self.parts.front_mut().expect("it has that many bytes");
            other.push(front.split_to(front.len().min(end - other.bytes)));
            if front.is_empty() {
                self.parts.pop_front();
            }
        }
        self.bytes -= count;
        count
    }

    /// Writes as much as `stream` accepts in one call, using several parts. Returns the number of
    /// bytes; zero is an error.
    pub(crate) fn write(&mut self, stream: &mut impl Write) -> io::Result<usize> {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let mut used = 0;
        for (slice, bytes) in slices.iter_mut().zip(&self.parts) {
            *slice = IoSlice::new(bytes);
            used += 1;
        }
        let count = stream.write_vectored(&slices[..used])?;
        if count == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.bytes -= count;
        let mut left = count;
        while left > 0 {
            let front = self.parts.front_mut().expect("written bytes are from this queue");
            let part = left.min(front.len());
            front.advance(part);
            left -= part;
            if front.is_empty() {
                self.parts.pop_front();
            }
        }
        if self.parts.is_empty() {
            self.parts.shrink_to(PARTS_KEPT);
        }
        Ok(count)
    }
}

/// One connection over `S`, a non-blocking socket.
#[derive(Debug)]
pub(crate) struct Link<S> {
    pub(crate) stream: S,
    reader: FrameReader,
    input: Pieces,
    out: Outbox,
    /// The latest result of [`Link::recount`].
    counted_bytes: usize,
    authenticated: bool,
    /// Output waits until the socket is writable.
    pub(crate) blocked: bool,
    /// No more frames are accepted; queued output is still sent.
    pub(crate) closing: bool,
    /// The peer sends nothing beyond what has already arrived.
    pub(crate) ended: bool,
    /// Queued for another read.
    pub(crate) unread: bool,
    /// Its time ended while it may have had complete frames. They come before any further read.
    pub(crate) is_interrupted: bool,
}

impl<S: Transport> Link<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            reader: FrameReader::new(),
            input: Pieces::default(),
            out: Outbox::default(),
            counted_bytes: 0,
            authenticated: false,
            blocked: false,
            closing: false,
            ended: false,
            unread: false,
            is_interrupted: false,
        }
    }

    /// Whether frames of full size are allowed.
    pub(crate) fn is_authenticated(&self) -> bool {
        self.authenticated
    }

    /// Allows frames of full size from now on.
    pub(crate) fn set_authenticated(&mut self) {
        self.authenticated = true;
        self.reader.set_authenticated();
    }

    /// Accepts no more frames from now on.
    pub(crate) fn begin_closing(&mut self) {
        self.closing = true;
        (self.reader, self.input) = Default::default();
    }

    /// Reads available bytes. Returns how many.
    pub(crate) fn read(&mut self) -> (ReadState, usize) {
        let budget =
            if self.authenticated { READ_BUDGET_BYTES } else { UNAUTHENTICATED_BUDGET_BYTES };
        self.stream.fill(&mut self.input, Reading { budget, ended: self.ended })
    }

    /// Returns the next complete frame from the read buffer.
    pub(crate) fn next_frame(&mut self) -> Result<Option<(FrameHeader, Bytes)>, FrameError> {
        loop {
            let next = self.reader.next_frame();
            if !matches!(next, Ok(None)) || !self.input.move_first(self.reader.buffer()) {
                return next;
            }
        }
    }

    /// See [`FrameReader::next_request`].
    pub(crate) fn next_request(&self) -> u64 {
        self.reader.next_request()
    }

    /// Queues output.
    pub(crate) fn queue(&mut self, bytes: BytesMut) {
        self.out.push(bytes.freeze());
    }

    /// Size of its input buffer and unsent output in bytes, cut to whole units. `None`: it has not
    /// changed since the last call.
    pub(crate) fn recount(&mut self) -> Option<usize> {
        let others = self.input.len() + self.out.len() + self.stream.held_bytes();
        let bytes = (self.reader.buffer().capacity() + others) / UNIT_BYTES * UNIT_BYTES;
        (std::mem::replace(&mut self.counted_bytes, bytes) != bytes).then_some(bytes)
    }

    /// Writes as much as the socket accepts. Returns whether everything was sent.
    pub(crate) fn write(&mut self) -> io::Result<bool> {
        while !self.out.is_empty() {
            match self.stream.send(&mut self.out) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.blocked = true;
                    return Ok(false);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        // The TLS session may still hold accepted bytes as records.
        self.blocked = match self.stream.send_held() {
            Ok(()) => false,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => true,
            Err(error) => return Err(error),
        };
        Ok(!self.blocked)
    }

    /// Size of this connection's buffers in bytes.
    #[cfg(test)]
    fn buffered_bytes(&mut self) -> usize {
        self.reader.buffer().capacity() + self.out.len()
    }
}

/// Reads from `stream` until it is empty or `budget` bytes were read, and shows them to `take`.
/// Returns the number of bytes.
pub(crate) fn fill(
    stream: &mut Stream<impl Read + Write>,
    Reading { budget, ended }: Reading,
    mut take: impl FnMut(&[u8]),
) -> (ReadState, usize) {
    let mut taken = 0;
    while taken < budget {
        match stream.read_pieces(budget - taken, &mut take) {
            Ok(0) => return (ReadState::Closed, taken),
            Ok(count) => {
                taken += count;
                if taken < budget && !ended {
                    // A short read means that the socket is empty. The next event signals new data.
                    return (ReadState::Drained, taken);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return (ReadState::Drained, taken);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => return (ReadState::Closed, taken),
        }
    }
    (ReadState::More, taken)
}

#[cfg(test)]
mod tests {
    use super::*;
    use swarmmq_protocol::frame::{self, Ping};

    /// A socket with limited input and limited space for output.
    #[derive(Default)]
    struct Socket {
        incoming: VecDeque<u8>,
        ended: bool,
        free_bytes: usize,
        written: Vec<u8>,
        /// Accepted bytes that have not been sent.
        waiting: bool,
    }

    impl Read for Socket {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            if self.incoming.is_empty() && !self.ended && !into.is_empty() {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            self.incoming.read(into)
        }
    }

    impl Write for Socket {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.free_bytes == 0 {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            let count = bytes.len().min(self.free_bytes);
            self.free_bytes -= count;
            self.written.extend_from_slice(&bytes[..count]);
            Ok(count)
        }

        fn flush(&mut self) -> io::Result<()> {
            if self.waiting { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
        }
    }

    fn link(incoming: &[u8]) -> Link<Socket> {
        Link::new(Socket { incoming: incoming.iter().copied().collect(), ..Socket::default() })
    }

    fn ping() -> BytesMut {
        let mut bytes = BytesMut::new();
        frame::encode(&Ping, 7, &mut bytes);
        bytes
    }

    #[test]
    fn a_fragmented_frame_is_returned_when_complete_and_frees_its_buffer() {
        let bytes = ping();
        let mut link = link(&bytes[..5]);
        assert_eq!(link.read(), (ReadState::Drained, 5));
        assert!(link.next_frame().unwrap().is_none());
        link.stream.incoming.extend(&bytes[5..]);
        assert_eq!(link.read().0, ReadState::Drained);
        assert_eq!(link.next_frame().unwrap().unwrap().0.request, 7);
        assert!(link.next_frame().unwrap().is_none());
        assert_eq!(link.buffered_bytes(), 0);
    }

    #[test]
    fn data_before_the_end_of_the_stream_is_read_completely() {
        let mut link = link(&ping());
        link.stream.ended = true;
        link.ended = true;
        assert_eq!(link.read(), (ReadState::Closed, 16));
        assert!(link.next_frame().unwrap().is_some());
    }

    #[test]
    fn no_more_than_the_allowance_is_read_from_an_unauthenticated_client() {
        let mut link = link(&vec![0; 1 << 20]);
        assert_eq!(link.read(), (ReadState::More, UNAUTHENTICATED_BUDGET_BYTES));
        link.set_authenticated();
        link.stream.incoming.extend(&vec![0; 1 << 20]);
        assert_eq!(link.read(), (ReadState::More, READ_BUDGET_BYTES));
    }

    #[test]
    fn output_is_sent_in_order_as_fast_as_the_peer_reads() {
        let mut link = link(&[]);
        for part in [&b"one "[..], b"two ", b"three"] {
            link.queue(BytesMut::from(part));
        }
        link.stream.free_bytes = 6;
        assert!(!link.write().unwrap());
        assert!(link.blocked);
        link.stream.free_bytes = 100;
        assert!(link.write().unwrap());
        assert!(!link.blocked);
        assert_eq!(link.stream.written, b"one two three");
        assert_eq!((link.out.len(), link.buffered_bytes()), (0, 0));
    }

    #[test]
    fn accepted_but_unsent_bytes_block_the_link() {
        let mut link = link(&[]);
        link.stream.free_bytes = 100;
        link.stream.waiting = true;
        link.queue(BytesMut::from(&b"word"[..]));
        assert!(!link.write().unwrap() && link.blocked);
        link.stream.waiting = false;
        assert!(link.write().unwrap() && !link.blocked);
        assert_eq!(link.stream.written, b"word");
    }

    #[test]
    fn output_counts_in_whole_units_until_it_is_sent() {
        let mut link = link(&[]);
        let mut counts = Vec::new();
        for bytes in [UNIT_BYTES - 1, UNIT_BYTES, 0] {
            link.queue(BytesMut::zeroed(bytes));
            counts.push(link.recount());
        }
        link.stream.free_bytes = 2 * UNIT_BYTES;
        assert!(link.write().unwrap());
        assert_eq!((counts, link.recount()), (vec![None, Some(UNIT_BYTES), None], Some(0)));
    }
}
