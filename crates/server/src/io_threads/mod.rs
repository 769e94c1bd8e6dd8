//! Threads that read, decrypt, frame, encrypt and write for the busiest connections, while the
//! event loop decides.
//!
//! The event loop keeps every socket and gets all its events. While a [`Socket`] is busy, its reads
//! and writes only exchange buffers with a thread. A quiet one does them at once, because waking a
//! thread takes longer. Reasons: docs/decisions/0004-event-loop-on-mio.md.
//!
//! Invariants: at most one thread serves a socket at a time, and it never holds its pipe and its
//! stream. Bytes keep their order when the carrier changes.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeSet, VecDeque},
    io::{self, Write},
    mem::take,
    os::fd::{AsRawFd, RawFd},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Condvar, Mutex, MutexGuard},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use mio::{Waker, net::TcpStream};
use swarmmq_tls::Stream;

use crate::{
    framer::{Framer, Pieces},
    link::{self, Outbox, READ_BUDGET_BYTES, ReadState, Reading, Transport},
};

/// A socket is busy for one interval after it has carried [`BUSY_BYTES`] in one.
const INTERVAL: Duration = Duration::from_millis(100);
/// About 4 MB/s, in both directions together.
const BUSY_BYTES: usize = 400 << 10;
/// Output that a thread has or is to get. A heartbeat waits behind it.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
const NO_POISON: &str = "a panic ends the process";

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect(NO_POISON)
}

/// The threads of a node. Dropping them waits until they have written what the sockets take.
#[derive(Debug)]
pub(crate) struct IoThreads {
    pool: Arc<Pool>,
    threads: Vec<JoinHandle<()>>,
}

/// What the threads and the event loop share.
#[derive(Debug)]
pub(crate) struct Pool {
    /// Sockets with work, each at most once, and whether the threads are to end.
    waiting: Mutex<(VecDeque<Arc<Shared>>, bool)>,
    has_work: Condvar,
    ready: Mutex<BTreeSet<usize>>,
    waker: Arc<Waker>,
}

impl IoThreads {
    pub(crate) fn start(count: usize, waker: Arc<Waker>) -> io::Result<Self> {
        let (waiting, has_work, ready) = Default::default();
        let pool = Arc::new(Pool { waiting, has_work, ready, waker });
        let mut all = Self { pool, threads: Vec::new() };
        for number in 1..=count {
            let pool = Arc::clone(&all.pool);
            // The event loop would wait for that thread's socket for ever.
            let run = move || {
                catch_unwind(AssertUnwindSafe(|| pool.run()))
                    .unwrap_or_else(|_| std::process::abort())
            };
            all.threads.push(std::thread::Builder::new().name(format!("io-{number}")).spawn(run)?);
        }
        Ok(all)
    }

    /// `None`: there are no threads.
    pub(crate) fn pool(&self) -> Option<Arc<Pool>> {
        (!self.threads.is_empty()).then(|| Arc::clone(&self.pool))
    }

    /// Tokens of the sockets that the event loop has to write and read again.
    pub(crate) fn take_ready(&self) -> BTreeSet<usize> {
        take(&mut *lock(&self.pool.ready))
    }
}

impl Drop for IoThreads {
    fn drop(&mut self) {
        lock(&self.pool.waiting).1 = true;
        self.pool.has_work.notify_all();
        self.threads.drain(..).for_each(|thread| thread.join().expect(NO_POISON));
    }
}

impl Pool {
    fn next(&self) -> Option<Arc<Shared>> {
        let waiting =
            self.has_work.wait_while(lock(&self.waiting), |(all, ends)| all.is_empty() && !*ends);
        waiting.expect(NO_POISON).0.pop_front()
    }

    fn run(&self) {
        while let Some(socket) = self.next() {
            let has_news = socket.write() | socket.read();
            // Before it is left, so that no news follow a recall.
            let wakes = has_news && lock(&self.ready).insert(socket.token);
            let mut pipe = lock(&socket.pipe);
            pipe.is_scheduled = pipe.wants_read || pipe.writer == Writer::Thread;
            if pipe.is_scheduled {
                lock(&self.waiting).0.push_back(Arc::clone(&socket));
            } else {
                socket.is_left.notify_one();
            }
            drop(pipe);
            if wakes {
                self.waker.wake().expect("an event counter can always be raised");
            }
        }
    }
}

