//! A TLS session over a non-blocking socket. The stream itself can be read and written without
//! blocking.
//!
//! **Reading** continues until the buffer is full or no data is left, because callers treat a short
//! read as an empty socket.
//!
//! **Writing** accepts bytes only if nothing is left from the previous write. Encrypted bytes that
//! the socket does not take are buffered, at most one piece of [`PIECE_BYTES`]. `flush` returns
//! `WouldBlock` until they are sent. Before the handshake is complete nothing is accepted, but both
//! reading and writing send handshake messages.
//!
//! An idle session has no buffers. Encryption and decryption use buffers of the thread, and only
//! incomplete data is kept. The same type can also be a plain socket, for loopback connections
//! without TLS.

use std::{
    cell::RefCell,
    fmt,
    io::{self, IoSlice, Read, Write},
};

use rustls::{
    Error,
    client::UnbufferedClientConnection,
    server::UnbufferedServerConnection,
    unbuffered::{ConnectionState, EncodeError, EncryptError, UnbufferedStatus},
};
use swarmmq_protocol::{handshake::ChannelBinding, limits::UNAUTHENTICATED_BYTES_MAX};

use crate::{Name, TlsError, identity::verified_name};

/// Largest piece of plaintext that is encrypted at once: four full records.
const PIECE_BYTES: usize = 64 << 10;
/// Largest number of encrypted bytes that are read at once.
const READ_BYTES: usize = 64 << 10;
/// Additional buffer space for the overhead of the records and for a protocol message before them.
const OVERHEAD_BYTES: usize = 1 << 10;
/// Slices of at least this size get their own records. Smaller ones are collected first.
const WHOLE_BYTES: usize = 16 << 10;
/// Allowed first bytes of a handshake: alert or handshake record (RFC 8446, 5.1).
const RECORD_TYPES: [u8; 2] = [21, 22];

/// Response to a peer that does not use TLS: the fatal alert unexpected_message, not encrypted (RFC
/// 8446, 6).
const PLAINTEXT_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 10];

/// Buffers that all sessions of a thread share.
struct Scratch {
    incoming: Vec<u8>,
    gathered: Vec<u8>,
    outgoing: Vec<u8>,
}

thread_local! {
    static SCRATCH: RefCell<Scratch> = const {
        RefCell::new(Scratch { incoming: Vec::new(), gathered: Vec::new(), outgoing: Vec::new() })
    };
}

/// A socket with or without a TLS session.
#[derive(Debug)]
pub struct Stream<S> {
    socket: S,
    session: Option<Box<Session>>,
}

enum Side {
    Client(UnbufferedClientConnection),
    Server(UnbufferedServerConnection),
}

struct Session {
    side: Side,
    /// Encrypted bytes of an incomplete record.
    partial: Vec<u8>,
    /// Decrypted bytes that did not fit into the caller's buffer, and how many of them were read
    /// since.
    spill: Vec<u8>,
    spill_read: usize,
    /// Encrypted bytes that the socket has not taken, and how many of them it has taken since.
    unsent: Vec<u8>,
    unsent_written: usize,
    /// Encrypted bytes that the other end may still send before it is authenticated. `None`: no
    /// limit any more.
    allowance: Option<usize>,
    /// The TLS handshake is complete.
    is_established: bool,
    peer: Option<Name>,
    binding: Option<ChannelBinding>,
    /// No more data will arrive.
    is_ended: bool,
    failure: Option<TlsError>,
    broken: Option<io::ErrorKind>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session")
            .field("is_established", &self.is_established)
            .field("peer", &self.peer)
            .field("failure", &self.failure)
            .finish_non_exhaustive()
    }
}

/// What the TLS library needs next.
enum Next {
    /// Another call, because its state changed.
    Again,
    /// Nothing. It can encrypt data.
    Open,
    /// Data from the other end.
    Blocked,
    /// Nothing. The other end has closed the session.
    Ended,
}

/// Destination of decrypted bytes: first the caller, then the session's own buffer.
struct Sink<'a> {
    take: &'a mut dyn FnMut(&[u8]),
    bytes_max: usize,
    filled: usize,
}

impl Sink<'_> {
    /// Passes on as many of `bytes` as the caller wants. Returns how many.
    fn put(&mut self, bytes: &[u8]) -> usize {
        let count = bytes.len().min(self.bytes_max - self.filled);
        if count > 0 {
            (self.take)(&bytes[..count]);
        }
        self.filled += count;
        count
    }
}

