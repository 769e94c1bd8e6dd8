//! Writes standard output on a separate thread, so that a slow reader never blocks leases, signals
//! or the connection.
//!
//! The writer knows how much its reader has taken. It shrinks a pipe to one page, the smallest
//! size. Such a pipe accepts data again only when its reader has emptied it, and then wakes the
//! thread. Unread data can be taken back out of the pipe.

use std::{
    io::IsTerminal,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    os::unix::net::UnixDatagram,
    sync::mpsc::{Receiver, Sender, TryRecvError, channel},
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{FileType, Mode, OFlags, fcntl_getfl, fstat, open, stat},
    io::{Errno, ioctl_fionread, read, write},
};
use tokio::sync::watch;

use super::{
    output::{Failure, Outcomes},
    system::{PIPES_SHOW_UNREAD, shrink_pipe},
};

/// Bytes per write. A pipe, socket or terminal that is ready accepts them without blocking.
const PIECE_BYTES: usize = 4096;
/// Bytes per write to a file.
const FILE_PIECE_BYTES: usize = 64 << 10;
/// Messages handed over at a time if the output is a file or device, which no process reads
/// meanwhile.
const FILE_MESSAGES: usize = 256;
/// Polling interval for a pipe that could not be shrunk and still has unread data.
const POLL_PAUSE: Timespec = Timespec { tv_sec: 0, tv_nsec: 5_000_000 };
/// Longest wait at the end for a reader to finish a message that it has begun to read.
const STOP_TIME_MAX: Duration = Duration::from_secs(1);

/// Why the output ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    /// The other end of the pipe, socket or terminal is closed.
    ReaderLeft,
    /// [`Writer::stop`].
    Stopped,
    /// A write failed, for instance because the disk is full.
    Failed(Errno),
}

/// Progress of the reader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// Bytes that the reader has taken since the start. For a file, socket or terminal: bytes
    /// written.
    pub(crate) taken: u64,
    /// Set when nothing more will be taken.
    pub(crate) ended: Option<Ended>,
}

enum Order {
    Write(Vec<u8>),
    Stop,
}

/// Fails if standard output was closed when the process started.
///
/// The runtime then opens `/dev/null` for reading and writing, which would accept and lose every
/// message.
pub(crate) fn refuse_closed_output() -> Outcomes<()> {
    let output = std::io::stdout();
    let is_null =
        fstat(&output).is_ok_and(|own| stat("/dev/null").is_ok_and(|it| it.st_rdev == own.st_rdev));
    let is_both_ways = fcntl_getfl(&output).is_ok_and(|flags| flags.contains(OFlags::RDWR));
    if !(is_null && is_both_ways) {
        return Ok(());
    }
    Err(Failure::new(
        7,
        "output_failed",
        "standard output is closed, so messages would be lost; none was received",
        "redirect it, e.g. `> messages.txt`; `> /dev/null` discards messages on purpose",
    ))
}

/// Handle of the client's task. It hands over bytes and never waits for the reader.
pub(crate) struct Writer {
    orders: Sender<Order>,
    wake: UnixDatagram,
    progress: watch::Receiver<Progress>,
    handed: u64,
    messages_at_once: usize,
    is_pipe: bool,
}

impl Writer {
    /// Writer for messages that are acknowledged once their reader has taken them. Hand over at
    /// most [`Writer::messages_at_once`] messages, and the next ones when these are taken.
    pub(crate) fn for_messages() -> Outcomes<Self> {
        Self::start(std::io::stdout().as_fd().try_clone_to_owned(), true)
    }

    /// Writer for everything else: bytes count as taken when they are written.
    pub(crate) fn for_text() -> Outcomes<Self> {
        Self::start(std::io::stdout().as_fd().try_clone_to_owned(), false)
    }

