//! Keys that change while a client runs: which key encrypts, what is repeated, and which
//! messages can be decrypted.

use std::{
    fs,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use swarmmq_client::{
    ClientKeyring, Consumer, Error, KeyLimits, Message, Options, Order, Producer, ProducerOptions,
    SubscribeOptions, SwarmMq, WallTime,
};
use swarmmq_protocol::{
    envelope::{Batch, Head},
    error::Outcome,
    frame::{Keys, Publish, SettleAction},
    id::{Offset, Salt},
    key_pair::PrivateKey,
};

use super::fake::{FakeNode, Peer, keyring, keys, messages, sealed, soon};

/// The keyring of these tests with another private key.
fn rotated() -> ClientKeyring {
    keyring(1).for_principal(None, PrivateKey::new([0xe1; 32]))
}

pub(crate) fn now() -> WallTime {
    WallTime(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64)
}

/// A keyring file that is removed on drop.
struct File(PathBuf);

impl File {
    fn new(name: &str, keyring: &ClientKeyring) -> Self {
        let path =
            std::env::temp_dir().join(format!("swarmmq-{name}-{}.keyring", std::process::id()));
        let file = Self(path);
        file.replace(&keyring.to_text());
        file
    }

    /// Replaces the file atomically, as `swarmmq keys` does.
    fn replace(&self, text: &str) {
        let new = self.0.with_extension("new");
        fs::write(&new, text).unwrap();
        fs::rename(&new, &self.0).unwrap();
    }

    fn options(&self, node: &FakeNode) -> Options {
        let mut options = Options::new(vec![node.address()], ClientKeyring::load(&self.0).unwrap());
        options.close_timeout = Duration::from_millis(200);
        options.keyring_check_interval = None;
        options
    }
}

impl Drop for File {
    fn drop(&mut self) {
        fs::remove_file(&self.0).unwrap();
    }
}

/// Fields of the clear headers of a publish: key, renewal, sequence, salt.
fn headers(publish: &Publish) -> Vec<(u64, u32, u64, Salt)> {
    let Head { key_id, renewal, salt, .. } = **publish.batch.head();
    publish.batch.rows().map(|row| (key_id.version(), renewal.0, row.sequence().0, salt)).collect()
}

async fn enqueue(producer: &Producer) -> swarmmq_client::Pending {
    soon(producer.enqueue(Message::new("shop.orders", "two apples"))).await.unwrap()
}

/// Publishes one message successfully. Returns its key and renewal.
async fn send(producer: &Producer, peer: &mut Peer) -> (u64, u32) {
    let pending = enqueue(producer).await;
    let (request, publish) = peer.publish().await;
    peer.stored(request, publish.batch.count() as u16).await;
    soon(pending).await.unwrap();
    let (key, renewal, ..) = headers(&publish)[0];
    (key, renewal)
}

async fn warm_up(client: &SwarmMq, peer: &mut Peer) -> Producer {
    let producer = client.producer(ProducerOptions::default());
    let pending = enqueue(&producer).await;
    let (request, _) = peer.first_publish().await;
    peer.stored(request, 1).await;
    soon(pending).await.unwrap();
    producer
}

#[tokio::test]
async fn a_session_continues_with_a_new_key_and_repeats_encrypted_messages_unchanged() {
    let node = FakeNode::start().await;
    let (client, mut peer) = node.connect(node.options()).await;
    let producer = client.producer(ProducerOptions::default());
    let old = [enqueue(&producer).await, enqueue(&producer).await];
    let (_, before) = peer.first_publish().await;
    peer.send(0, &keys(2)).await;
    soon(async {
        while peer.confirmed < 2 {
            peer.settle_down().await
        }
    })
    .await;
    let new = [enqueue(&producer).await, enqueue(&producer).await];
    let (_, after) = peer.publish().await;
    // No message was answered.
    drop(peer);

    let mut peer = node.accept().await;
    for sent in [&before, &after] {
        let (request, again) = peer.publish().await;
        assert_eq!(again.batch, sent.batch, "in order, byte for byte");
        peer.stored(request, 2).await;
    }
    let salt = headers(&before)[0].3;
    let expected = [(1, 0, 1, salt), (1, 0, 2, salt), (2, 1, 3, salt), (2, 1, 4, salt)];
    assert_eq!([headers(&before), headers(&after)].concat(), expected, "one lane");
    for pending in old.into_iter().chain(new) {
        soon(pending).await.unwrap();
    }
    let state = client.keyring_state().await.unwrap();
    assert_eq!((state.roster, state.problem), (2, None));
}

#[tokio::test]
async fn an_exhausted_session_key_is_renewed_within_the_same_session() {
    let node = FakeNode::start().await;
    let mut options = node.options();
    options.key_limits = KeyLimits { messages: 3, ..KeyLimits::default() };
    let (client, mut peer) = node.connect(options).await;
    let producer = client.producer(ProducerOptions::default());
    let mut pending = Vec::new();
    for _ in 0..8 {
        pending.push(enqueue(&producer).await);
    }
    peer.send_order(Order::Total).await;
    peer.open_session().await;
    for (renewal, sequences) in [(0, 1..4), (1, 4..7), (2, 7..9)] {
        let (request, publish) = peer.publish().await;
        let keys = Vec::from_iter(headers(&publish).iter().map(|it| (it.0, it.1, it.2)));
        assert_eq!(keys, Vec::from_iter(sequences.map(|sequence| (1, renewal, sequence))));
        peer.stored(request, keys.len() as u16).await;
    }
    for one in pending {
        soon(one).await.unwrap();
    }
}

#[tokio::test]
async fn a_replaced_keyring_file_is_loaded_automatically() {
    let node = FakeNode::start().await;
    let file = File::new("watched", &keyring(1));
    let mut options = file.options(&node);
    options.keyring_check_interval = Some(Duration::from_millis(5));
    let (client, mut peer) = node.connect(options).await;
    let producer = warm_up(&client, &mut peer).await;
    file.replace(&rotated().to_text());
    soon(async { while client.keyring_state().await.unwrap().replaced == 0 {} }).await;
    // A truncated file changes nothing, and `keyring_state` reports it.
    file.replace(&rotated().to_text()[..200]);
    soon(async { while client.keyring_state().await.unwrap().problem.is_none() {} }).await;
    send(&producer, &mut peer).await;
    file.replace(&rotated().to_text());
    soon(async { while client.keyring_state().await.unwrap().problem.is_some() {} }).await;
    assert_eq!(client.keyring_state().await.unwrap().replaced, 1);
}

#[tokio::test]
async fn replayed_and_forged_keys_are_refused_and_named() {
    let node = FakeNode::start().await;
    let (client, mut peer) = node.connect(node.options()).await;
    let producer = warm_up(&client, &mut peer).await;
    peer.send(0, &keys(2)).await;
    let foreign = swarmmq_seal::ClusterKeys::sample(9).nodes.roster().clone();
    let foreign = foreign.extract(&keyring(9).private_key().public()).unwrap();
    let foreign = Keys(swarmmq_protocol::codec::Field::to_bytes(&foreign));
    for (frame, words) in [(keys(1), "does not follow roster 2"), (foreign, "has not made")] {
        peer.send(0, &frame).await;
        peer.settle_down().await;
        let problem = client.keyring_state().await.unwrap().problem.unwrap();
        assert!(problem.contains(words), "{problem}");
        assert_eq!(send(&producer, &mut peer).await.0, 2);
    }
}

#[tokio::test]
async fn a_message_fails_with_the_reason_if_the_node_withholds_all_keys() {
    let node = FakeNode::start().await;
    let (client, mut peer) = node.connect(node.options()).await;
    peer.gives_keys = false;
    let producer = client.producer(ProducerOptions::default().deadline(Duration::from_secs(2)));
    let pending = enqueue(&producer).await;
    peer.send_order(Order::Total).await;
    let error = tokio::select! {
        result = pending => result.unwrap_err(),
        frame = peer.next() => panic!("{frame:?}"),
    };
    assert!(
        error.outcome() == Outcome::Failed && error.to_string().contains("not sent a valid key"),
        "{error}"
    );
}

#[tokio::test]
async fn reloading_the_keyring_reports_the_result() {
    let node = FakeNode::start().await;
    let file = File::new("reported", &keyring(1));
    let (client, mut peer) = node.connect(file.options(&node)).await;
    let producer = warm_up(&client, &mut peer).await;
    assert_eq!(client.reload_keyring().await, Ok(false), "it is as it was");
    file.replace(&rotated().to_text());
    assert_eq!(client.reload_keyring().await, Ok(true));
    assert_eq!(send(&producer, &mut peer).await, (1, 1));
    for (text, word) in
        [(String::new(), "version"), (keyring(99).to_text().to_string(), "another cluster")]
    {
        file.replace(&text);
        let error = client.reload_keyring().await.unwrap_err();
        assert!(
            matches!(error, Error::Keyring { .. }) && error.to_string().contains(word),
            "{error}"
        );
        assert_eq!(send(&producer, &mut peer).await, (1, 1), "the keys from before stay");
    }
    let error = client.use_keyring(keyring(99)).await.unwrap_err();
    assert!(error.to_string().contains("another cluster"), "{error}");
    assert_eq!(client.use_keyring(keyring(1)).await, Ok(true));
    assert_eq!(
        send(&producer, &mut peer).await,
        (1, 2),
        "the first key again, and not its first session key"
    );
    let error = client.reload_keyring().await.unwrap_err();
    assert!(error.to_string().contains("not loaded from a file"), "{error}");
    client.clone().close().await;
    assert_eq!(client.reload_keyring().await, Err(Error::Closed));
}

async fn consume(options: Options, node: &FakeNode) -> (SwarmMq, Peer, Consumer, u32) {
    let (client, mut peer) = node.connect(options).await;
    let with = SubscribeOptions::default();
    let (consumer, subscribe) =
        soon(async { tokio::join!(client.subscribe("shop.orders", with), peer.subscribe(&[])) })
            .await;
    (client, peer, consumer.unwrap(), subscribe.subscription)
}

fn new_message(number: u64) -> (u64, Batch) {
    (number, sealed(2, number))
}

#[tokio::test]
async fn a_message_that_comes_before_its_key_waits_for_it_in_order() {
    let node = FakeNode::start().await;
    let (_client, mut peer, mut consumer, subscription) = consume(node.options(), &node).await;
    peer.deliver(subscription, vec![messages([0]).remove(0), new_message(1), new_message(2)]).await;
    peer.send(0, &keys(2)).await;
    for offset in 0..3 {
        let received = soon(consumer.next()).await.unwrap().unwrap();
        assert_eq!((received.offset, received.attempt), (Offset(offset), 1), "in order");
        assert_eq!(&*received.sender, "root");
    }
}

#[tokio::test]
async fn a_message_with_a_missing_key_is_redelivered_without_blocking_others() {
    let node = FakeNode::start().await;
    let (client, mut peer, mut consumer, subscription) = consume(node.options(), &node).await;
    peer.deliver(subscription, vec![new_message(0), messages([1]).remove(0)]).await;
    assert_eq!(soon(consumer.next()).await.unwrap().unwrap().offset, Offset(1));
    let (request, settle) = peer.expect_settle().await;
    let item = &settle.items[0];
    assert_eq!((settle.items.len(), item.offset), (1, Offset(0)));
    let action = SettleAction::Defer { delay: Duration::from_secs(1) };
    assert_eq!(item.action, action, "a nack would use up the attempts of the address");
    assert_eq!(client.keyring_state().await.unwrap().missing, [new_message(0).1.head().key_id]);
    peer.settled(request, &[(Outcome::Ok, None)]).await;

    peer.send(0, &keys(2)).await;
    peer.deliver(subscription, vec![new_message(0)]).await;
    assert_eq!(soon(consumer.next()).await.unwrap().unwrap().offset, Offset(0));
    let state = client.keyring_state().await.unwrap();
    assert_eq!((state.undecryptable, state.missing), (0, vec![]));
}

#[tokio::test]
async fn no_nonce_repeats_over_a_thousand_producers_of_real_clients() {
    const CLIENTS: usize = 8;
    const PRODUCERS: usize = 125;
    let mut used = std::collections::BTreeSet::new();
    for _ in 0..CLIENTS {
        let node = FakeNode::start().await;
        let mut options = node.options();
        // Every client has a clone of the same keyring.
        options.keyring = ClientKeyring::parse(&keyring(1).to_text()).unwrap();
        options.key_limits = KeyLimits { messages: 2, ..KeyLimits::default() };
        let (client, mut peer) = node.connect(options).await;
        for number in 0..PRODUCERS {
            let producer = client.producer(ProducerOptions::default());
            let pending =
                [enqueue(&producer).await, enqueue(&producer).await, enqueue(&producer).await];
            if number == 0 {
                peer.send_order(Order::Total).await;
            }
            peer.open_session().await;
            for _key in 0..2 {
                let (request, publish) = peer.publish().await;
                for (key, renewal, sequence, salt) in headers(&publish) {
                    // Salt and renewal determine the key, lane and sequence the nonce. The producer
                    // id has no influence.
                    let nonce = (publish.batch.lane().id, sequence);
                    assert!(used.insert((key, renewal, salt, nonce)), "a nonce repeats");
                }
                peer.stored(request, publish.batch.count() as u16).await;
            }
            for one in pending {
                soon(one).await.unwrap();
            }
            // The node does not answer the close, so the session ends as in a crash.
            drop(producer);
            peer.settle_down().await;
        }
    }
    assert_eq!(used.len(), CLIENTS * PRODUCERS * 3);
}