impl<S> Stream<S> {
    /// Stream without TLS: bytes are sent as they are.
    pub fn plain(socket: S) -> Self {
        Self { socket, session: None }
    }

    pub(crate) fn client(socket: S, session: UnbufferedClientConnection) -> Self {
        Self { socket, session: Some(Box::new(Session::new(Side::Client(session)))) }
    }

    pub(crate) fn server(socket: S, session: UnbufferedServerConnection) -> Self {
        Self { socket, session: Some(Box::new(Session::new(Side::Server(session)))) }
    }

    /// The underlying socket, for polling.
    pub fn socket(&self) -> &S {
        &self.socket
    }

    /// The underlying socket, for registering it with a poller. Callers must not read from it or
    /// write to it.
    pub fn socket_mut(&mut self) -> &mut S {
        &mut self.socket
    }

    /// Whether a TLS handshake is in progress. Always false without TLS.
    pub fn is_handshaking(&self) -> bool {
        self.session.as_ref().is_some_and(|session| !session.is_established)
    }

    /// Whether the stream uses TLS.
    pub fn is_encrypted(&self) -> bool {
        self.session.is_some()
    }

    /// Holder of the other end's certificate, once the handshake is complete.
    pub fn peer(&self) -> Option<&Name> {
        self.session.as_ref()?.peer.as_ref()
    }

    /// Names this TLS session, and no other. `None` until the handshake is complete.
    pub fn binding(&self) -> Option<ChannelBinding> {
        match &self.session {
            Some(session) => session.binding.filter(|_| session.is_established),
            None => Some(ChannelBinding::default()),
        }
    }

    /// Whether decrypted bytes are left. The socket produces no further event for them.
    pub fn has_more(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.spill.len() > session.spill_read)
    }

    /// Whether encrypted bytes wait for the socket.
    pub fn has_unsent(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.unsent.len() > session.unsent_written)
    }

    /// Removes the limit for received bytes, because the caller has authenticated the other end.
    pub fn trust(&mut self) {
        if let Some(session) = &mut self.session {
            session.allowance = None;
        }
    }

    /// Size of the session's own buffers, in bytes.
    #[cfg(test)]
    pub(crate) fn buffered_bytes(&self) -> usize {
        let kept = |session: &Session| {
            session.partial.capacity() + session.spill.capacity() + session.unsent.capacity()
        };
        self.session.as_deref().map_or(0, kept)
    }

    /// Reason why the session failed, if it did.
    pub fn failure(&self) -> Option<&TlsError> {
        self.session.as_ref()?.failure.as_ref()
    }
}

impl<S: Read + Write> Stream<S> {
    /// Like [`Read::read`], but shows the bytes to `take` where they are decrypted, in pieces. So
    /// they are copied once, to wherever they are to stay. `take` must not use any stream.
    pub fn read_pieces(
        &mut self,
        bytes_max: usize,
        mut take: impl FnMut(&[u8]),
    ) -> io::Result<usize> {
        let mut sink = Sink { take: &mut take, bytes_max, filled: 0 };
        SCRATCH.with_borrow_mut(|Scratch { incoming, .. }| {
            incoming.resize(READ_BYTES, 0);
            if let Some(session) = &mut self.session {
                return session.read(&mut self.socket, sink, incoming);
            }
            loop {
                let space = READ_BYTES.min(bytes_max - sink.filled);
                let count = match self.socket.read(&mut incoming[..space]) {
                    Err(error) if sink.filled == 0 => return Err(error),
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    result => result.unwrap_or(0),
                };
                if sink.put(&incoming[..count]) < READ_BYTES || sink.filled == bytes_max {
                    return Ok(sink.filled);
                }
            }
        })
    }

    /// Continues the handshake as far as the socket allows, without reading application data.
    /// Returns whether it is complete.
    pub fn handshake(&mut self) -> io::Result<bool> {
        if self.is_handshaking() {
            match self.read(&mut []) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            let is_over = self.session.as_ref().is_none_or(|session| session.is_ended);
            if is_over && self.is_handshaking() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(!self.is_handshaking())
    }

    /// Announces the end of the stream, if the socket accepts that at once.
    ///
    /// The other end also accepts a stream that ends without it, because frames contain their
    /// lengths.
    pub fn close(&mut self) {
        let Some(session) = &mut self.session else { return };
        if !session.is_established || session.failure.is_some() || session.has_unsent() {
            return;
        }
        SCRATCH.with_borrow_mut(|scratch| {
            let Scratch { outgoing, .. } = scratch;
            outgoing.resize(PIECE_BYTES + OVERHEAD_BYTES, 0);
            let kept = &mut session.partial;
            let count = match &mut session.side {
                Side::Client(side) => close_notify(side.process_tls_records(kept), outgoing),
                Side::Server(side) => close_notify(side.process_tls_records(kept), outgoing),
            };
            // The connection is closed in any case, so an error does not matter.
            let _unsent = self.socket.write(&outgoing[..count]).is_err();
        });
    }
}

impl<S: Read + Write> Read for Stream<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (bytes_max, mut free) = (buffer.len(), buffer);
        self.read_pieces(bytes_max, |piece| {
            free.split_off_mut(..piece.len()).expect("it fits").copy_from_slice(piece);
        })
    }
}

