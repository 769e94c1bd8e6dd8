//! What several commands share. Nothing here imports a command.

pub(crate) mod acks;
pub(crate) mod addresses;
pub(crate) mod backup_key;
pub(crate) mod certificates;
pub(crate) mod cluster_status;
pub(crate) mod consent;
pub(crate) mod discover;
pub(crate) mod groups;
pub(crate) mod history;
pub(crate) mod join_token;
pub(crate) mod keyrings;
pub(crate) mod line;
pub(crate) mod local_cluster;
pub(crate) mod measure;
pub(crate) mod output;
pub(crate) mod parse;
pub(crate) mod placement;
pub(crate) mod probe;
pub(crate) mod random;
pub(crate) mod reasons;
pub(crate) mod restored_cluster;
pub(crate) mod routes;
pub(crate) mod runtime;
pub(crate) mod settings;
pub(crate) mod signals;
pub(crate) mod writer;
