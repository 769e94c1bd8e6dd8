//! The client's end of connections to the node: channels in place of sockets.

use std::{
    io::{self, Read, Write},
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll},
};

use bytes::{Buf, Bytes};
use swarmmq_client::socket::{MemoryNetwork, MemorySocket};
use swarmmq_engine::node::ConnectionId;
use tokio::sync::mpsc::{self, error::TryRecvError};

use crate::host::Command;

/// Opens connections. Their channels are unbounded: windows and credit limit what both ends send.
#[derive(Debug)]
pub(crate) struct Network {
    commands: mpsc::UnboundedSender<Command>,
    connections: AtomicU64,
}

impl Network {
    pub(crate) fn new(commands: mpsc::UnboundedSender<Command>) -> Self {
        Self { commands, connections: AtomicU64::new(1) }
    }
}

impl MemoryNetwork for Network {
    fn connect(&self) -> io::Result<Box<dyn MemorySocket>> {
        let id = ConnectionId(self.connections.fetch_add(1, Relaxed));
        let (sender, chunks) = mpsc::unbounded_channel();
        let connect = Command::Connect(id, sender);
        self.commands
            .send(connect)
            .map_err(|_| io::Error::other("the test cluster was dropped"))?;
        let input = Mutex::new(Input { chunks, unread: Bytes::new() });
        Ok(Box::new(Socket { id, commands: self.commands.clone(), input }))
    }
}

#[derive(Debug)]
struct Socket {
    id: ConnectionId,
    commands: mpsc::UnboundedSender<Command>,
    input: Mutex<Input>,
}

#[derive(Debug)]
struct Input {
    /// No chunk is empty. The channel closes with the connection.
    chunks: mpsc::UnboundedReceiver<Bytes>,
    unread: Bytes,
}

impl MemorySocket for Socket {
    fn poll_readable(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut input = self.input.lock().expect("no holder of this lock panics");
        if input.unread.is_empty() {
            input.unread = std::task::ready!(input.chunks.poll_recv(context)).unwrap_or_default();
        }
        Poll::Ready(())
    }
}

impl Read for Socket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let input = self.input.get_mut().expect("no holder of this lock panics");
        if input.unread.is_empty() {
            input.unread = match input.chunks.try_recv() {
                Ok(chunk) => chunk,
                Err(TryRecvError::Empty) => return Err(io::ErrorKind::WouldBlock.into()),
                Err(TryRecvError::Disconnected) => return Ok(0),
            };
        }
        let count = into.len().min(input.unread.len());
        input.unread.copy_to_slice(&mut into[..count]);
        Ok(count)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let command = Command::Bytes(self.id, Bytes::copy_from_slice(bytes));
        self.commands.send(command).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // A node that is gone needs no notification.
        let _gone = self.commands.send(Command::Disconnect(self.id)).is_err();
    }
}
