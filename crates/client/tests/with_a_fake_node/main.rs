//! Tests of the client against a fake node that breaks connections, loses responses, or refuses
//! requests.

mod connecting;
mod consuming;
mod direct_connections;
mod fake;
mod gateway_selection;
mod keepalive;
mod keys;
mod producing;
mod requests;
mod schedules;
