//! A future that Python polls, and the mailbox through which it wakes its waiters.
//!
//! A future advances only within [`Call::poll`], on the thread that takes its result. So a result
//! is never on its way to a task that was cancelled: the cancel safety of the Rust client holds.

use std::{
    io::{self, Read, Write},
    mem,
    os::{fd::AsRawFd, unix::net::UnixStream},
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    task::{Context, Poll, Wake, Waker},
};

use pyo3::{IntoPyObjectExt, prelude::*};
use swarmmq_client::Error;

use crate::{
    error,
    runtime::{Owned, Runtime},
};

/// No Python code runs under these locks, because it could pass the interpreter lock to a thread
/// that waits for one of them.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Converts the result of a future, any number of times.
type Output = Arc<dyn Fn(Python<'_>) -> PyResult<Py<PyAny>> + Send + Sync>;

enum State {
    Running(Pin<Box<dyn Future<Output = Output> + Send>>),
    Done(Output),
    Cancelled,
}

/// An operation of the client. It starts with its first poll.
#[pyclass(frozen, generic, module = "swarmmq._native")]
#[derive(Clone)]
pub(crate) struct Call(Arc<Owned<(Mutex<State>, Arc<Waiters>)>>);

impl Call {
    pub(crate) fn new<T>(
        runtime: &'static Runtime,
        future: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Clone + Send + Sync + 'static,
    {
        Self::raising(runtime, future, error::exception)
    }

    /// For a future with another type of error.
    pub(crate) fn raising<T, E: Send + Sync + 'static>(
        runtime: &'static Runtime,
        future: impl Future<Output = Result<T, E>> + Send + 'static,
        exception: fn(&E) -> PyErr,
    ) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Clone + Send + Sync + 'static,
    {
        let state = State::Running(Box::pin(async move {
            let result = future.await;
            Arc::new(move |py: Python<'_>| match &result {
                Ok(value) => value.clone().into_py_any(py),
                Err(failure) => Err(exception(failure)),
            }) as Output
        }));
        Self(Arc::new(Owned::new(runtime, (Mutex::new(state), Arc::default()))))
    }

    /// For a future without a value. Python gets `None`, where `()` would be an empty tuple.
    pub(crate) fn unit(
        runtime: &'static Runtime,
        future: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) -> Self {
        Self::new(runtime, async { future.await.map(|()| None::<bool>) })
    }
}

#[pymethods]
impl Call {
    /// Returns or raises the result. While there is none it returns `...`, and `mailbox` gets
    /// `token` when another poll is due.
    #[pyo3(signature = (mailbox = None, token = 0))]
    fn poll(&self, py: Python<'_>, mailbox: Option<&Mailbox>, token: u64) -> PyResult<Py<PyAny>> {
        let (state, waiters) = self.0.get()?;
        let mut state = lock(state);
        let output = match &mut *state {
            State::Cancelled => Arc::new(|_: Python<'_>| Err(error::exception(&Error::Closed))),
            State::Done(output) => Arc::clone(output),
            State::Running(future) => {
                if let Some(mailbox) = mailbox {
                    waiters.add(&mailbox.0, token);
                }
                let _entered = self.0.runtime.handle.enter();
                let waker = Waker::from(Arc::clone(waiters));
                let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker))
                else {
                    return Ok(py.Ellipsis());
                };
                *state = State::Done(Arc::clone(&output));
                waker.wake();
                output
            }
        };
        drop(state);
        output(py)
    }

    /// Drops the future now. The traceback of an exception may keep this object for long.
    fn cancel(&self) {
        // In another process the future must stay as it is.
        if let Ok((state, _)) = self.0.get() {
            let _dropped_after_unlocking = mem::replace(&mut *lock(state), State::Cancelled);
        }
    }
}

/// The threads and tasks that wait for one call.
#[derive(Default)]
struct Waiters(Mutex<Vec<(Arc<Tokens>, u64)>>);

impl Waiters {
    fn add(&self, tokens: &Arc<Tokens>, token: u64) {
        let mut all = lock(&self.0);
        if !all.iter().any(|known| Arc::ptr_eq(&known.0, tokens) && known.1 == token) {
            all.push((Arc::clone(tokens), token));
        }
    }
}

impl Wake for Waiters {
    fn wake(self: Arc<Self>) {
        let all = mem::take(&mut *lock(&self.0));
        for (tokens, token) in all {
            tokens.push(token);
        }
    }
}

/// Wakes one task of Python, unless that is going to run anyway.
pub(crate) struct Bell {
    tokens: Arc<Tokens>,
    token: u64,
    is_due: AtomicBool,
}

impl Bell {
    pub(crate) fn new(mailbox: &Mailbox, token: u64) -> Arc<Self> {
        Arc::new(Self { tokens: Arc::clone(&mailbox.0), token, is_due: AtomicBool::new(false) })
    }

    /// While the task is due, nothing else wakes it.
    pub(crate) fn set_due(&self, is_due: bool) {
        self.is_due.store(is_due, SeqCst);
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        if !self.is_due.swap(true, SeqCst) {
            self.tokens.push(self.token);
        }
    }
}

struct Tokens {
    woken: Mutex<Vec<u64>>,
    writer: UnixStream,
    reader: UnixStream,
}

impl Tokens {
    fn push(&self, token: u64) {
        let mut woken = lock(&self.woken);
        woken.push(token);
        let is_first = woken.len() == 1;
        drop(woken);
        if is_first {
            // Both ends are open, so this fails only if the socket is full, and then it is
            // readable.
            let _is_readable = (&self.writer).write(&[0]).is_err();
        }
    }
}

/// Collects the wake-ups for one thread or event loop. Its descriptor is readable if there are any.
#[pyclass(frozen, module = "swarmmq._native")]
pub(crate) struct Mailbox(Arc<Tokens>);

#[pymethods]
impl Mailbox {
    #[new]
    fn new() -> PyResult<Self> {
        let (writer, reader) = UnixStream::pair()?;
        writer.set_nonblocking(true)?;
        reader.set_nonblocking(true)?;
        Ok(Self(Arc::new(Tokens { woken: Mutex::default(), writer, reader })))
    }

    fn fileno(&self) -> i32 {
        self.0.reader.as_raw_fd()
    }

    /// Takes the tokens of all wake-ups.
    fn take(&self) -> PyResult<Vec<u64>> {
        // The byte is read first. In the other order a token could be left without its byte.
        match (&self.0.reader).read(&mut [0; 64]) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error.into()),
            _ => Ok(mem::take(&mut *lock(&self.0.woken))),
        }
    }
}
