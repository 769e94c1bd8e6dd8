//! What a connection reads and writes: a TCP socket, or memory in the tests of an application.
//!
//! The traits are public only for `swarmmq-testing`, and may change in any release.

use std::{
    fmt::Debug,
    future::poll_fn,
    io::{self, Read, Write},
    task::{Context, Poll},
};

use tokio::{io::Interest, net::TcpStream};

/// Leads to a node in this process.
pub trait MemoryNetwork: Debug + Send + Sync {
    /// Opens a connection. Fails while the node is down.
    fn connect(&self) -> io::Result<Box<dyn MemorySocket>>;
}

/// A connection to a node in this process. It takes every write, and a read never blocks.
pub trait MemorySocket: Read + Write + Debug + Send + Sync {
    /// Ready if a read returns bytes or the end.
    fn poll_readable(&self, context: &mut Context<'_>) -> Poll<()>;
}

/// A socket that never blocks.
#[derive(Debug)]
pub(crate) enum Socket {
    Tcp(TcpStream),
    Memory(Box<dyn MemorySocket>),
}

impl Socket {
    /// Waits until the socket is readable, or with `has_output` until it is readable or writable.
    pub(crate) async fn ready(&self, has_output: bool) -> io::Result<()> {
        match self {
            Self::Tcp(socket) if has_output => {
                socket.ready(Interest::READABLE | Interest::WRITABLE).await.map(drop)
            }
            Self::Tcp(socket) => socket.readable().await,
            Self::Memory(_) => {
                poll_fn(|context| self.poll_ready(context, has_output).map(Ok)).await
            }
        }
    }

    pub(crate) async fn writable(&self) -> io::Result<()> {
        match self {
            Self::Tcp(socket) => socket.writable().await,
            Self::Memory(_) => Ok(()),
        }
    }

    /// Like [`Socket::ready`]. Only the latest waker is kept.
    pub(crate) fn poll_ready(&self, context: &mut Context<'_>, has_output: bool) -> Poll<()> {
        let is_ready = match self {
            Self::Tcp(socket) => {
                socket.poll_read_ready(context).is_ready()
                    || (has_output && socket.poll_write_ready(context).is_ready())
            }
            Self::Memory(socket) => has_output || socket.poll_readable(context).is_ready(),
        };
        if is_ready { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Read for Socket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(socket) => socket.try_read(into),
            Self::Memory(socket) => socket.read(into),
        }
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(socket) => socket.try_write(bytes),
            Self::Memory(socket) => socket.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
