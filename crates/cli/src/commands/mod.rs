//! One module for each command, named like it. Commands do not import each other: what they share
//! is in `support`.

pub(crate) mod access;
pub(crate) mod address;
pub(crate) mod apply;
pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod certs;
pub(crate) mod clock;
pub(crate) mod cluster;
pub(crate) mod context;
pub(crate) mod demo;
pub(crate) mod dev;
pub(crate) mod dlq;
pub(crate) mod events;
pub(crate) mod experiment;
pub(crate) mod explain;
pub(crate) mod group;
pub(crate) mod init;
pub(crate) mod keys;
pub(crate) mod man;
pub(crate) mod message;
pub(crate) mod node;
pub(crate) mod r#override;
pub(crate) mod placement;
pub(crate) mod recover;
pub(crate) mod recv;
pub(crate) mod request;
pub(crate) mod restore;
pub(crate) mod route;
pub(crate) mod send;
pub(crate) mod settings;
pub(crate) mod sqs;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod trace;
pub(crate) mod upgrade;
