//! Polls the calls of one thread of JavaScript, on that thread.

use std::{
    collections::HashMap,
    mem,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Wake, Waker},
};

use crate::{
    failure::{Failure, Result},
    wire::{ResultList, split_call},
};

/// Times that a step polls the calls which were woken meanwhile. Then the event loop has its turn.
const ROUNDS_MAX: usize = 64;

/// Its result is JSON.
pub(crate) type Call = Pin<Box<dyn Future<Output = Result<String>>>>;

pub(crate) struct Calls {
    waiting: HashMap<u64, (Call, Waker)>,
    mailbox: Arc<Mailbox>,
}

/// Collects the wake-ups of calls, and asks once for a step.
struct Mailbox {
    woken: Mutex<Woken>,
    request_step: Box<dyn Fn() + Send + Sync>,
}

#[derive(Default)]
struct Woken {
    numbers: Vec<u64>,
    /// A step runs, or is requested.
    is_step_due: bool,
}

impl Mailbox {
    fn lock(&self) -> MutexGuard<'_, Woken> {
        self.woken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `None` ends the step: the next wake-up asks for another one.
    fn take(&self) -> Option<Vec<u64>> {
        let mut woken = self.lock();
        woken.is_step_due = !woken.numbers.is_empty();
        woken.is_step_due.then(|| mem::take(&mut woken.numbers))
    }
}

struct CallWaker {
    number: u64,
    mailbox: Arc<Mailbox>,
}

impl Wake for CallWaker {
    fn wake(self: Arc<Self>) {
        let mut woken = self.mailbox.lock();
        woken.numbers.push(self.number);
        let was_due = mem::replace(&mut woken.is_step_due, true);
        drop(woken);
        if !was_due {
            (self.mailbox.request_step)();
        }
    }
}

impl Calls {
    pub(crate) fn new(request_step: impl Fn() + Send + Sync + 'static) -> Self {
        let mailbox = Mailbox { woken: Mutex::default(), request_step: Box::new(request_step) };
        Self { waiting: HashMap::new(), mailbox: Arc::new(mailbox) }
    }

    /// Starts the calls of `lines` in their order, and then polls those that were woken.
    ///
    /// The verb `abort` drops the call with its number, unless that has ended.
    pub(crate) fn step(
        &mut self,
        lines: &str,
        start: impl Fn(&str, &str) -> Result<Call>,
    ) -> String {
        self.mailbox.lock().is_step_due = true;
        let mut results = ResultList::default();
        for line in lines.lines() {
            let (number, verb, arguments) = split_call(line).expect("`bridge.ts` has written it");
            if verb == "abort" {
                if self.waiting.remove(&number).is_some() {
                    results.push(number, Err(Failure::aborted()));
                }
                continue;
            }
            match start(verb, arguments) {
                Ok(call) => self.add(number, call, &mut results),
                Err(failure) => results.push(number, Err(failure)),
            }
        }
        self.poll_woken(&mut results);
        results.finish()
    }

    fn add(&mut self, number: u64, mut call: Call, results: &mut ResultList) {
        let mailbox = Arc::clone(&self.mailbox);
        let waker = Waker::from(Arc::new(CallWaker { number, mailbox }));
        match call.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(result) => results.push(number, result),
            Poll::Pending => drop(self.waiting.insert(number, (call, waker))),
        }
    }

    fn poll_woken(&mut self, results: &mut ResultList) {
        for _ in 0..ROUNDS_MAX {
            let Some(numbers) = self.mailbox.take() else { return };
            for number in numbers {
                let Some((call, waker)) = self.waiting.get_mut(&number) else { continue };
                if let Poll::Ready(result) = call.as_mut().poll(&mut Context::from_waker(waker)) {
                    self.waiting.remove(&number);
                    results.push(number, result);
                }
            }
        }
        (self.mailbox.request_step)();
    }
}
