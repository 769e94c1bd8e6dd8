//! Requests and views for the operators of SwarmMQ: status, addresses, access, settings, history
//! and export, with their byte layout.
//!
//! No sockets, clocks or files.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
#![cfg_attr(
    test,
    allow(clippy::too_many_lines, reason = "a list of examples has one for each kind")
)]

pub mod access;
pub mod address;
pub mod address_limits;
pub mod dead_letter;
pub mod export;
pub mod format;
pub mod frame;
pub mod group;
pub mod histogram;
pub mod history;
pub mod job;
pub mod join_token;
pub mod json;
pub mod key_scheme;
pub mod key_uses;
pub mod loss;
pub mod message;
pub mod overrides;
pub mod overview;
pub mod own_settings;
pub mod placement;
pub mod problem;
pub mod rate;
pub mod recovery;
pub mod request;
pub mod response;
pub mod roles;
pub mod roster;
pub mod route;
pub mod settings;
pub mod sign_test;
pub mod status;
pub mod timetable;
pub mod transfer;
pub mod trial;
pub mod watch;
