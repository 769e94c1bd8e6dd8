//! What several commands share. Nothing here imports a command.

pub(crate) mod acks;
pub(crate) mod address_change;
pub(crate) mod address_jobs;
pub(crate) mod address_settings;
pub(crate) mod addresses;
pub(crate) mod backup_key;
pub(crate) mod cluster_status;
pub(crate) mod consent;
pub(crate) mod contexts;
pub(crate) mod definitions;
pub(crate) mod discover;
pub(crate) mod groups;
pub(crate) mod history;
pub(crate) mod input;
pub(crate) mod join_token;
pub(crate) mod keyring_edit;
pub(crate) mod line;
pub(crate) mod master_key;
pub(crate) mod measure;
pub(crate) mod output;
pub(crate) mod own_settings;
pub(crate) mod parse;
pub(crate) mod pipeline;
pub(crate) mod principals;
pub(crate) mod probe;
pub(crate) mod routes;
pub(crate) mod sandbox;
pub(crate) mod selector;
pub(crate) mod settings;
pub(crate) mod signals;
pub(crate) mod system;
pub(crate) mod user_bytes;
pub(crate) mod waiting;
pub(crate) mod watch;
pub(crate) mod writer;

pub(crate) use swarmmq_operate::{
    certificates, keyrings, listener, placement, progress, random, reasons, restored_cluster,
    roster, runtime,
};
