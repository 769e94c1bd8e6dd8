//! What the components of a node exchange with each other, with other nodes and with the shell.
//!
//! These are values without behaviour. They lie below all components, so that no component has to
//! import another one to send it something.

pub(crate) mod action;
pub(crate) mod audit;
pub(crate) mod io;
pub(crate) mod payload_read;
pub(crate) mod peer;
pub(crate) mod purpose;
pub(crate) mod recovery;
pub(crate) mod request;
