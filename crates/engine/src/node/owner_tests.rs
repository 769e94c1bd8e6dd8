//! Producers belong to principals. Other principals cannot publish in their name, end their
//! sessions or use up their sequences.

use swarmmq_admin::frame::AdminReply;
use swarmmq_protocol::id::{LaneName, ProducerName};

use super::*;

#[test]
fn a_principal_cannot_act_for_the_producer_of_another() {
    let (mut world, root) = shop();
    let generations =
        ["till", "thief"].map(|who| add(&mut world, root, who, &["publish:shop"], &[]));
    let till = enter_as(&mut world, "till", generations[0]);
    let thief = enter_as(&mut world, "thief", generations[1]);
    let mut sender = Sender::of("till", 7);
    sender.publish(&mut world, till, "shop.a", &[None; 2], 10);

    // Attempts to end the session, to leave a gap, and to have the next message rejected as a copy.
    let shard = sender.shard("shop.a", None, false);
    let (open, lane) = (sender.opening(shard, "shop.a"), || sender.lane(shard, "shop.a"));
    let attempts = [
        Frame::OpenLane(OpenLane { lane: LaneName { epoch: ProducerEpoch(2), ..lane() }, ..open }),
        Frame::CloseLane(CloseLane { shard, lane: lane() }),
        Frame::Skip(Skip { shard, lane: lane(), first: Sequence(3), last: Sequence(3) }),
        publish(shard, [sender.seal(shard, "shop.a", None, 3, 10)]),
    ];
    for attempt in &attempts {
        assert_eq!(code(&world.request(thief, attempt)), Some(Code::NotAllowed), "{attempt:?}");
    }
    sender.publish(&mut world, till, "shop.a", &[None; 2], 10);
    assert_eq!(depth(&world), 5, "one of root's and four of till's");
    // Root may do everything.
    assert_eq!(code(&world.request(root, &attempts[1])), None);
}

#[test]
fn the_same_producer_name_means_a_separate_producer_for_each_principal() {
    let (mut world, root) = shop();
    let generation = add(&mut world, root, "till", &["publish:shop"], &[]);
    let till = enter_as(&mut world, "till", generation);
    let mut taken = |who, name| {
        let name = ProducerName::parse(name).unwrap();
        let requested =
            world.request(who, &Frame::Admin(Admin(AdminRequest::ProducerTakeOver { name })));
        let Frame::AdminReply(reply) = requested else { panic!("{requested:?}") };
        let AdminResponse::Producer { producer, epoch } = reply.0 else { panic!("{reply:?}") };
        (producer, epoch.0)
    };
    let (first, epoch) = taken(till, "one");
    assert_eq!((mac::owned_by("till", first), epoch), (first, 1));
    // Otherwise a principal could take a name first, and later speak for its real user.
    let (other, epoch) = taken(root, "one");
    assert_eq!((epoch, taken(till, "one")), (1, (first, 2)));
    assert_ne!(mac::owned_by("till", other), other);
}

/// Found bug: an invented epoch fenced every later one, and the producer name became unusable in
/// that shard.
#[test]
fn an_epoch_that_was_never_issued_opens_no_session() {
    let (mut world, root) = shop();
    let name = ProducerName::parse("till").unwrap();
    let take = Frame::Admin(Admin(AdminRequest::ProducerTakeOver { name }));
    let taken = |world: &mut World| {
        let Frame::AdminReply(AdminReply(AdminResponse::Producer { producer, epoch })) =
            world.request(root, &take)
        else {
            panic!("not taken")
        };
        (producer, epoch)
    };
    let open = |(producer, epoch): (ProducerId, ProducerEpoch)| {
        let sender = Sender::new(producer.0);
        let mut open = sender.opening(sender.shard("shop.a", None, false), "shop.a");
        open.lane.epoch = epoch;
        Frame::OpenLane(open)
    };
    let (producer, first) = taken(&mut world);
    for epoch in [first.0 + 1, u64::MAX] {
        let refused = world.request(root, &open((producer, ProducerEpoch(epoch))));
        assert_eq!(code(&refused), Some(Code::UnknownEpoch), "{epoch}");
    }
    let invented = world.request(root, &open((ProducerId(77), ProducerEpoch(2))));
    assert_eq!(
        code(&invented),
        Some(Code::UnknownEpoch),
        "a producer without a name has one epoch"
    );
    for _ in 0..2 {
        let of = taken(&mut world);
        assert_eq!(code(&world.request(root, &open(of))), None, "{of:?}");
    }
}
