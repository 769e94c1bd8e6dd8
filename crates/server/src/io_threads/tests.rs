//! Sockets on loopback whose bytes are carried now by threads, now by the event loop.

use std::{io::Read, net};

use bytes::{Bytes, BytesMut};
use mio::{Events, Interest, Poll, Token};
use swarmmq_protocol::split_mix::mix;

use super::*;

/// Returns `count` bytes in random pieces, and closes the connection.
fn echo(mut peer: net::TcpStream, mut count: usize) {
    let mut piece = vec![0; 1 << 16];
    while count > 0 {
        let length = peer.read(&mut piece[..=mix(count as u64) as u16 as usize]).unwrap();
        assert!(length > 0, "{count} bytes are missing");
        peer.write_all(&piece[..length]).unwrap();
        count -= length;
    }
}

/// Like the event loop, it acts only after an event. So a lost one fails it.
fn exchange(mut draw: u64, sent: &Bytes) -> BytesMut {
    let (mut poll, mut events) = (Poll::new().unwrap(), Events::with_capacity(4));
    let waker = Arc::new(Waker::new(poll.registry(), Token(0)).unwrap());
    let threads = IoThreads::start(2, waker).unwrap();
    let listener = net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut own = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    own.set_nodelay(true).unwrap();
    rustix::net::sockopt::set_socket_send_buffer_size(&own, 64 << 10 << (draw % 4)).unwrap();
    poll.registry().register(&mut own, Token(1), Interest::READABLE | Interest::WRITABLE).unwrap();
    let (peer, count) = (listener.accept().unwrap().0, sent.len());
    std::thread::spawn(move || echo(peer, count));

    let mut socket = Socket::new(Stream::plain(own), Framer::new(4), 1, threads.pool());
    let (mut out, mut received) = (Outbox::default(), BytesMut::new());
    sent.chunks(10_007).for_each(|part| out.push(sent.slice_ref(part)));
    let (mut pieces, mut ended) = (Pieces::default(), false);
    loop {
        poll.poll(&mut events, Some(Duration::from_secs(60))).unwrap();
        assert!(!events.is_empty(), "stuck after {} bytes", received.len());
        ended |= events.iter().any(|event| event.is_read_closed());
        threads.take_ready();
        draw = mix(draw + 1);
        if draw.is_multiple_of(200) {
            socket.recall();
        }
        socket.is_busy = socket.pool.is_some() && !draw.is_multiple_of(3);
        while !out.is_empty() && socket.send(&mut out).is_ok() {}
        if out.is_empty()
            && let Err(error) = socket.send_held()
        {
            assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        }
        assert!(socket.held_bytes() <= OUTPUT_BYTES_MAX + 2 * READ_BUDGET_BYTES);
        let (state, _) = socket.fill(&mut pieces, Reading { budget: usize::MAX, ended });
        while pieces.move_first(&mut received) {}
        if state == ReadState::Closed {
            socket.recall();
            assert_eq!(socket.take_sent(0), sent.len());
            return received;
        }
    }
}

#[test]
fn all_bytes_arrive_in_order_and_before_the_end_when_the_carrier_changes() {
    let sent: Bytes = (0..1 << 19).flat_map(|it| mix(it).to_be_bytes()).collect();
    for seed in 0..40 {
        assert!(exchange(seed, &sent) == sent, "seed {seed}");
    }
}
