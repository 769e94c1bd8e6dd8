//! All calls that JavaScript can make. `lib/verbs.ts` has their types.
//!
//! The function of a verb takes the objects, and a tuple: the arguments of the call in their order.

use serde::{Serialize, de::DeserializeOwned};

use crate::{
    administration, attempt, batch,
    calls::Call,
    client, consumer,
    failure::{Failure, Result},
    new_message,
    objects::{self, Objects},
    producer, pull, records, schedules,
    wire::{parse_arguments, to_json},
    worker,
};

#[expect(clippy::too_many_lines, reason = "it is one table")]
pub(crate) fn start(objects: &Objects, verb: &str, arguments: &str) -> Result<Call> {
    let start = Start { objects, arguments };
    match verb {
        "forget" => start.call(objects::forget),
        "connect" => start.call(client::connect),
        "heartbeat" => start.call(client::heartbeat),
        "closeClient" => start.call(client::close),
        "connectionState" => start.call(client::state),
        "keyringProblem" => start.call(client::keyring_problem),
        "request" => start.call(client::request),
        "peek" => start.call(client::peek),
        "follow" => start.call(client::follow),
        "nextPage" => start.call(client::next_page),
        "nodeSpan" => start.call(client::node_span),

        "openProducer" => start.call(producer::open),
        "checkMessage" => start.call(new_message::check),
        "send" => start.call(producer::send),
        "reply" => start.call(producer::reply),
        "every" => start.call(producer::every),
        "nextTick" => start.call(producer::next_tick),
        "flush" => start.call(producer::flush),
        "closeProducer" => start.call(producer::close),

        "subscribe" => start.call(consumer::subscribe),
        "receive" => start.call(consumer::receive),
        "settle" => start.call(consumer::settle),
        "closeConsumer" => start.call(consumer::close),
        "openPuller" => start.call(pull::open),
        "pull" => start.call(pull::pull),
        "useReceipt" => start.call(pull::use_receipt),

        "checkWorker" => start.call(worker::check),
        "startWorker" => start.call(worker::start),
        "events" => start.call(worker::events),
        "finish" => start.call(worker::finish),
        "stopWorker" => start.call(worker::stop),
        "followUp" => start.call(attempt::send),
        "addToBatch" => start.call(attempt::add_to_batch),
        "followUpBatch" => start.call(attempt::send_batch),
        "setResult" => start.call(attempt::set_result),
        "progress" => start.call(attempt::progress),
        "storedStep" => start.call(attempt::stored_step),
        "storeStep" => start.call(attempt::store_step),
        "redrives" => start.call(attempt::redrives),

        "openBatch" => start.call(batch::open),
        "sendInBatch" => start.call(batch::send),
        "closeBatch" => start.call(batch::close),
        "batchInfo" => start.call(batch::info),
        "waitForBatch" => start.call(batch::wait),

        "record" => start.call(records::record),
        "result" => start.call(records::result),
        "cancelJob" => start.call(records::cancel_job),
        "cancelMessage" => start.call(records::cancel_message),
        "runMessage" => start.call(records::run_message),
        "keepRecords" => start.call(records::keep),
        "keptRecords" => start.call(records::kept),
        "addressJobs" => start.call(records::address_jobs),

        "setSchedule" => start.call(schedules::store),
        "schedules" => start.call(schedules::list),
        "scheduleMessage" => start.call(schedules::message),
        "runSchedule" => start.call(schedules::run),
        "pauseSchedule" => start.call(schedules::pause),
        "resumeSchedule" => start.call(schedules::resume),
        "removeSchedule" => start.call(schedules::remove),

        "createAddress" => start.call(administration::create_address),
        "ensureAddress" => start.call(administration::ensure_address),
        "updateAddress" => start.call(administration::update_address),
        "createGroup" => start.call(administration::create_group),
        "pauseGroup" => start.call(administration::pause_group),
        "resumeGroup" => start.call(administration::resume_group),
        "limitGroup" => start.call(administration::limit_group),
        "addresses" => start.call(administration::addresses),
        "addressInfo" => start.call(administration::address_info),
        "status" => start.call(administration::status),
        "delete" => start.call(administration::delete),
        "redrive" => start.call(administration::redrive),
        _ => Err(Failure::invalid(format!("the native module is of another version: no {verb}"))),
    }
}

struct Start<'a> {
    objects: &'a Objects,
    arguments: &'a str,
}

impl Start<'_> {
    fn call<A, F, T>(self, function: fn(Objects, A) -> F) -> Result<Call>
    where
        A: DeserializeOwned,
        F: Future<Output = Result<T>> + 'static,
        T: Serialize,
    {
        let future = function(self.objects.clone(), parse_arguments(self.arguments)?);
        Ok(Box::pin(async { future.await.map(|value| to_json(&value)) }))
    }
}
