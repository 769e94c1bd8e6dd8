//! The socket of a front end.

use std::net::SocketAddr;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{TcpListener, TcpSocket};

use crate::{
    failure::{Failure, Outcomes},
    notes::note,
};

/// Connections that wait to be accepted.
const BACKLOG: u32 = 4096;
/// What macOS allows where it names no limit.
const FILES_WITHOUT_LIMIT: u64 = 10_240;

/// Listens, with as many open files as the system allows. Also returns the address with its port.
pub fn listen(address: SocketAddr) -> Outcomes<(SocketAddr, TcpListener)> {
    let limit = getrlimit(Resource::Nofile);
    let current = limit.maximum.or(Some(FILES_WITHOUT_LIMIT));
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current, ..limit }) {
        note(format!("warning: cannot raise the limit of open files: {error}"));
    }
    let listen = || {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        std::io::Result::Ok((socket.local_addr()?, socket.listen(BACKLOG)?))
    };
    listen().map_err(|error| {
        Failure::local(format!("cannot listen on {address}: {error}"), "choose another --listen")
    })
}
