//! A TCP relay between clients and a node that records the traffic.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{Arc, Mutex, mpsc},
    thread,
    time::{Duration, Instant},
};

/// Forwards connections to a node and keeps all bytes, one stream per connection and direction.
pub struct Relay {
    /// Address for `--servers`.
    pub address: String,
    seen: Arc<Mutex<Vec<Vec<u8>>>>,
    /// Its connections to the node. `None`: it is cut.
    upstream: Arc<Mutex<Option<Vec<TcpStream>>>>,
}

impl Relay {
    /// Starts a relay to `node`. It ends with the test process.
    pub fn to(node: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let seen: Arc<Mutex<Vec<Vec<u8>>>> = Arc::default();
        let upstream = Arc::new(Mutex::new(Some(Vec::new())));
        let (kept, open) = (Arc::clone(&seen), Arc::clone(&upstream));
        thread::spawn(move || {
            for client in listener.incoming() {
                let (client, mut open) = (client.unwrap(), open.lock().unwrap());
                let Some(open) = open.as_mut() else { continue };
                let server = TcpStream::connect(&node).unwrap();
                open.push(server.try_clone().unwrap());
                for (from, to) in [(&client, &server), (&server, &client)] {
                    let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                    let kept = Arc::clone(&kept);
                    thread::spawn(move || pass(from, to, &kept));
                }
            }
        });
        Self { address, seen, upstream }
    }

    /// Closes all connections, and every later one.
    pub fn cut(&self) {
        for server in self.upstream.lock().unwrap().take().unwrap() {
            let _has_closed = server.shutdown(Shutdown::Both).is_err();
        }
    }

    /// Passes each recorded stream to `each`.
    pub fn inspect(&self, each: impl FnMut(&Vec<u8>)) {
        self.seen.lock().unwrap().iter().for_each(each);
    }
}

/// Forwards one direction of a connection. Records bytes before it forwards them, so that none
/// arrives unrecorded.
fn pass(mut from: TcpStream, mut to: TcpStream, kept: &Mutex<Vec<Vec<u8>>>) {
    let stream = {
        let mut kept = kept.lock().unwrap();
        kept.push(Vec::new());
        kept.len() - 1
    };
    let mut buffer = vec![0; 1 << 16];
    while let Ok(taken @ 1..) = from.read(&mut buffer) {
        kept.lock().unwrap()[stream].extend_from_slice(&buffer[..taken]);
        if to.write_all(&buffer[..taken]).is_err() {
            break;
        }
    }
    // The other side may have closed already.
    let _gone = to.shutdown(Shutdown::Write).is_err();
}

/// Listens on a new address, and passes all bytes to and from `server` after half of `round_trip`.
pub fn distant(server: String, round_trip: Duration) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for client in listener.incoming() {
            let (client, Ok(server)) = (client.unwrap(), TcpStream::connect(&server)) else {
                continue;
            };
            for (from, to) in [(&client, &server), (&server, &client)] {
                delay(from.try_clone().unwrap(), to.try_clone().unwrap(), round_trip / 2);
            }
        }
    });
    address
}

fn delay(mut from: TcpStream, mut to: TcpStream, time: Duration) {
    let (sender, queue) = mpsc::channel::<(Instant, Vec<u8>)>();
    to.set_nodelay(true).unwrap();
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(taken @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + time, buffer[..taken].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        let _ended = queue.iter().try_for_each(|(due, bytes)| {
            while let Some(left) = due.checked_duration_since(Instant::now()) {
                thread::park_timeout(left);
            }
            to.write_all(&bytes)
        });
        let _gone = to.shutdown(Shutdown::Write).is_err();
    });
}
