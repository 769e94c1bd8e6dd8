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
mod attempt;
mod batch;
mod call;
mod client;
mod consumer;
mod error;
mod exchange;
mod follower;
mod job_client;
mod message;
mod producer;
mod records;
mod runtime;
mod schedules;
mod warnings;
mod worker;

#[pyo3::pymodule(name = "_native", gil_used = true)]
mod native {
    use pyo3::prelude::*;

    #[pymodule_export]
    use crate::{
        arguments::seconds,
        attempt::Work,
        batch::Batch,
        call::{Call, Mailbox},
        client::{Client, clients_ended, connect},
        consumer::Consumer,
        exchange::{HostConnection, QueueState, VirtualHost},
        follower::Follower,
        job_client::JobClient,
        message::Message,
        producer::{Producer, Receipt, Schedule, check_message},
        records::{JobHandle, Record},
        schedules::check_schedule,
        warnings::take_warnings,
        worker::{Event, Worker},
    };

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::error::import(module.py());
        Ok(())
    }
}