impl<S: Read + Write> Write for Stream<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(session) = &mut self.session else { return self.socket.write(bytes) };
        SCRATCH.with_borrow_mut(|scratch| {
            session.write(&mut self.socket, &[IoSlice::new(bytes)], scratch)
        })
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let Some(session) = &mut self.session else { return self.socket.write_vectored(slices) };
        SCRATCH.with_borrow_mut(|scratch| session.write(&mut self.socket, slices, scratch))
    }

    fn flush(&mut self) -> io::Result<()> {
        match &mut self.session {
            Some(session) => session.flush(&mut self.socket),
            None => self.socket.flush(),
        }
    }
}

impl Side {
    /// Whether the TLS library has something to send.
    fn wants_write(&self) -> bool {
        match self {
            Self::Client(side) => side.wants_write(),
            Self::Server(side) => side.wants_write(),
        }
    }
}

impl Session {
    fn new(side: Side) -> Self {
        Self {
            side,
            partial: Vec::new(),
            spill: Vec::new(),
            spill_read: 0,
            unsent: Vec::new(),
            unsent_written: 0,
            allowance: Some(UNAUTHENTICATED_BYTES_MAX),
            is_established: false,
            peer: None,
            binding: None,
            is_ended: false,
            failure: None,
            broken: None,
        }
    }

    fn has_unsent(&self) -> bool {
        self.unsent.len() > self.unsent_written
    }