    fn start(output: std::io::Result<OwnedFd>, asks_reader: bool) -> Outcomes<Self> {
        let broken = |error: std::io::Error| {
            Failure::local(
                format!("cannot write to standard output: {error}"),
                "check where it is redirected to",
            )
        };
        let output = output.map_err(broken)?;
        let kind = fstat(&output).map(|stat| FileType::from_raw_mode(stat.st_mode));
        let kind = kind.map_err(|error| broken(error.into()))?;
        let is_device = kind == FileType::CharacterDevice && !output.is_terminal();
        let is_file = is_device || matches!(kind, FileType::RegularFile | FileType::BlockDevice);
        let asks_reader = asks_reader && kind == FileType::Fifo && PIPES_SHOW_UNREAD;
        let (wake, woken) = UnixDatagram::pair().map_err(broken)?;
        wake.set_nonblocking(true).and(woken.set_nonblocking(true)).map_err(broken)?;
        let (orders, taken_orders) = channel();
        let (sender, progress) = watch::channel(Progress::default());
        let thread = Thread {
            // Fails if the pipe holds more than a page. Then the thread polls it.
            signals_empty: asks_reader && shrink_pipe(&output),
            asks_reader,
            piece_bytes: if is_file { FILE_PIECE_BYTES } else { PIECE_BYTES },
            output,
            orders: taken_orders,
            wake: woken,
            progress: sender,
            bytes: Vec::new(),
            at: 0,
            start: 0,
            written: 0,
            taken: 0,
            is_stopping: false,
        };
        std::thread::Builder::new()
            .name("output".into())
            .spawn(move || thread.run())
            .map_err(broken)?;
        let messages_at_once = if is_file { FILE_MESSAGES } else { 1 };
        let is_pipe = kind == FileType::Fifo;
        Ok(Self { orders, wake, progress, handed: 0, messages_at_once, is_pipe })
    }

    /// Whether the output is a pipe, which its reader can close.
    pub(crate) fn is_pipe(&self) -> bool {
        self.is_pipe
    }

    /// Number of messages to hand over at a time. One if a process reads them, so that the group
    /// keeps those that it has not taken.
    pub(crate) fn messages_at_once(&self) -> usize {
        self.messages_at_once
    }

    /// Hands over bytes. They are taken when [`Progress::taken`] reaches [`Writer::handed`].
    pub(crate) fn write(&mut self, bytes: Vec<u8>) {
        self.handed += bytes.len() as u64;
        self.order(Order::Write(bytes));
    }

    /// Bytes handed over since the start.
    pub(crate) fn handed(&self) -> u64 {
        self.handed
    }

    /// Bytes handed over that the reader has not taken yet. Zero once the output has ended.
    pub(crate) fn waiting(&self) -> u64 {
        let progress = self.progress.borrow();
        if progress.ended.is_some() { 0 } else { self.handed - progress.taken }
    }

    /// Progress of the reader.
    pub(crate) fn progress(&self) -> Progress {
        *self.progress.borrow()
    }

    /// Waits until the reader has taken more or the output has ended. Cancel safe.
    pub(crate) async fn changed(&mut self) -> Progress {
        if self.progress.changed().await.is_err() {
            // The thread has ended and reported the reason before.
            std::future::pending::<()>().await;
        }
        *self.progress.borrow_and_update()
    }

    /// Waits until everything is taken or the output has ended. Cancel safe.
    pub(crate) async fn finish(&mut self) -> Progress {
        loop {
            let progress = *self.progress.borrow_and_update();
            if progress.ended.is_some() || progress.taken == self.handed {
                return progress;
            }
            self.changed().await;
        }
    }

    /// Stops writing and returns the final progress.
    ///
    /// Takes an unread message back out of a pipe. If the reader has begun to read a message,
    /// finishes it, waiting at most [`STOP_TIME_MAX`].
    pub(crate) async fn stop(&mut self) -> Progress {
        self.order(Order::Stop);
        let ended = self.progress.wait_for(|progress| progress.ended.is_some());
        let _in_time = tokio::time::timeout(STOP_TIME_MAX, ended).await.is_ok();
        *self.progress.borrow_and_update()
    }

    fn order(&self, order: Order) {
        // A thread that has ended has reported the reason.
        if self.orders.send(order).is_ok() {
            self.wake();
        }
    }

    fn wake(&self) {
        // The write fails if the thread has ended, or has others to wake it up.
        let _is_needless = self.wake.send(&[0]).is_err();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let (orders, _) = channel();
        self.orders = orders;
        self.wake();
    }
}

/// The writing thread. It may block, and ends with the process.
struct Thread {
    output: OwnedFd,
    /// Whether the output is a pipe and the caller needs to know what its reader has taken.
    asks_reader: bool,
    /// Whether the pipe is shrunk, so that it accepts data only when it is empty.
    signals_empty: bool,
    piece_bytes: usize,
    orders: Receiver<Order>,
    wake: UnixDatagram,
    progress: watch::Sender<Progress>,
    /// Bytes handed over last, and how many of them are written.
    bytes: Vec<u8>,
    at: usize,
    /// Value of `written` before those bytes.
    start: u64,
    written: u64,
    taken: u64,
    is_stopping: bool,
}

