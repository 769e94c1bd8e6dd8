//! The native module of the npm package: the public Rust client behind one function.
//!
//! JavaScript collects its calls, and passes all of them to [`Bridge::step`]. That returns the
//! results of all calls that have ended. A call advances only within a step, on the thread that
//! takes its result, so no message is ever on its way to a caller that has given up.
//!
//! Invariant: no step blocks, and no other thread touches JavaScript except to ask for a step.
//!
//! Absent here: the public API with its documentation, running handlers, and spans. They are in
//! `lib/`, where `verbs.ts` has the types of the calls.

mod administration;
mod attempt;
mod batch;
mod calls;
mod client;
mod consumer;
mod failure;
mod message;
mod new_message;
mod objects;
mod producer;
mod pull;
mod records;
mod schedules;
mod values;
mod verbs;
mod wire;
mod worker;

use std::{future::pending, io, sync::OnceLock, thread};

use napi::{
    Env, Status,
    bindgen_prelude::{BufferSlice, Function},
    threadsafe_function::ThreadsafeFunctionCallMode,
};
use napi_derive::napi;
use tokio::runtime::{Builder, Handle};

use crate::{calls::Calls, objects::Objects};

/// Messages are allocated on one thread and freed on another, which costs that of glibc much.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The calls and objects of one thread of JavaScript.
#[napi]
pub struct Bridge {
    runtime: &'static Handle,
    calls: Calls,
    objects: Objects,
}

/// What [`Bridge::step`] returns: see [`wire`].
#[napi(object, object_from_js = false)]
pub struct Results<'env> {
    pub json: String,
    pub bytes: Option<BufferSlice<'env>>,
}

#[napi]
impl Bridge {
    /// `wake` is called when a step is due. It does not keep the process alive.
    #[napi(constructor)]
    pub fn new(wake: Function<'_, (), ()>) -> napi::Result<Self> {
        let wake = wake.build_threadsafe_function::<()>().weak::<true>().build()?;
        let calls = Calls::new(move || {
            // It fails only if that thread has ended.
            let _has_ended = wake.call((), ThreadsafeFunctionCallMode::NonBlocking) != Status::Ok;
        });
        Ok(Self { runtime: runtime()?, calls, objects: Objects::default() })
    }

    /// Starts the calls of `lines`, whose data is in `bytes`, and advances all others.
    #[napi(catch_unwind)]
    pub fn step<'env>(
        &mut self,
        env: &'env Env,
        lines: String,
        bytes: &[u8],
    ) -> napi::Result<Results<'env>> {
        let _entered = self.runtime.enter();
        let (json, bytes) = wire::with_data(bytes, || {
            self.calls.step(&lines, |verb, arguments| verbs::start(&self.objects, verb, arguments))
        });
        let bytes = (!bytes.is_empty()).then(|| BufferSlice::copy_from(env, bytes)).transpose()?;
        Ok(Results { json, bytes })
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        let _entered = self.runtime.enter();
        consumer::fail_unsettled(&self.objects);
    }
}

/// The thread that runs all clients of the process. The first call starts it, and it never stops.
fn runtime() -> napi::Result<&'static Handle> {
    static RUNTIME: OnceLock<io::Result<Handle>> = OnceLock::new();
    let started = RUNTIME.get_or_init(|| {
        let runtime = Builder::new_current_thread().enable_io().enable_time().build()?;
        let handle = runtime.handle().clone();
        thread::Builder::new()
            .name("swarmmq".into())
            .spawn(move || runtime.block_on(pending::<()>()))?;
        Ok(handle)
    });
    started.as_ref().map_err(|error| napi::Error::from_reason(error.to_string()))
}