    fn read(
        &mut self,
        socket: &mut (impl Read + Write),
        mut sink: Sink<'_>,
        incoming: &mut [u8],
    ) -> io::Result<usize> {
        self.read_spill(&mut sink);
        self.begin();
        while (sink.filled < sink.bytes_max || !self.is_established)
            && !self.is_ended
            && self.failure.is_none()
            && self.broken.is_none()
        {
            let kept = self.partial.len();
            if kept == READ_BYTES {
                self.failure = Some(TlsError::Broken("a record is too long".into()));
                break;
            }
            incoming[..kept].copy_from_slice(&self.partial);
            // One byte more than allowed is enough to detect that the limit is exceeded.
            let space = (READ_BYTES - kept).min(self.allowance.map_or(READ_BYTES, |left| left + 1));
            match socket.read(&mut incoming[kept..kept + space]) {
                Ok(0) => self.is_ended = true,
                Ok(count) => {
                    self.count_received(&incoming[..count], kept == 0, count);
                    if self.failure.is_none() {
                        let all = kept + count;
                        let used = self.process_records(&mut incoming[..all], &mut sink);
                        self.partial.clear();
                        self.partial.extend_from_slice(&incoming[used..all]);
                    }
                    // A short read means that the socket is empty. The next event reports new data.
                    if count < space {
                        break;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => self.broken = Some(error.kind()),
            }
        }
        if self.partial.is_empty() {
            self.partial = Vec::new();
        }
        // Sends handshake messages, key updates and alerts. The next write sends the rest.
        if let Err(error) = self.flush(socket)
            && error.kind() != io::ErrorKind::WouldBlock
        {
            self.broken = Some(error.kind());
        }
        if sink.filled > 0 {
            return Ok(sink.filled);
        }
        if let Some(failure) = &self.failure {
            return Err(failure.clone().into());
        }
        match (self.is_ended, self.broken) {
            (true, _) => Ok(0),
            (false, Some(kind)) => Err(kind.into()),
            (false, None) => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    /// Counts bytes of an unauthenticated peer, and checks whether they can be TLS.
    fn count_received(&mut self, bytes: &[u8], is_record_start: bool, count: usize) {
        let Some(left) = self.allowance else { return };
        let is_first = left == UNAUTHENTICATED_BYTES_MAX;
        match left.checked_sub(count) {
            Some(left) => self.allowance = Some(left),
            None => self.failure = Some(TlsError::TooMuch),
        }
        if is_first && is_record_start && !RECORD_TYPES.contains(&bytes[0]) {
            self.failure = Some(TlsError::PlainText);
            self.unsent.extend_from_slice(&PLAINTEXT_ALERT);
        }
    }

    fn read_spill(&mut self, sink: &mut Sink<'_>) {
        self.spill_read += sink.put(&self.spill[self.spill_read..]);
        if self.spill_read == self.spill.len() {
            self.spill = Vec::new();
            self.spill_read = 0;
        }
    }

    /// Processes all complete records in `records`. Returns their total length.
    fn process_records(&mut self, records: &mut [u8], sink: &mut Sink<'_>) -> usize {
        let mut used = 0;
        // After a failure the loop only collects the alert for the other end. The library must not
        // process the invalid bytes again.
        while self.failure.is_none() || self.side.wants_write() {
            let left = &mut records[used..];
            let (discard, next) = match &mut self.side {
                Side::Client(side) => {
                    take(side.process_tls_records(left), sink, &mut self.spill, &mut self.unsent)
                }
                Side::Server(side) => {
                    take(side.process_tls_records(left), sink, &mut self.spill, &mut self.unsent)
                }
            };
            used += discard;
            match next {
                Ok(Next::Again) => {}
                Ok(Next::Open | Next::Blocked) => break,
                Ok(Next::Ended) => {
                    self.is_ended = true;
                    break;
                }
                Err(error) => {
                    self.failure.get_or_insert_with(|| error.into());
                }
            }
        }
        if !self.is_established {
            self.binding = crate::binding::take().or(self.binding);
        }
        if !self.is_established && self.failure.is_none() {
            let (is_handshaking, certificates) = match &self.side {
                Side::Client(side) => (side.is_handshaking(), side.peer_certificates()),
                Side::Server(side) => (side.is_handshaking(), side.peer_certificates()),
            };
            if !is_handshaking {
                self.is_established = true;
                self.peer = certificates.and_then(|chain| verified_name(chain.first()?));
            }
        }
        used
    }

    fn write(
        &mut self,
        socket: &mut (impl Read + Write),
        slices: &[IoSlice<'_>],
        scratch: &mut Scratch,
    ) -> io::Result<usize> {
        self.begin();
        self.flush(socket)?;
        if let Some(failure) = &self.failure {
            return Err(failure.clone().into());
        }
        if !self.is_established {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let Scratch { gathered, outgoing, .. } = scratch;
        let (mut taken, mut count) = (0, 0);
        gathered.clear();
        for slice in slices {
            let piece = &slice[..slice.len().min(PIECE_BYTES - taken)];
            taken += piece.len();
            if piece.len() < WHOLE_BYTES && slices.len() > 1 {
                gathered.extend_from_slice(piece);
                continue;
            }
            count = self.encrypt(gathered, outgoing, count)?;
            count = self.encrypt(piece, outgoing, count)?;
            gathered.clear();
        }
        let count = self.encrypt(gathered, outgoing, count)?;
        if taken == 0 {
            return Ok(0);
        }
        let records = &outgoing[..count];
        let written = match socket.write(records) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => written,
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) =>
            {
                0
            }
            Err(error) => return Err(error),
        };
        // The bytes count as written, because the same data must not be encrypted twice.
        self.unsent.extend_from_slice(&records[written..]);
        Ok(taken)
    }

    /// Creates the first handshake message of a client.
    fn begin(&mut self) {
        if !self.is_established && self.failure.is_none() {
            let mut kept = std::mem::take(&mut self.partial);
            let used = self.process_records(
                &mut kept,
                &mut Sink { take: &mut |_| (), bytes_max: 0, filled: 0 },
            );
            kept.drain(..used);
            self.partial = kept;
        }
    }

    /// Encrypts `piece` as records from `at` on in `outgoing`. Returns where they end.
    fn encrypt(
        &mut self,
        piece: &[u8],
        outgoing: &mut Vec<u8>,
        mut at: usize,
    ) -> io::Result<usize> {
        if piece.is_empty() {
            return Ok(at);
        }
        outgoing.resize(outgoing.len().max(at + piece.len() + OVERHEAD_BYTES), 0);
        // The TLS library may have to send its own messages before it can encrypt data.
        loop {
            // Every call gets the incomplete record too, because the library expects to find the
            // bytes that it has already seen.
            let (discard, done) = match &mut self.side {
                Side::Client(side) => {
                    seal(side.process_tls_records(&mut self.partial), piece, &mut outgoing[at..])
                }
                Side::Server(side) => {
                    seal(side.process_tls_records(&mut self.partial), piece, &mut outgoing[at..])
                }
            };
            self.partial.drain(..discard);
            match done {
                Ok((count, is_sealed)) => {
                    at += count;
                    if is_sealed {
                        return Ok(at);
                    }
                }
                Err(SealError::NeedsSpace(bytes)) => outgoing.resize(at + bytes, 0),
                Err(SealError::Failed(failure)) => {
                    self.failure = Some(failure.clone());
                    return Err(failure.into());
                }
            }
        }
    }

    /// Writes the remaining encrypted bytes to the socket.
    fn flush(&mut self, socket: &mut impl Write) -> io::Result<()> {
        while self.has_unsent() {
            match socket.write(&self.unsent[self.unsent_written..]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => self.unsent_written += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if self.unsent.capacity() > 0 {
            self.unsent = Vec::new();
            self.unsent_written = 0;
        }
        Ok(())
    }
}

/// Handles the state of the TLS library while records are being received.
fn take<D>(
    status: UnbufferedStatus<'_, '_, D>,
    sink: &mut Sink<'_>,
    spill: &mut Vec<u8>,
    unsent: &mut Vec<u8>,
) -> (usize, Result<Next, Error>) {
    let UnbufferedStatus { mut discard, state, .. } = status;
    let next = match state {
        Ok(ConnectionState::ReadTraffic(mut records)) => loop {
            match records.next_record() {
                Some(Ok(record)) => {
                    discard += record.discard;
                    spill.extend_from_slice(&record.payload[sink.put(record.payload)..]);
                }
                Some(Err(error)) => break Err(error),
                None => break Ok(Next::Again),
            }
        },
        Ok(ConnectionState::EncodeTlsData(mut message)) => {
            let at = unsent.len();
            if let Err(EncodeError::InsufficientSize(size)) = message.encode(&mut []) {
                unsent.resize(at + size.required_size, 0);
                let count = message.encode(&mut unsent[at..]).unwrap_or(0);
                unsent.truncate(at + count);
            }
            Ok(Next::Again)
        }
        // The message is in `unsent` and keeps its order, so the library can treat it as sent.
        Ok(ConnectionState::TransmitTlsData(message)) => {
            message.done();
            Ok(Next::Again)
        }
        Ok(ConnectionState::WriteTraffic(_)) => Ok(Next::Open),
        Ok(ConnectionState::PeerClosed | ConnectionState::Closed) => Ok(Next::Ended),
        Ok(_) => Ok(Next::Blocked),
        Err(error) => Err(error),
    };
    (discard, next)
}

/// Reason why nothing was encrypted.
enum SealError {
    /// The buffer is too small. Contains the number of bytes that are needed.
    NeedsSpace(usize),
    Failed(TlsError),
}

/// Encrypts `piece` if the library is ready, otherwise handles its current state.
///
/// Returns how many received bytes were consumed, how many bytes were written, and whether `piece`
/// is among them.
fn seal<D>(
    status: UnbufferedStatus<'_, '_, D>,
    piece: &[u8],
    into: &mut [u8],
) -> (usize, Result<(usize, bool), SealError>) {
    let broken = |what: &str| Err(SealError::Failed(TlsError::Broken(what.into())));
    let done = match status.state {
        Ok(ConnectionState::WriteTraffic(mut open)) => match open.encrypt(piece, into) {
            Ok(count) => Ok((count, true)),
            Err(EncryptError::InsufficientSize(size)) => {
                Err(SealError::NeedsSpace(size.required_size))
            }
            Err(EncryptError::EncryptExhausted) => broken("the session keys are exhausted"),
        },
        Ok(ConnectionState::EncodeTlsData(mut message)) => match message.encode(into) {
            Ok(count) => Ok((count, false)),
            // A retry with a larger buffer is not possible, because the message is lost. The buffer
            // always has enough space for one.
            Err(_) => broken("a protocol message is too large"),
        },
        Ok(ConnectionState::TransmitTlsData(message)) => {
            message.done();
            Ok((0, false))
        }
        // The other end sends nothing more, but may still receive.
        Ok(ConnectionState::PeerClosed) => Ok((0, false)),
        Ok(_) => broken("the session is closed"),
        Err(error) => Err(SealError::Failed(error.into())),
    };
    (status.discard, done)
}

fn close_notify<D>(status: UnbufferedStatus<'_, '_, D>, into: &mut [u8]) -> usize {
    match status.state {
        Ok(ConnectionState::WriteTraffic(mut open)) => open.queue_close_notify(into).unwrap_or(0),
        _ => 0,
    }
}