impl Thread {
    fn run(mut self) {
        while self.take_orders() {
            if let Err(ended) = self.step() {
                self.progress.send_replace(Progress { taken: self.taken, ended: Some(ended) });
                return;
            }
        }
    }

    /// Takes all pending orders. Returns false when the [`Writer`] is dropped.
    fn take_orders(&mut self) -> bool {
        loop {
            match self.orders.try_recv() {
                Ok(Order::Write(bytes)) => {
                    if self.at == self.bytes.len() {
                        (self.at, self.start) = (0, self.written);
                        self.bytes.clear();
                    }
                    self.bytes.extend(bytes);
                }
                Ok(Order::Stop) => self.is_stopping = true,
                Err(TryRecvError::Empty) => return true,
                Err(TryRecvError::Disconnected) => return false,
            }
        }
    }

    /// Waits for the next event and handles it.
    fn step(&mut self) -> Result<(), Ended> {
        let has_more = self.at < self.bytes.len();
        let is_unread = self.taken < self.written;
        if self.is_stopping && ((!has_more && !is_unread) || self.take_back()) {
            return Err(Ended::Stopped);
        }
        let wants_writable = has_more || (is_unread && self.signals_empty);
        let pause = (is_unread && !self.signals_empty).then_some(&POLL_PAUSE);
        let happened = self.wait(wants_writable, pause).map_err(Ended::Failed)?;
        if happened.intersects(PollFlags::ERR | PollFlags::HUP) {
            self.update_taken();
            return Err(Ended::ReaderLeft);
        }
        if has_more && happened.contains(PollFlags::OUT) {
            self.write_piece()?;
        }
        self.update_taken();
        Ok(())
    }

