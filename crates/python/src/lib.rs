//! The native module of the Python package: the public Rust client, with futures that Python polls.
//!
//! Invariant: no thread of Rust ever touches the interpreter, and no call from Python blocks. A
//! method returns a [`call::Call`], and Python waits for it on a file descriptor. So the
//! interpreter lock, signals, cancellation and the exit of the interpreter need no code here.
//!
//! Absent here: the public API with its documentation, running handlers, and spans. They are in
//! `swarmmq/`, where `_native.pyi` has the types of this module.

mod administration;
mod arguments;
mod call;
mod client;
mod consumer;
mod error;
mod exchange;
mod follower;
mod message;
mod producer;
mod runtime;
mod warnings;
mod worker;

#[pyo3::pymodule(name = "_native", gil_used = true)]
mod native {
    use pyo3::prelude::*;

    #[pymodule_export]
    use crate::{
        call::{Call, Mailbox},
        client::{Client, clients_ended, connect},
        consumer::Consumer,
        exchange::{HostConnection, QueueState, VirtualHost},
        follower::Follower,
        message::Message,
        producer::{Producer, Receipt, Schedule},
        warnings::take_warnings,
        worker::{Event, Worker},
    };

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::error::import(module.py());
        Ok(())
    }
}
