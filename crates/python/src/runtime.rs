//! The thread that runs all clients of a process, and what a `fork` does to it.
//!
//! A child has copies of its parent's handles but not the thread, which may have held their locks.
//! So a child never uses or drops such a copy, and it starts a runtime of its own.

use std::{future::pending, process, sync::Mutex, thread};

use pyo3::PyResult;
use tokio::{runtime::Builder, sync::watch};

use crate::{call::lock, error};

pub(crate) struct Runtime {
    pid: u32,
    pub(crate) handle: tokio::runtime::Handle,
    /// Has one receiver for each client that has not ended.
    pub(crate) clients: watch::Sender<()>,
}

/// Locked only under the interpreter lock, which `os.fork` holds too.
static CURRENT: Mutex<Option<&'static Runtime>> = Mutex::new(None);

impl Runtime {
    /// The runtime of this process. The first call starts it, and it is never stopped.
    pub(crate) fn current() -> PyResult<&'static Self> {
        let (mut current, pid) = (lock(&CURRENT), process::id());
        if let Some(runtime) = current.filter(|runtime| runtime.pid == pid) {
            return Ok(runtime);
        }
        let tokio = Builder::new_current_thread().enable_io().enable_time().build()?;
        let (handle, clients) = (tokio.handle().clone(), watch::Sender::new(()));
        thread::Builder::new()
            .name("swarmmq".into())
            .spawn(move || tokio.block_on(pending::<()>()))?;
        Ok(current.insert(Box::leak(Box::new(Self { pid, handle, clients }))))
    }
}

/// A value that only the process which created it may use or drop.
pub(crate) struct Owned<T> {
    /// `None` only while it is dropped.
    value: Option<T>,
    pub(crate) runtime: &'static Runtime,
}

impl<T> Owned<T> {
    pub(crate) fn new(runtime: &'static Runtime, value: T) -> Self {
        Self { value: Some(value), runtime }
    }

    /// Raises `ForkError` in another process.
    pub(crate) fn get(&self) -> PyResult<&T> {
        self.value.as_ref().filter(|_| self.runtime.pid == process::id()).ok_or_else(error::forked)
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        if self.runtime.pid != process::id() {
            std::mem::forget(self.value.take());
        }
    }
}