    /// Waits for an order, for the reader to leave, or, with `wants_writable`, until the output
    /// accepts data. Waits at most `pause`.
    fn wait(&self, wants_writable: bool, pause: Option<&Timespec>) -> Result<PollFlags, Errno> {
        let events = if wants_writable { PollFlags::OUT } else { PollFlags::empty() };
        let mut both = [PollFd::new(&self.output, events), PollFd::new(&self.wake, PollFlags::IN)];
        match poll(&mut both, pause) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error),
        }
        if both[1].revents().contains(PollFlags::IN) {
            // Before the orders are read, so that no wake-up is lost.
            let _empty = self.wake.recv(&mut [0]).is_err();
        }
        Ok(both[0].revents())
    }

    fn write_piece(&mut self) -> Result<(), Ended> {
        let end = self.bytes.len().min(self.at + self.piece_bytes);
        match write(&self.output, &self.bytes[self.at..end]) {
            Ok(count) => {
                self.at += count;
                self.written += count as u64;
                Ok(())
            }
            Err(Errno::INTR | Errno::AGAIN) => Ok(()),
            Err(Errno::PIPE) => {
                self.update_taken();
                Err(Ended::ReaderLeft)
            }
            Err(error) => Err(Ended::Failed(error)),
        }
    }

    fn unread(&self) -> u64 {
        if self.asks_reader { ioctl_fionread(&self.output).unwrap_or(0) } else { 0 }
    }

    /// Updates what the reader has taken. For a pipe, reports complete messages only.
    fn update_taken(&mut self) {
        // If another program writes into the same pipe, messages count as taken later than they
        // are.
        let taken = self.written.saturating_sub(self.unread()).max(self.taken);
        if taken == self.taken {
            return;
        }
        self.taken = taken;
        if !self.asks_reader || (self.at == self.bytes.len() && taken == self.written) {
            self.progress.send_replace(Progress { taken, ended: None });
        }
    }

    /// Takes the written part of the last message back out of the pipe.
    ///
    /// Returns false if the reader has begun to read it, or the output is not a pipe.
    fn take_back(&mut self) -> bool {
        let ours = self.written - self.start;
        if !self.asks_reader || ours == 0 {
            return self.asks_reader;
        }
        if self.unread() != ours {
            return false;
        }
        let path = format!("/proc/self/fd/{}", self.output.as_raw_fd());
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let Ok(pipe) = open(path, flags, Mode::empty()) else { return false };
        read(&pipe, &mut vec![0; ours as usize]).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs::File,
        io::{PipeReader, Read, Write, pipe},
    };

    use super::*;

    /// Creates a writer into a pipe, and its reader.
    fn piped() -> (Writer, PipeReader) {
        let (reader, output) = pipe().unwrap();
        (Writer::start(Ok(output.into()), true).unwrap(), reader)
    }

    fn taken(taken: u64) -> Progress {
        Progress { taken, ended: None }
    }

    fn ended(taken: u64, ended: Ended) -> Progress {
        Progress { taken, ended: Some(ended) }
    }

    #[tokio::test]
    async fn a_message_is_taken_when_its_reader_has_read_its_last_byte() {
        let (mut writer, mut reader) = piped();
        assert_eq!(writer.messages_at_once(), 1);
        writer.write(b"one\n".to_vec());
        let mut byte = [0];
        for _ in 0..4 {
            assert_eq!(*writer.progress.borrow(), Progress::default());
            reader.read_exact(&mut byte).unwrap();
        }
        assert_eq!(writer.changed().await, taken(4));
    }

    #[tokio::test]
    async fn unread_bytes_do_not_count_as_taken_when_the_reader_leaves() {
        let (mut writer, mut reader) = piped();
        writer.write(b"one\n".to_vec());
        reader.read_exact(&mut [0; 4]).unwrap();
        assert_eq!(writer.changed().await, taken(4));
        writer.write(vec![b'2'; 100_000]);
        reader.read_exact(&mut [0; 10_000]).unwrap();
        drop(reader);
        assert_eq!(writer.changed().await, ended(10_004, Ended::ReaderLeft));
    }

    #[tokio::test]
    async fn a_closed_pipe_is_noticed_while_there_is_nothing_to_write() {
        let (mut writer, reader) = piped();
        drop(reader);
        assert_eq!(writer.changed().await, ended(0, Ended::ReaderLeft));
    }

    #[tokio::test]
    async fn a_message_that_the_reader_has_not_begun_is_taken_back() {
        let (mut writer, mut reader) = piped();
        writer.write(b"one\n".to_vec());
        reader.read_exact(&mut [0; 4]).unwrap();
        writer.changed().await;
        // More than the pipe holds, so that only a part is written.
        writer.write(vec![b'2'; 100_000]);
        assert_eq!(writer.stop().await, ended(4, Ended::Stopped));
        drop(writer);
        assert_eq!(reader.read_to_end(&mut Vec::new()).unwrap(), 0, "not half a message");
    }

    #[tokio::test]
    async fn a_message_that_the_reader_has_begun_is_finished() {
        let (mut writer, mut reader) = piped();
        writer.write(vec![b'1'; 100_000]);
        reader.read_exact(&mut [0]).unwrap();
        let rest = std::thread::spawn(move || reader.read_to_end(&mut Vec::new()).unwrap());
        assert_eq!(writer.stop().await, ended(100_000, Ended::Stopped));
        drop(writer);
        assert_eq!(rest.join().unwrap(), 99_999);
    }

    #[tokio::test]
    async fn a_message_counts_as_taken_only_after_earlier_bytes_in_the_pipe() {
        let (mut reader, mut output) = pipe().unwrap();
        output.write_all(&[b'x'; 5000]).unwrap();
        let mut writer = Writer::start(Ok(output.into()), true).unwrap();
        writer.write(b"one\n".to_vec());
        reader.read_exact(&mut [0; 5004]).unwrap();
        assert_eq!(writer.changed().await, taken(4));
    }

    #[tokio::test]
    async fn a_file_takes_everything_and_a_full_disk_is_reported() {
        let file = tempfile::tempfile().unwrap();
        let mut writer = Writer::start(Ok(file.into()), true).unwrap();
        assert_eq!(writer.messages_at_once(), FILE_MESSAGES);
        writer.write(vec![0; 200_000]);
        assert_eq!(writer.finish().await, taken(200_000));
        let full = File::options().write(true).open("/dev/full").unwrap();
        let mut writer = Writer::start(Ok(full.into()), true).unwrap();
        writer.write(vec![0; 10]);
        assert_eq!(writer.finish().await, ended(0, Ended::Failed(Errno::NOSPC)));
    }
}