/// Who continues the output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Writer {
    /// All of it is sent.
    #[default]
    Idle,
    Thread,
    /// The latest write was its own, or the socket has refused that of a thread. Only the event
    /// loop learns when the socket is writable, and only it handles errors.
    EventLoop,
}

/// What a socket and its thread exchange.
#[derive(Debug, Default)]
struct Pipe {
    /// It waits for a thread, or has one.
    is_scheduled: bool,
    wants_read: bool,
    /// See [`Reading::ended`].
    ended: bool,
    input: Pieces,
    /// See [`Framer::held_bytes`].
    reserved_bytes: usize,
    /// No input follows.
    is_closed: bool,
    output: Outbox,
    /// Earlier output that a thread is writing.
    writing_bytes: usize,
    writer: Writer,
    /// See [`Transport::take_sent`].
    sent_bytes: usize,
    /// The event loop has more output than fitted.
    has_refused: bool,
}

#[derive(Debug)]
struct Shared {
    token: usize,
    stream: Mutex<Stream<TcpStream>>,
    /// Only who reads locks it.
    framer: Mutex<Framer>,
    pipe: Mutex<Pipe>,
    /// Notified when it is no longer scheduled.
    is_left: Condvar,
}

impl Shared {
    /// Returns whether the event loop has to write.
    fn write(&self) -> bool {
        let mut pipe = lock(&self.pipe);
        if pipe.writer != Writer::Thread {
            return false;
        }
        let mut output = take(&mut pipe.output);
        pipe.writing_bytes = output.len();
        drop(pipe);
        let mut stream = lock(&self.stream);
        while !output.is_empty() && output.write(&mut *stream).is_ok() {}
        let is_sent = output.is_empty() && stream.flush().is_ok();
        drop(stream);
        let mut pipe = lock(&self.pipe);
        pipe.sent_bytes += take(&mut pipe.writing_bytes) - output.len();
        if !is_sent {
            pipe.output.move_to(&mut output, usize::MAX);
            (pipe.output, pipe.writer) = (output, Writer::EventLoop);
        } else if pipe.output.is_empty() {
            pipe.writer = Writer::Idle;
        }
        take(&mut pipe.has_refused) || !is_sent
    }

    /// Returns whether the event loop has to read. Only that asks for the next read, which bounds
    /// the input.
    fn read(&self) -> bool {
        let mut pipe = lock(&self.pipe);
        if !take(&mut pipe.wants_read) {
            return false;
        }
        let (mut input, ended) = (Pieces::default(), pipe.ended);
        drop(pipe);
        let (state, taken) = self.fill(&mut input, Reading { budget: READ_BUDGET_BYTES, ended });
        let mut pipe = lock(&self.pipe);
        pipe.input.append(&mut input);
        pipe.is_closed |= state == ReadState::Closed;
        taken > 0 || pipe.is_closed
    }

    fn fill(&self, pieces: &mut Pieces, reading: Reading) -> (ReadState, usize) {
        let (mut stream, mut framer) = (lock(&self.stream), lock(&self.framer));
        let result = link::fill(&mut stream, reading, |bytes| framer.push(bytes, pieces));
        drop(stream);
        lock(&self.pipe).reserved_bytes = framer.held_bytes();
        result
    }
}

/// A connection, as the event loop has it.
#[derive(Debug)]
pub(crate) struct Socket {
    shared: Arc<Shared>,
    pool: Option<Arc<Pool>>,
    pub(crate) descriptor: RawFd,
    /// Start of the running interval, and the bytes since then.
    carried: (Instant, usize),
    is_busy: bool,
}

impl Socket {
    /// * `token`: what [`IoThreads::take_ready`] calls it.
    pub(crate) fn new(
        stream: Stream<TcpStream>,
        framer: Framer,
        token: usize,
        pool: Option<Arc<Pool>>,
    ) -> Self {
        let (descriptor, (pipe, is_left)) = (stream.socket().as_raw_fd(), Default::default());
        let shared =
            Arc::new(Shared { token, stream: stream.into(), framer: framer.into(), pipe, is_left });
        Self { shared, pool, descriptor, carried: (Instant::now(), 0), is_busy: false }
    }

