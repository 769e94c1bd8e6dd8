//! A complete client session with a reconnect, frame by frame, as docs/reference/protocol.md
//! promises it to authors of clients.

use std::fmt::Write as _;

use swarmmq_protocol::frame::{CloseLane, Unsubscribe};

use super::*;

/// Records all frames in order: connection, direction, name of the frame, and its bytes in hex.
struct Tape {
    world: World,
    connection: ConnectionId,
    text: String,
}

impl Tape {
    fn line(&mut self, direction: char, request: u64, frame: &Frame) {
        let mut bytes = BytesMut::new();
        frame.encode(request, &mut bytes);
        let shown = format!("{frame:?}");
        let name = shown.split(['(', ' ']).next().unwrap_or_default();
        write!(self.text, "{} {direction} {name} ", self.connection.0).unwrap();
        self.text += &base16ct::lower::encode_string(&bytes);
        self.text.push('\n');
    }

    fn note(&mut self, what: &str) {
        writeln!(self.text, "# {what}").unwrap();
    }

    /// Sends all frames without waiting, then records the responses.
    fn send(&mut self, frames: &[Frame]) -> Vec<Frame> {
        for frame in frames {
            self.line('>', self.world.next_request, frame);
            self.world.send(self.connection, frame);
        }
        let back = self.world.take(self.connection);
        back.iter().for_each(|(request, frame)| self.line('<', *request, frame));
        back.into_iter().map(|(_, frame)| frame).collect()
    }

    /// Sends the frames and reads no response. The connection breaks, and the client opens a new
    /// one.
    fn break_after(&mut self, frames: &[Frame]) {
        for frame in frames {
            self.line('>', self.world.next_request, frame);
            self.world.send(self.connection, frame);
        }
        self.world.node.handle(self.world.now, Input::Disconnected { connection: self.connection });
        self.world.run();
        self.connection = self.world.connect();
    }
}

fn delivered(frames: Vec<Frame>) -> Vec<DeliverItem> {
    let items =
        |frame| if let Frame::Deliver(deliver) = frame { singles(&deliver) } else { Vec::new() };
    frames.into_iter().flat_map(items).collect()
}

#[test]
fn a_session_with_a_reconnect_is_the_recorded_one() {
    let mut world = World::new();
    let connection = world.connect();
    let mut tape = Tape { world, connection, text: String::new() };
    let sender = Sender::new(1);
    let shard = sender.shard("shop.orders", None, false);
    let message = |sequence| sender.seal(shard, "shop.orders", None, sequence, 5);
    let subscribe = |held| subscribe("shop.orders", "billing", 7, 10, held);

    tape.note("A session with a reconnect, frame by frame: connection, direction (> from the client, < from the node), name, bytes in hex.");
    tape.note("The sealed messages show the layout; their ciphertext is filler. Made by a node.");
    tape.note("Connection 1, after the handshake. The client resolves the address, then opens a lane and publishes");
    tape.note("without waiting in between.");
    let address = Address::parse("shop.orders").unwrap();
    tape.send(&[Frame::Resolve(Resolve {
        address,
        create: true,
        order: None,
        publishes: false,
        outdated: 0,
        deadline: DEADLINE,
    })]);
    tape.send(&[sender.open(shard, "shop.orders"), publish(shard, [message(1)])]);
    tape.note("A consumer in a new group gets messages 1 to 3.");
    let mut items = delivered(tape.send(&[subscribe(Vec::new())]));
    items.extend(delivered(tape.send(&[publish(shard, [message(2), message(3)])])));
    assert_eq!(items.len(), 3);

    tape.note("It acknowledges message 1, and publishes message 4. The connection breaks before any answer is read.");
    tape.break_after(&[settle(7, &[&items[0]], SettleAction::Ack), publish(shard, [message(4)])]);

    tape.note("Connection 2, after the handshake. The client sends the same bytes of message 4 again: it was stored.");
    tape.send(&[publish(shard, [message(4)])]);
    tape.note("It subscribes with the same consumer id and a higher request number, and names what it holds and did not");
    tape.note("see settled. None is lost. Message 4 went to the connection that broke, so it comes again, as attempt 2.");
    let held = |item: &DeliverItem| Held { shard, offset: item.offset, attempt: item.attempt };
    let again = delivered(tape.send(&[subscribe(items.iter().map(held).collect())]));
    assert_eq!(again.len(), 1);
    items.extend(again);
    tape.note("It acknowledges all four, message 1 for the second time, and leaves.");
    tape.send(&[settle(7, &Vec::from_iter(&items), SettleAction::Ack)]);
    let close = CloseLane { shard, lane: sender.lane(shard, "shop.orders") };
    tape.send(&[
        Frame::CloseLane(close),
        Frame::Unsubscribe(Unsubscribe { subscription: 7, gives_back: false }),
    ]);

    swarmmq_codec::assert_recorded!("../protocol/testdata/session_v1.txt", tape.text);
}
