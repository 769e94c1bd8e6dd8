//! Shares the machine between tests: it limits the nodes that run at the same time.

use std::{
    cell::Cell,
    io::Write,
    net::TcpStream,
    sync::{
        Condvar, Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use rustix::event::{Timespec, poll};

/// Nodes of all tests that run at the same time. They mostly wait. `build.rs` starts as many tests.
const NODES_MAX: u16 = 10;
/// Among the long tests, which put nodes under load, a cluster of this size runs alone.
const ALONE_FROM: u16 = 5;

/// Who waits and what is free. Tests get their nodes in the order in which they asked.
struct Queue {
    free: u16,
    next_ticket: u64,
    served: u64,
}

static QUEUE: Mutex<Queue> = Mutex::new(Queue { free: NODES_MAX, next_ticket: 0, served: 0 });
static CHANGED: Condvar = Condvar::new();

thread_local! {
    /// Nodes reserved by the test of this thread.
    static RESERVED: Cell<u16> = const { Cell::new(0) };
}

/// Permission to run some nodes, until it is dropped.
pub struct Reservation(u16);

impl Reservation {
    /// Waits until `nodes` more nodes may run. A test that has a reservation gets the next one at
    /// once: two tests would otherwise wait for each other.
    pub fn wait(nodes: u16) -> Self {
        if RESERVED.get() > 0 {
            return Self(0);
        }
        let has_long_tests = std::env::args().any(|argument| argument.ends_with("-ignored"));
        let nodes =
            if has_long_tests && nodes >= ALONE_FROM { NODES_MAX } else { nodes.min(NODES_MAX) };
        let mut queue = QUEUE.lock().unwrap_or_else(PoisonError::into_inner);
        let ticket = queue.next_ticket;
        queue.next_ticket += 1;
        while queue.served < ticket || queue.free < nodes {
            queue = CHANGED.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
        queue.served += 1;
        queue.free -= nodes;
        RESERVED.set(nodes);
        CHANGED.notify_all();
        Self(nodes)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.0 > 0 {
            QUEUE.lock().unwrap_or_else(PoisonError::into_inner).free += self.0;
            RESERVED.set(0);
            CHANGED.notify_all();
        }
    }
}

/// Reports that this machine lacks what a test needs. Under `.ci/run` that fails the test.
pub fn skip(name: &str, needs: &str, why: &str) {
    let line = format!("SKIPPED {name}: it needs {needs}: {why}");
    assert!(std::env::var_os("SWARMMQ_NO_SKIPS").is_none(), "{line}");
    // Directly, because the test harness hides the output of passing tests.
    let mut errors = std::io::stderr();
    writeln!(errors, "{line}").unwrap();
}

/// Pause between two looks at a condition. Without it, looking takes a processor from the nodes.
pub const POLL_PAUSE: Duration = Duration::from_millis(20);

/// Lets time pass: the length of a fault, or [`POLL_PAUSE`]. All else waits for a condition.
pub fn pause(time: Duration) {
    let time = Timespec { tv_sec: time.as_secs() as i64, tv_nsec: time.subsec_nanos().into() };
    assert_eq!(poll(&mut [], Some(&time)).unwrap(), 0);
}

/// A loopback address that no other test gets. Its port is below those of `dev up` and of outgoing
/// connections, so it stays free while its node is down.
pub fn free_address() -> String {
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    let first = 10_000 + std::process::id() % 18 * 500;
    let mut addresses =
        (0..500).map(|_| format!("127.0.0.1:{}", first + TAKEN.fetch_add(1, Ordering::Relaxed)));
    // Not by listening: a child that another test starts just then would hold the port.
    addresses.find(|address| TcpStream::connect(address).is_err()).expect("a free port")
}