    /// The stream, for all but reading and writing. Waits while a thread uses it.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Stream<TcpStream>> {
        lock(&self.shared.stream)
    }

    /// Whether the TLS session has output of its own. While it is busy, that goes with the next.
    pub(crate) fn has_unsent(&self) -> bool {
        !lock(&self.shared.pipe).is_scheduled && self.lock().has_unsent()
    }

    /// Waits for its thread, and uses none from now on. Returns whether output is left to write.
    pub(crate) fn recall(&mut self) -> bool {
        (self.pool, self.is_busy) = (None, false);
        let pipe = self.shared.is_left.wait_while(lock(&self.shared.pipe), |it| it.is_scheduled);
        pipe.expect(NO_POISON).writer == Writer::EventLoop
    }

    fn count(&mut self, bytes: usize) {
        if self.pool.is_none() {
            return;
        }
        self.carried.1 += bytes;
        let intervals = self.carried.0.elapsed().as_millis() / INTERVAL.as_millis();
        if intervals > 0 {
            self.is_busy = self.carried.1 / intervals as usize >= BUSY_BYTES;
            self.carried = (Instant::now(), 0);
        }
    }

    fn uses_thread(&self, pipe: &Pipe) -> bool {
        self.is_busy || pipe.is_scheduled
    }

    fn schedule(&self, mut pipe: MutexGuard<'_, Pipe>) {
        let was_scheduled = std::mem::replace(&mut pipe.is_scheduled, true);
        drop(pipe);
        if !was_scheduled {
            let pool = self.pool.as_ref().expect("only a socket with threads is busy");
            lock(&pool.waiting).0.push_back(Arc::clone(&self.shared));
            pool.has_work.notify_one();
        }
    }

    /// Continues the output that is left to the event loop. A thread gets the rest once the socket
    /// has taken a part.
    fn resume(&self) -> io::Result<()> {
        let mut pipe = lock(&self.shared.pipe);
        while pipe.writer == Writer::EventLoop {
            if pipe.output.is_empty() {
                self.lock().flush()?;
                pipe.writer = Writer::Idle;
                break;
            }
            pipe.sent_bytes += pipe.output.write(&mut *self.lock())?;
            if self.uses_thread(&pipe) {
                pipe.writer = Writer::Thread;
                self.schedule(pipe);
                break;
            }
        }
        Ok(())
    }

    fn send_uncounted(&self, out: &mut Outbox) -> io::Result<usize> {
        self.resume()?;
        let mut pipe = lock(&self.shared.pipe);
        if pipe.writer == Writer::Idle && !self.uses_thread(&pipe) {
            pipe.writer = Writer::EventLoop;
            return out.write(&mut *self.lock()).inspect(|count| pipe.sent_bytes += count);
        }
        let capacity = OUTPUT_BYTES_MAX - pipe.output.len() - pipe.writing_bytes;
        // In both cases a thread reports this socket as ready.
        if pipe.writer == Writer::EventLoop || capacity == 0 {
            pipe.has_refused = true;
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let count = out.move_to(&mut pipe.output, capacity);
        pipe.writer = Writer::Thread;
        self.schedule(pipe);
        Ok(count)
    }
}

impl Transport for Socket {
    fn fill(&mut self, pieces: &mut Pieces, reading: Reading) -> (ReadState, usize) {
        let mut pipe = lock(&self.shared.pipe);
        let before = pipe.input.len();
        pieces.append(&mut pipe.input);
        let known = if pipe.is_closed {
            drop(pipe);
            Some(ReadState::Closed)
        } else if self.uses_thread(&pipe) {
            (pipe.wants_read, pipe.ended) = (true, reading.ended);
            self.schedule(pipe);
            Some(ReadState::Drained)
        } else {
            drop(pipe);
            None
        };
        let (state, more) = known.map_or_else(|| self.shared.fill(pieces, reading), |it| (it, 0));
        self.count(before + more);
        (state, before + more)
    }

    fn send(&mut self, out: &mut Outbox) -> io::Result<usize> {
        self.send_uncounted(out).inspect(|count| self.count(*count))
    }

    fn send_held(&mut self) -> io::Result<()> {
        self.resume()?;
        if lock(&self.shared.pipe).is_scheduled { Ok(()) } else { self.lock().flush() }
    }

    fn take_sent(&mut self, _taken: usize) -> usize {
        take(&mut lock(&self.shared.pipe).sent_bytes)
    }

    fn held_bytes(&self) -> usize {
        let pipe = lock(&self.shared.pipe);
        pipe.output.len() + pipe.writing_bytes + pipe.input.len() + pipe.reserved_bytes
    }
}
